"""Gives a module of the user its arrays as they were given: class k is output k, and the inputs keep their axes.

The readers know no model, and prepare arrays for the built-in ones. This undoes that, or names it in a note.
"""

import json
import re
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from p2pfl.course.building.graph_data import with_edges_for_model
from p2pfl.course.config import Config
from p2pfl.data.arrays.arrays import CHANNELS_NOTE, PIXELS_NOTE, is_channels_last
from p2pfl.data.dataset import Dataset
from p2pfl.data.expected_schema import kind_of, with_labels
from p2pfl.data.names import is_number, listed
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema, is_withheld
from p2pfl.data.specs import is_import_path
from p2pfl.errors import require
from p2pfl.learn.import_path import load_callable
from p2pfl.learn.live_store import LiveStore
from p2pfl.learn.model_building import build_module, task_of, trial_batches
from p2pfl.learn.models.builtin import MODELS
from p2pfl.learn.models.geometric import with_channels
from p2pfl.learn.seeded import seeded
from p2pfl.system.declarations import signature_of

__all__ = ["AsGiven", "as_in_run", "keeps_scale", "with_numbering_note"]

_WHOLE = re.compile(r"0|-?[1-9][0-9]{0,19}")
_FLAGS = ("False", "True")
_SIGNS = {-1, 1}
_SPARE = 1 << 12  # classes without a row, unless the module has outputs for more: each costs memory in every metric
_BEYOND = 100  # outputs above the highest class that count as classes; more are those of another task
_SHOWN = 100  # classes in an advised setting


def _has_own_module(config: Config[Any]) -> bool:
    return config.model.name not in MODELS and "converted-arrays" not in config.data.reading


def keeps_scale(config: Config[Any], features: tuple[str, ...]) -> bool:
    """Whether `data.standardise = "auto"` leaves data alone: it is for tables, whose `features` have names."""
    return config.data.standardise == "auto" and _has_own_module(config) and not features


def as_in_run(dataset: Dataset, kind: DataSchema, config: Config[Any]) -> Dataset:
    """New examples for a trained model of this kind: their axes and class numbers mean what they did in its run."""
    values = [] if _is_table(dataset) else _values(dataset)
    has_names = bool(config.data.labels) and not any(map(is_number, kind.classes))
    has_numbers = _has_own_module(config) and kind.classes == _numbers(len(kind.classes))
    if values and (has_names or has_numbers) and 0 <= max(values) < len(kind.classes):
        dataset = _renumbered(dataset, values, kind.classes)
    was_moved = dataset.conversions.moved_channels and not dataset.conversions.pixels
    shapes = [kind.shape, *(each.shape for each in kind.fields)]
    return _with_channels_last(dataset) if was_moved and any(map(is_channels_last, shapes)) else dataset


@dataclass(eq=False)
class AsGiven:
    """Fits the data sets of a course to its model. The module is tried once for all that are alike."""

    config: Config[Any]
    _widths: dict[object, int | None] = field(default_factory=dict)

    def __call__(self, dataset: Dataset, kind: DataSchema | None = None) -> Dataset:
        """The data set as the model gets it. `kind`: the data of the other sites, if known. Raises ConfigError."""
        dataset = with_edges_for_model(self.config, dataset)
        if not _has_own_module(self.config):
            return dataset
        dataset = self._with_inputs(dataset)
        return dataset if self.config.data.labels else self._with_classes(dataset, kind)

    def _with_inputs(self, dataset: Dataset) -> Dataset:
        done = dataset.conversions
        if done.moved_channels and not done.pixels and self._may_keep_axes():
            given = _with_channels_last(dataset)
            if self._width(given, len(given.classes)) is not None:
                return given
        if done.inputs != "x":
            others = tuple(note for note in dataset.notes if note not in (CHANNELS_NOTE, PIXELS_NOTE))
            note = f"your module gets {done.inputs} in place of the images x; call the trained module in the same way"
            if done.pixels:
                note += ", or give floats, because uint8 is read as pixels"
            return replace(dataset, notes=(*others, note))
        if keeps_scale(self.config, dataset.features) and _is_far_from_one(dataset):
            far = "x has features far from 1, and your module gets them as they are"
            return _noted(dataset, f"{far}; if it learns badly, set data.standardise to true")
        return dataset

    def _may_keep_axes(self) -> bool:
        """Settings for images need the channels first, and so does a constructor that builds on `input_shape`."""
        config = self.config
        if config.data.augment or config.data.standardise is True or config.partition.shift == "rotation":
            return False
        return "input_shape" not in signature_of(load_callable("model.name", config.model.name)).parameters

    def _with_classes(self, dataset: Dataset, kind: DataSchema | None) -> Dataset:
        if dataset.conversions.one_hot and is_import_path(self.config.model.loss):
            got = "y is one-hot, and your loss gets y.argmax(1) in its place"
            return _noted(dataset, f"{got}; set data.task to regression to get y itself")
        if dataset.conversions.class_values and {*dataset.classes} < {*_FLAGS}:
            return with_labels(dataset, _FLAGS)
        values = _values(dataset)
        if not values:
            return dataset
        theirs = [] if kind is None else [name for name in kind.classes if not is_withheld(name)]
        are_codes = self._has_codes if _is_table(dataset) else self._has_signs
        if are_codes(dataset, values, theirs):
            return dataset
        differ = f"{dataset.name} has class numbers, but another site has -1 as a class"
        require("-1" not in theirs, f"{differ}; list all classes in data.labels")
        if self.config.privacy.per_example and (not dataset.stated or self.config.partition.holdout):
            moves = "which is no label, and with privacy.unit 'example' a row that is left out would move others"
            require(min(values) >= 0, f"{dataset.name} has {min(values)} in y, {moves}; remove such rows")
        dataset = _renumbered(dataset, values, _numbers(self._count(dataset, values)))
        has_parts = len(dataset.train_indices) > 1 and len(dataset.test_indices) > 0
        require(has_parts, f"{dataset.name} has no labels but {min(values)} for training or for testing; give some")
        return dataset

    def _has_signs(self, dataset: Dataset, values: list[int], theirs: list[str]) -> bool:
        """Whether -1 is a class, beside 1. `theirs`: the classes of the other sites."""
        if theirs:
            return "-1" in theirs and {*values} <= _SIGNS
        return max(values) < 0 or ({*values} == _SIGNS and self._outputs(dataset) <= 2)

    def _has_codes(self, table: Dataset, values: list[int], theirs: list[str]) -> bool:
        """Whether the numbers in a table's label cannot be those of outputs, as 1 and 2 for a module with two."""
        if (theirs and "0" not in theirs) or values != sorted(values) or values[0] < 0:
            return True
        if outputs := self._outputs(table):
            return values[-1] >= outputs
        return values[0] > 0 or values[-1] >= len(values) + _SPARE

    def _count(self, dataset: Dataset, values: list[int]) -> int:
        """The number of classes. Raises ConfigError if the module has no output for one, or would need too many."""
        highest, outputs = max(values), self._outputs(dataset)
        if highest < outputs:
            return outputs if outputs - highest <= _BEYOND else highest + 1
        known = [str(value) for value in sorted(values)]
        mend = "number the classes from 0"
        if len(known) <= min(_SHOWN, outputs or _SHOWN):
            mend += f", or set data.labels = {json.dumps(known)} to give them the outputs in this order"
        mend += "; if y is a quantity, set data.task to regression"
        has = f"{dataset.name} has the class {highest} in y, and class k is output k of your module"
        require(not outputs, f"{has}, which has only the classes 0 to {outputs - 1}; {mend}")
        require(highest < len(values) + _SPARE, f"{has}, so most of its outputs would have no example; {mend}")
        return highest + 1

    def _outputs(self, dataset: Dataset) -> int:
        """The number of classes that the module tells apart; 0 if that is unknown, or if it follows the data."""
        config = self.config
        is_usual = not config.train.function and not is_import_path(config.data.task)
        if not is_usual or config.model.loss not in ("auto", "cross_entropy", "bce"):
            return 0
        width = self._width(dataset, 2)
        if config.model.loss == "bce":
            return 2
        if not width or width == 1 or (width == 2 and self._width(dataset, 3) != 2):
            return 0
        return width

    def _width(self, dataset: Dataset, classes: int) -> int | None:
        """The outputs for an example of a module that is made for so many classes.

        0 if they are not one row, and None if the module cannot take the examples. Its build then tells why.
        """
        key = dataset.input_shape, dataset.conversions, classes
        if key not in self._widths:
            self._widths[key] = self._tried(dataset, classes)
        return self._widths[key]

    def _tried(self, dataset: Dataset, classes: int) -> int | None:
        config, made_for = self.config, replace(dataset, classes=_numbers(classes))
        try:
            task, kind = task_of(config.model, made_for, config.data), kind_of(made_for)
            module = build_module(config.model, with_channels(task.arguments(kind), kind), config.seed)
            with seeded(0), torch.no_grad():
                outputs = task.outputs(module.eval(), trial_batches(task, dataset)[0])
        except Exception:  # noqa: BLE001 - a module may reject a batch with any exception
            return None
        return outputs.shape[1] if isinstance(outputs, Tensor) and outputs.dim() == 2 else 0


def _is_table(dataset: Dataset) -> bool:
    return dataset.record.rows_read > 0


def _values(dataset: Dataset) -> list[int]:
    """The whole number that each class stands for; empty if the classes are names."""
    are_values = dataset.conversions.class_values or _is_table(dataset)
    if not are_values or dataset.task or not all(map(_WHOLE.fullmatch, dataset.classes)):
        return []
    return [*map(int, dataset.classes)]


def _is_far_from_one(dataset: Dataset) -> bool:
    return Scaling.needed(dataset.x, rows=dataset.train_indices) is not None


def _numbers(count: int) -> tuple[str, ...]:
    return tuple(map(str, range(count)))


def _noted(dataset: Dataset, note: str) -> Dataset:
    return replace(dataset, notes=(*dict.fromkeys((*dataset.notes, note)),))


def _renumbered(dataset: Dataset, values: list[int], classes: tuple[str, ...]) -> Dataset:
    """The data set whose y has the `values` of its classes. Rows with a negative one are left out of both parts."""
    y = dataset.y.long()
    y = y.new_tensor([max(value, -1) for value in values])[y.clamp(min=0)].where(y >= 0, y)
    store = dataset.store
    if isinstance(store, LiveStore):
        numbers = {label: values[place] for label, place in store.numbers.items() if values[place] >= 0}
        store = replace(store, classes=classes, numbers=numbers) if numbers else store
    dataset = replace(dataset, y=y, classes=classes, store=store)
    if min(values) >= 0:
        return dataset
    train, test = (rows[y[rows] >= 0] for rows in (dataset.train_indices, dataset.test_indices))
    negative = " or ".join(str(value) for value in values if value < 0)
    left_out = f"{int((y < 0).sum()):,} rows have {negative} in y, which is no label, so they are left out"
    dataset = replace(dataset, train_indices=train, test_indices=test)
    return _noted(dataset, f"{left_out}; if it is a class, list all classes in data.labels")


def with_numbering_note(config: Config[Any], dataset: Dataset) -> Dataset:
    """Name the outputs of classes that are numbers, if these differ. The classes must be those of all sites."""
    is_expected = _is_table(dataset) and not _has_own_module(config)
    if is_expected or config.data.labels:
        return dataset
    count = len(dataset.classes)
    if not _values(dataset) or dataset.classes == _numbers(count) or count < 2:
        return dataset
    order = f"the classes {listed(dataset.classes)} are the model's outputs 0 to {count - 1}, in this order"
    return _noted(dataset, f"{order}; data.labels sets another")


def _with_channels_last(dataset: Dataset) -> Dataset:
    if isinstance(dataset.store, LiveStore):
        dataset = replace(dataset, store=dataset.store.with_channels_last())
    else:
        dataset = dataset.with_inputs(lambda x: x.movedim(1, -1).contiguous())
    notes = tuple(note for note in dataset.notes if note != CHANNELS_NOTE)
    return replace(dataset, conversions=replace(dataset.conversions, moved_channels=False), notes=notes)
