"""Describes the data of a model for its run folder, so that new examples can be prepared in the same way."""

from dataclasses import replace
from typing import Any

from p2pfl.course.build import Setup
from p2pfl.course.building.seats import hides_statistics
from p2pfl.course.config import Config
from p2pfl.course.model_inputs import WHOLE, ModelInputs
from p2pfl.data.dataset import Dataset
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.names import columns_of
from p2pfl.data.specs import OwnExport

__all__ = ["has_numbers", "inputs_of"]


def inputs_of(setup: Setup, own: OwnExport | None = None, *, whole: bool = False) -> dict[str, ModelInputs]:
    """Describe the data of a model for its run folder; see `read_inputs`. `whole`: with hidden statistics."""
    if setup.parts:
        return {str(seat): replace(_party_inputs(setup, seat), own=own or OwnExport()) for seat in setup.parts}
    varied = () if setup.variants is None else setup.variants.seats
    views = {WHOLE: setup.at(None), **{str(seat): setup.at(seat) for seat in varied}}
    found = {}
    for name, view in views.items():
        odd = tuple(each.name for each in view.dataset.columns if "=" in each.name and each.kind != "dropped")
        inputs = replace(_inputs(view.config, view.dataset, whole=whole), spellings=setup.record.spellings)
        found[name] = replace(inputs, own=own or OwnExport(), columns=odd, ids=view.dataset.ids)
    return found


def _party_inputs(setup: Setup, seat: int) -> ModelInputs:
    from p2pfl.tables.vertical.column_noise import noise_sizes  # noqa: PLC0415 - loads the readers of all data

    table, per_score = setup.shards[seat].dataset, setup.config.shape.settings.columns_per_score
    noise = noise_sizes(table, per_score) if seat else ()
    return replace(_inputs(setup.config, table), noise=noise, ids=table.ids, spellings=table.record.spellings)


def _inputs(config: Config[Any], dataset: Dataset, *, whole: bool = False) -> ModelInputs:
    """`whole`: with the statistics that the course hides."""
    kind = kind_of(dataset)
    if config.data.live and not config.data.collate and kind.is_one_tensor and kind.fields[0].name == "0":
        return ModelInputs(replace(kind, fields=(), codes=kind.fields[0].holds != "numbers"))  # new data may be arrays
    if dataset.fills or dataset.pooled_rows:  # all sites have these statistics
        return ModelInputs(kind, means=dict(zip(dataset.features, dataset.fills, strict=True)))
    fills = config.data.missing == "fill"
    means = _means(dataset) | {name: change.mean for name, change in dataset.changes.items()} if fills else {}
    has_means = fills and (bool(means) or has_numbers(ModelInputs(kind)))
    if hides_statistics(config) and (dataset.standardised is not None or has_means) and not whole:
        return ModelInputs(kind, hidden=True)
    return ModelInputs(kind, dataset.standardised, means, changes=dict(dataset.changes))


def has_numbers(inputs: ModelInputs) -> bool:
    """Whether the examples are a table with a column of numbers. Texts and categories have no means."""
    return not all(columns_of(inputs.kind.features, inputs.columns).values())


def _means(dataset: Dataset) -> dict[str, float]:
    """The mean of each column of numbers, as it was before scaling."""
    if not dataset.features:
        return {}
    means = dataset.x.double().mean(0).tolist()
    for scaling in filter(None, (dataset.scaling, dataset.standardised)):
        means = [mean * by + at for mean, at, by in zip(means, scaling.means, scaling.divisors, strict=True)]
    numbers = {column.name for column in dataset.columns if column.kind == "number"}
    return {name: mean for name, mean in zip(dataset.features, means, strict=True) if name in numbers}
