"""The model of a vertical course: each party has a part of it. The folder of a simulation has them all."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.course.build import Setup
from p2pfl.course.building.new_rows import NewRows, read_rows
from p2pfl.course.building.vertical import keeps_missing
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, stored_course
from p2pfl.course.model_inputs import ModelInputs
from p2pfl.course.run_files import MODEL, is_of_hosts
from p2pfl.course.trained_models.trained_model import (
    TrainedModel,
    course_of,
    inputs_in,
    read_weights,
    scaled,
    weights_file,
)
from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.names import listed
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.data.transforms import changed_columns
from p2pfl.errors import ConfigError, require
from p2pfl.learn.columns.boosted_trees import TREES, Trees, trees_in_round, with_trees
from p2pfl.learn.model_building import build_model

__all__ = ["JointModel", "is_joint", "joint_examples", "open_joined", "open_parts", "own_tests", "unmatched_notes"]

_JointRows = tuple[dict[int, Tensor], NewRows]
_LARGEST_BITS = 0x7F7FFFFF  # of the largest float32


@dataclass(frozen=True, slots=True, eq=False)
class JointModel:
    """The parts of a model by seat, and what each needs to know of its data."""

    folder: Path
    config: Config[Any]
    inputs: Mapping[int, ModelInputs]
    parts: Mapping[int, nn.Module]

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes; none in a regression. Only the party with the labels knows them."""
        return self.inputs[0].kind.classes

    def prepared(self, seat: int, x: Tensor) -> Tensor:
        """Change and scale new rows of a party like those that it has trained on."""
        inputs = self.inputs[seat]
        if inputs.changes:
            x = torch.from_numpy(changed_columns(inputs.changes, inputs.kind.features, x.numpy()))
        return scaled(x, inputs.standardised)

    def read(self, path: Path, inputs: ModelInputs, *, labelled: bool = False) -> NewRows:
        """Read new rows; see `read_rows`. Empty cells are NaN for trees that take them."""
        if not keeps_missing(self.config):
            return read_rows(path, self.config.data, inputs, labelled=labelled)
        empty = replace(inputs, means=dict.fromkeys(inputs.kind.features, math.nan))
        found = read_rows(path, replace(self.config.data, missing="fill"), empty, labelled=labelled)
        count = int(found.x.isnan().any(1).sum())
        note = f"{count} rows have empty cells; these go to the side that a split has learned for them, or else left"
        return replace(found, notes=(*found.notes, *[note] * bool(count)))

    def scores(self, x: Mapping[int, Tensor]) -> Tensor:
        """(rows,) numbers, (rows,) logits of the second of two classes, or (rows, classes) logits.

        `x`: the scaled columns of each party, for the same rows.
        """
        with torch.no_grad():
            if isinstance(self.parts[0], Trees):
                return self.trees()(torch.cat([x[seat] for seat in self.parts], 1))  # type: ignore[no-any-return]  # nn.Module returns Any
            return torch.stack([part(x[seat])[:, 0].double() for seat, part in self.parts.items()]).sum(0)

    def trees(self) -> Trees:
        """The trees of all parties in one. The splits of a party count in the places that the first party gives it."""
        first = self.parts[0]
        assert isinstance(first, Trees), "checked by the caller"
        widths = [len(self.inputs[seat].kind.features) for seat in self.parts]
        rounds = len(first.leaf) // trees_in_round(first.outputs)
        whole = Trees((sum(widths),), rounds, first.depth, first.outputs, first.averaged).requires_grad_(False)
        whole.load_state_dict(first.state_dict())
        for place, (seat, part) in enumerate(self.parts.items()):
            if not seat:  # it has the splits without another owner
                continue
            assert isinstance(part, Trees), "all parties have the same kind of model"
            theirs = first.owner == seat
            whole.column[theirs] = part.column[theirs] + part.column[theirs].sign() * sum(widths[:place])
            whole.threshold[theirs] = part.threshold[theirs]
        return whole


def is_joint(folder: Path, code: Collection[str] = ()) -> bool:
    """Whether a run folder has the parts of several parties. Raises ConfigError if its algorithm needs permission."""
    course = folder / "course.json"
    return course.is_file() and ALGORITHMS[stored_course(folder, code).course.name].party_model is not None


def open_parts(folder: Path, code: Collection[str] = ()) -> JointModel:
    """Open the parts of a vertical course: all of them from a simulation, or that of one host. Raises ConfigError."""
    config = course_of(folder, code)
    make = ALGORITHMS[config.course.name].party_model
    assert make is not None, "checked by the caller"
    inputs = {int(seat): each for seat, each in inputs_in(folder, config).items()}
    parts: dict[int, nn.Module] = {}
    for seat, each in inputs.items():
        prefix, spec = "" if is_of_hosts(folder) else f"{seat}.", make(config.course)
        if seat and spec.name == TREES:
            with weights_file(folder / MODEL) as file:
                spec = with_trees(spec, len(file.get_tensor(f"{prefix}leaf")))
        model = build_model(spec, ExpectedSchema(each.kind, str(folder)).blank(), config.seed)
        parts[seat] = TrainedModel(folder, config, each, model, read_weights(model, folder / MODEL, prefix)).module()
    return JointModel(folder, config, inputs, parts)


def joint_examples(source: str, model: JointModel, *, labelled: bool = False) -> _JointRows:
    """Read new rows: one table with the columns of all parties, or with {seat} in `source` a table for each party.

    Returns the scaled columns of each party for the `whole` rows, and the common table or that with the labels.
    `labelled`: read the column to predict, too. Raises ConfigError for a missing column, and for repeated ids.
    """
    x, rows = (_matched if "{seat}" in source else _common)(source, model, labelled)
    return {seat: model.prepared(seat, each) for seat, each in x.items()}, rows


def _common(source: str, model: JointModel, labelled: bool) -> _JointRows:
    features = [name for each in model.inputs.values() for name in each.kind.features]
    twice = next((name for name in features if features.count(name) > 1), None)
    require(twice is None, f"several parties have a column {twice!r}; give a table for each, with {{seat}} in the name")
    means = {name: mean for each in model.inputs.values() for name, mean in each.means.items()}
    dates = tuple(name for each in model.inputs.values() for name in each.kind.dates)
    spellings = tuple(spelling for each in model.inputs.values() for spelling in each.spellings)
    inputs = ModelInputs(DataSchema(tuple(features), dates=dates), means=means, spellings=spellings)
    found = model.read(Path(source).expanduser(), inputs, labelled=labelled)
    widths = [len(each.kind.features) for each in model.inputs.values()]
    x = dict(zip(model.inputs, torch.split(found.x[torch.from_numpy(found.whole)], widths, 1), strict=True))
    return x, found


def _matched(source: str, model: JointModel, labelled: bool) -> _JointRows:
    spec = model.config.data
    apart = "data.group of the run is empty, so rows of several tables cannot be matched"
    require(bool(spec.group), f"{apart}; give one table with all columns")
    paths = {seat: Path(source.replace("{seat}", str(seat))).expanduser() for seat in model.inputs}
    tables = {
        seat: model.read(path, model.inputs[seat], labelled=labelled and seat == 0) for seat, path in paths.items()
    }
    places = {seat: _by_id(paths[seat], spec.group, table) for seat, table in tables.items()}
    common = [
        name
        for name in places[0]
        if all(name in each and tables[seat].whole[each[name]] for seat, each in places.items())
    ]
    whole = np.zeros(len(places[0]), np.bool_)
    whole[[places[0][name] for name in common]] = True
    x = {seat: table.x[[places[seat][name] for name in common]] for seat, table in tables.items()}
    notes = tuple(note for table in tables.values() for note in table.notes)
    notes += unmatched_notes([name for name, row in places[0].items() if not whole[row]])
    return x, replace(tables[0], whole=whole, notes=notes)


def unmatched_notes(names: Sequence[str]) -> tuple[str, ...]:
    """A note on these ids, which another party lacks, if there are any."""
    if len(names) == 1:
        return (f"the row {names[0]!r} is not in all tables, and gets no prediction",)
    return (f"{len(names)} rows are not in all tables, and get no prediction: {listed(names)}",) if names else ()


def own_tests(setup: Setup) -> tuple[dict[int, Tensor], Tensor]:
    """The test part of a vertical course: the scaled columns of each party, and the classes."""
    tables = {seat: shard.dataset for seat, shard in setup.shards.items()}
    first = tables[0]
    rows = first.test_indices.tolist()
    if first.groups is None:
        return {seat: table.x[rows] for seat, table in tables.items()}, first.y[rows]
    from p2pfl.tables.vertical.parties import row_names  # noqa: PLC0415 - loads the protocols of vertical courses

    places = {seat: {name: row for row, name in enumerate(row_names(table))} for seat, table in tables.items()}
    names = row_names(first)
    common = [names[row] for row in rows if all(names[row] in each for each in places.values())]
    x = {seat: tables[seat].x[[each[name] for name in common]] for seat, each in places.items()}
    return x, first.y[[places[0][name] for name in common]]


def _by_id(path: Path, group: str, table: NewRows) -> dict[str, int]:
    """The row of each id, in the order of the rows."""
    if group not in table.cells:
        raise ConfigError(f"{path} has no column {group!r}, by which the rows of the parties are matched; add it")
    found: dict[str, int] = {}
    for row, value in enumerate(table.cells[group]):
        name = class_name(str(value).strip())
        require(name not in found, f"{path} has two rows with {group} {name!r}; remove one of them")
        found[name] = row
    return found


def open_joined(folder: Path, code: Collection[str] = ()) -> TrainedModel:
    """The trees of all parties of a simulated run as one model, which takes the joined table. Raises ConfigError.

    It has no means and no deviations of columns, which can tell the value of a row that is far from the rest.
    """
    mend = "use p2pfl predict"
    require(not is_of_hosts(folder), f"{folder} has the part of one party, and the others keep theirs; {mend}")
    joint = open_parts(folder, code)
    config, parties = joint.config, list(joint.inputs.values())
    require(isinstance(joint.parts[0], Trees), f"{folder} has a model whose parts belong to several parties; {mend}")
    require(not config.data.transform, f"{folder} has data.transform, which an exported model cannot apply; {mend}")
    features = tuple(name for each in parties for name in each.kind.features)
    require(len(set(features)) == len(features), f"several parties of {folder} have columns of one name; {mend}")
    dates = tuple(name for each in parties for name in each.kind.dates)
    kind = replace(parties[0].kind, features=features, shape=(len(features),), dates=dates)
    trees, scalings = joint.trees(), [each.standardised for each in parties if each.standardised is not None]
    if scalings:
        _unscale(trees, scalings)
    means = {name: mean for each in parties for name, mean in each.means.items()}
    fills = {name: _fill(trees, place, means[name]) for place, name in enumerate(features) if name in means}
    part = ALGORITHMS[config.course.name].party_model
    assert part is not None, "it is a vertical course"
    model = build_model(part(config.course), ExpectedSchema(kind, str(folder)).blank(), config.seed)
    params = torch.cat([each.flatten() for each in model.layout.tensors(trees)])
    return TrainedModel(folder, config, ModelInputs(kind, None, fills), model, params)


def _unscale(trees: Trees, scalings: Sequence[Scaling]) -> None:
    """Replace each threshold by the largest float32 that the scaling of its column does not take above it."""
    columns = (trees.column.abs().long() - 1).clamp(min=0)
    means = torch.tensor([mean for each in scalings for mean in each.means])[columns]
    divisors = torch.tensor([by for each in scalings for by in each.divisors])[columns]
    found = torch.full(columns.shape, -_LARGEST_BITS)
    for bit in reversed(range(32)):
        tried = (found + (1 << bit)).clamp(max=_LARGEST_BITS)
        found = torch.where((_number(tried) - means) / divisors <= trees.threshold, tried, found)
    trees.threshold.detach().copy_(_number(found) * (trees.column != 0))


def _number(places: Tensor) -> Tensor:
    """The float32 at each place in their order, with 0 at 0."""
    return places.abs().int().view(torch.float32) * places.sign()


def _fill(trees: Trees, place: int, mean: float) -> float:
    """A number that every split of a column sends the way of its mean."""
    cuts = trees.threshold.detach()[trees.column.abs() == place + 1].sort().values
    ends = torch.cat([cuts, cuts[-1:].nextafter(torch.tensor(torch.inf)) if len(cuts) else torch.zeros(1)])
    return float(ends[(cuts < mean).sum()])
