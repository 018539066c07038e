"""Decides how the data of a course are scaled: by pooled statistics, by public ones, or by those of one data set."""

from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction
from typing import Any

from p2pfl.course.building.as_given import keeps_scale
from p2pfl.course.building.seats import hides_statistics, image_scale
from p2pfl.course.config import Config
from p2pfl.data.classes import united_classes
from p2pfl.data.dataset import Dataset
from p2pfl.data.expected_schema import ExpectedSchema, kind_of, outline_of
from p2pfl.data.names import listed, matches
from p2pfl.data.pooled import Sums, label_moments, label_scale, prepared, summand, united
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.data.sources import standardised
from p2pfl.data.withheld import unlisted_values, withhold
from p2pfl.errors import require
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.builtin import MODELS
from p2pfl.learn.models.embedded import embedded_features
from p2pfl.privacy.policy import MIN_ROWS

__all__ = ["agreed", "agreed_classes", "scaled_alone", "simulated", "standardised_alone"]


def agreed(
    config: Config[Any], outline: DataSchema, sites: Sequence[DataSchema], total: Sums, *, whole: bool = True
) -> DataSchema:
    """The description that all sites use, from their own descriptions and the total of their summands.

    `whole`: whether all sites let p2pfl read their data. A site with code of its own trains on labels as they are.
    """
    kind = united(outline, sites)
    raw = _ids(config, ExpectedSchema(kind, "").blank())
    standardise = False if keeps_scale(config, kind.features) else config.data.standardise
    kind = prepared(kind, total, standardise, raw=raw, label=whole and _scales_label(config))
    kind.check()
    return kind


def agreed_classes(outline: DataSchema, sites: Sequence[Sequence[str]]) -> DataSchema:
    """The description that all sites use where only their classes differ."""
    kind = replace(outline, classes=united_classes(outline, sites), class_values=False)
    kind.check()
    return kind


def simulated(config: Config[Any], first: Dataset, sites: Sequence[Dataset]) -> ExpectedSchema:
    """Prepare these data as hosts with the default policy would. `first`: the data that outline the columns."""

    def described(dataset: Dataset) -> DataSchema:
        rare = unlisted_values(dataset, config.data, lambda column, value, rows: rows >= MIN_ROWS)
        return withhold(outline_of(dataset), {name: values for name, values in rare.items() if name is not None})

    outline = replace(described(first), image_scale=image_scale(config, first))
    parts = [summand(site, outline, MIN_ROWS) for site in sites]
    total = {
        name: [sum(each, Fraction()) for each in zip(*(part[name] for part in parts), strict=True)] for name in parts[0]
    }
    return ExpectedSchema(agreed(config, outline, [described(site) for site in sites], total), "the course")


def standardised_alone(config: Config[Any], dataset: Dataset) -> Dataset:
    """Apply `data.standardise = true` by the statistics of this data set."""
    if config.data.standardise is not True or config.data.ranges:
        return dataset
    if config.data.smiles:  # atoms are one-hot, and `scaled_alone` scales the label
        _require_scalable_label(config, dataset)
        return dataset
    return standardised(dataset, _ids(config, dataset))


def _require_scalable_label(config: Config[Any], dataset: Dataset) -> None:
    only = "data.standardise is true, which scales only the label of molecules"
    number = config.data.task == "regression" and dataset.y[0].numel() == 1
    require(number and _scales_label(config), f"{only}, but this is no regression of one label by mse; leave it out")
    hidden = f"{only}, but the course's privacy hides its mean; scale it in the file instead"
    require(not hides_statistics(config), hidden)
    require(config.data.prepare == "together", f"{only}, alike for all hosts; set data.prepare to 'together'")


def scaled_alone(config: Config[Any], dataset: Dataset) -> Dataset:
    """Scale features and labels by `data.ranges`, or by the statistics of this data set if they are far from 1."""
    if dataset.scaling is not None or dataset.label_scale is not None:
        return dataset
    if config.data.ranges and config.data.standardise is not False:
        return _by_ranges(config, dataset)
    if hides_statistics(config) or keeps_scale(config, dataset.features):
        return dataset
    if config.data.standardise == "auto":
        needed = Scaling.needed(dataset.x, dataset.features, dataset.train_indices)
        dataset = dataset.scaled(needed and needed.without(_ids(config, dataset)))
    if scale := image_scale(config, dataset):
        dataset = dataset.scaled(Scaling.of_images(dataset.x, dataset.train_indices, by_pixel=scale == "pixel"))
    if config.data.prepare == "together" and _scales_label(config):
        dataset = dataset.with_label_scale(label_scale(label_moments(dataset), config.data.standardise))
    return dataset


def _by_ranges(config: Config[Any], dataset: Dataset) -> Dataset:
    """Map each public range to -2 to 2. Its middle fills missing cells."""
    spec = config.data
    label = (spec.label,) if dataset.y.is_floating_point() else ()
    found = matches(spec.ranges, (*dataset.features, *label))
    odd = [name for name in spec.ranges if name not in found]
    require(not odd, f"data.ranges has {listed(odd)}, but the data have no such column of numbers; leave it out")
    scales = {found[name]: ((low + high) / 2, (high - low) / 4) for name, (low, high) in spec.ranges.items()}
    unranged = [dataset.features[place] for place in dataset.gaps if dataset.features[place] not in scales]
    lacks = f"data.ranges lacks {listed(unranged)}, whose missing cells its middle would fill"
    if unranged and config.privacy.per_example:  # an error would show that a cell is missing
        dataset = replace(dataset, notes=(*dataset.notes, f"{lacks}, so they count as 0; add it"))
    else:
        require(not unranged, f"{lacks}; add it")
    scaling = Scaling(*zip(*(scales.get(name, (0.0, 1.0)) for name in dataset.features), strict=True))
    kind = replace(kind_of(dataset), scaling=scaling, fills=scaling.means, label_scale=scales.get(spec.label))
    return ExpectedSchema(kind, "data.ranges").fit(dataset, dataset.name)


def _scales_label(config: Config[Any]) -> bool:
    """Whether the label may be scaled. Code of the user may expect its own units, so it needs standardise = true."""
    usual = config.model.loss in ("auto", "mse") and not config.train.function and ":" not in config.data.task
    return usual and (config.model.name in MODELS or config.data.standardise is True)


def _ids(config: Config[Any], dataset: Dataset) -> list[int]:
    """The places of the features that a model of the user takes as ids."""
    if config.model.name in MODELS or dataset.x.dim() != 2 or not dataset.x.is_floating_point():
        return []
    blank = ExpectedSchema.of(dataset, "").blank()
    return embedded_features(build_model(config.model, blank, config.seed, data=config.data).module, dataset.x.shape[1])
