"""Reads examples that come one after the other, and may need more memory than there is, into a temporary file."""

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset
from torch.utils.data import Dataset as TorchDataset

from p2pfl.data.arrays.arrays import CHANNELS_NOTE, array_notes, conversions_of, has_channels_last
from p2pfl.data.arrays.field_rows import FieldRows, is_uneven, padded_labels
from p2pfl.data.arrays.from_arrays import features_of, labelled
from p2pfl.data.arrays.items import as_array, holds_codes, split_item
from p2pfl.data.arrays.repeats import refuse_repeats, watched_loader
from p2pfl.data.conversions import Conversions
from p2pfl.data.dataset import Dataset
from p2pfl.data.on_disk import DiskRows
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require

__all__ = ["ExamplesApart", "Given", "as_array", "class_names", "holds_codes", "is_stream", "items_of", "read_streams"]

log = logging.getLogger("p2pfl.data")

_TELLS_EVERY = 10.0  # seconds, while examples are read
_TOGETHER = 64  # single examples that are converted at once
_NOTED = 1 << 28  # bytes of a temporary file that the user is told about


def _usual(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


@dataclass(frozen=True, slots=True, eq=False)
class Given:
    """Examples that the user's own code has returned."""

    value: Any
    name: str
    """The import path of the function, for error messages."""
    describe: Callable[[Exception], str] = _usual
    """Describes an error of the user's code, which may also happen while the examples are read."""


@dataclass(frozen=True, slots=True, eq=False)
class ExamplesApart:
    """Examples as inputs and labels apart. Each is an array, or a list with a value for each example."""

    x: Any  # or a dict of fields
    y: Any


def is_stream(value: Any) -> bool:
    """Whether a value is a torch `Dataset`, a `DataLoader`, a generator, or another source of examples in an order."""
    if isinstance(value, TorchDataset):
        return True
    if isinstance(value, str | bytes | Mapping | Tensor) or hasattr(value, "__array__"):
        return False
    if isinstance(value, list):  # a list of numbers is an array
        return bool(value) and all(isinstance(item, tuple | Mapping) for item in value)
    return not isinstance(value, tuple) and (hasattr(value, "__iter__") or _has_places(value))


def _has_places(value: Any) -> bool:
    return hasattr(value, "__getitem__") and hasattr(value, "__len__")


def read_streams(given: Given, parts: Sequence[Any], spec: DataSpec) -> Dataset:
    """The data set in one or two sources: the first is for training, the second for testing.

    All inputs go into a temporary file. Labels stay in memory. Raises ConfigError for examples that do not fit.
    """
    reader = _Reader(given, FieldRows(given.name, keeps_axes="converted-arrays" not in spec.reading))
    with closing(reader.rows), closing(reader.fields):
        sizes: list[int] = []
        for part in parts:
            for x, y in (_batches_apart if spec.is_apart and not sizes else _batches)(given, part, spec):
                reader.add(x, y)
            sizes.append(sum(map(len, reader.labels)))
        require(bool(reader.labels), f"{given.name} gives no examples; check what it reads")
        labels, lengths = padded_labels(Path(given.name), reader.labels)
        store = reader.fields.store(lengths) if len(reader.fields) else None
        inputs = reader.rows.tensor() if store is None else torch.arange(len(labels))
    dataset = labelled(Path(given.name), inputs, labels, sizes[0], spec, class_names(parts[0], labels))
    notes = (*reader.notes, *dataset.notes)
    if reader.rows.bytes >= _NOTED:
        size = f"{reader.rows.bytes / 1e9:.1f} GB"
        notes += (f"x is in a temporary file of {size} in {reader.rows.folder}; TMPDIR names another folder",)
    notes += tuple(array_notes(np.empty((len(labels), 0)), dataset.row_classes))
    done = dataset.conversions | reader.conversions | reader.fields.conversions
    return replace(dataset, on_disk=store is None, store=store, notes=notes, conversions=done)


@dataclass(slots=True, eq=False)
class _Reader:
    """Checks batches and stores them."""

    given: Given
    fields: FieldRows  # in place of `rows`, if examples have several fields or uneven lengths
    rows: DiskRows = field(default_factory=DiskRows)
    labels: list[npt.NDArray[Any]] = field(default_factory=list)
    notes: tuple[str, ...] = ()
    conversions: Conversions = field(default_factory=Conversions)
    _form: tuple[tuple[int, ...], bool, bool] | None = None  # of each example: the shape; whether codes, or pixels
    _told: float = field(default_factory=time.monotonic)

    def add(self, given_x: Any, given_y: Any) -> None:
        """Store a batch. Raises ConfigError if it is not like the earlier ones."""
        name, where = self.given.name, f"{self.given.name}: batch {len(self.labels)}"
        y = as_array(name, "y", given_y)
        if isinstance(given_x, Mapping) or len(self.fields):
            fields = given_x if isinstance(given_x, Mapping) else {"0": given_x}
            require(self._form is None or "0" in fields, f"{where} has fields, unlike those before; give all the same")
            require(y.ndim > 0, f"{where} has a single label; give one for each example")
            self.fields.add({key: as_array(name, key, value) for key, value in fields.items()}, len(y))
            self._done(y)
            return
        x, codes = as_array(name, "x", given_x), holds_codes(given_x)
        require(x.ndim > 1 and y.ndim > 0, f"{where} has x of shape {x.shape}; it must be (examples, ...)")
        require(len(x) == len(y), f"{where} has {len(x)} rows of x but {len(y)} of y; both need one for each example")
        if not len(x):
            return
        form = x.shape[1:], codes, x.dtype == np.uint8
        if self._form is None:
            last = (CHANNELS_NOTE,) if has_channels_last(x) else ()
            self._form, self.notes = form, () if codes else (*last, *array_notes(x, 0))
            if not codes:
                self.conversions = conversions_of(x)
        shape, *kind = self._form
        if is_uneven(x.shape[1:], shape) and [*form[1:]] == kind and x.dtype != np.uint8:
            before = self.rows.tensor().numpy().astype(x.dtype)  # integers are codes from now on
            self.fields.add({"0": before}, len(before))
            self.notes = ("x has uneven lengths, so each batch is padded with zeros",)
            self.add(given_x, given_y)
            return
        unlike = f"{where} has examples of shape {x.shape[1:]}, but those before have {shape}"
        require(x.shape[1:] == shape, f"{unlike}; give all the same shape")
        require([*form[1:]] == kind, f"{where} has x of type {x.dtype}, unlike those before; give all batches one type")
        inputs = x.astype(np.int64) if codes else features_of(Path(name), x, len(self.rows)).numpy()
        self.rows.add(inputs)
        self._done(y)

    def _done(self, y: npt.NDArray[Any]) -> None:
        self.labels.append(y)
        if time.monotonic() - self._told > _TELLS_EVERY:  # a warning, because some generators never end
            read = f"{sum(map(len, self.labels))} examples, {(self.rows.bytes + self.fields.bytes) / 1e9:.1f} GB"
            log.warning("%s: %s so far; a generator must end after one pass", self.given.name, read)
            self._told = time.monotonic()


def _batches(given: Given, part: Any, spec: DataSpec) -> Iterator[tuple[Any, Any]]:
    """The batches of a source. Single examples wait until they are enough for one, or the next has another length."""
    name, waiting, known = given.name, list[tuple[Any, Any]](), dict[str | None, tuple[int, ...]]()
    items = _of_columns(name, part) if isinstance(part, ExamplesApart) else _of_items(given, part, spec)
    for number, (x, y, is_batch) in enumerate(items):
        if is_batch:
            yield x, y
            continue
        fields = x if isinstance(x, Mapping) else {"x": x}
        shapes = {key: as_array(name, key or "y", value).shape for key, value in {**fields, None: y}.items()}
        shape, before = shapes.get("x", ()), known.get("x")
        if fields is not x and before not in (None, shape) and not is_uneven(shape, before or ()):
            sentence = f"{name}: example {number} has shape {shape}, but those before have {before}"
            raise ConfigError(f"{sentence}; give all the same shape")
        if waiting and (shapes != known or len(waiting) == _TOGETHER):
            yield _batch_of(waiting)
            waiting = []
        waiting.append((x, y))
        known = shapes
    if waiting:
        yield _batch_of(waiting)


def _batch_of(examples: Sequence[tuple[Any, Any]]) -> tuple[Any, Any]:
    return _stacked([x for x, _ in examples]), np.stack([np.asarray(y) for _, y in examples])


def _of_items(given: Given, part: Any, spec: DataSpec) -> Iterator[tuple[Any, Any, bool]]:
    """The inputs and the labels of each item, and whether it is a batch."""
    single = isinstance(part, TorchDataset) and not isinstance(part, IterableDataset)
    for number, item in enumerate(items_of(given, part)):
        if isinstance(part, DataLoader) and isinstance(item, list) and item and isinstance(item[0], list):
            item[0] = tuple(item[0])  # it has made a list of the tuple of inputs
        x, y = split_item(given.name, number, item, spec)
        single = single or (number == 0 and not isinstance(part, DataLoader) and _is_example(x, y, spec.task))
        yield x, y, not single and np.ndim(y) > 0


def _batches_apart(given: Given, part: Any, spec: DataSpec) -> Iterator[tuple[Any, Any]]:
    """The batches of a source for DP-SGD, which reads each example once and alone. Raises ConfigError for repeats."""
    if isinstance(part, DataLoader):
        drawn: list[Any] = []
        yield from _batches(given, watched_loader(part, drawn), spec)
        refuse_repeats(given.name, part.dataset, drawn)
    else:
        refuse_repeats(given.name, part, range(len(part)) if isinstance(part, Subset | ConcatDataset | list) else ())
        yield from _batches(given, part, spec)


def _is_example(x: Any, y: Any, task: str) -> bool:
    """Whether an item is one example with several labels, and not a batch."""
    fields = [np.shape(each) for each in (x.values() if isinstance(x, Mapping) else (x,))]
    labels = np.shape(y)
    if not labels or task in ("tagging", "multilabel", "spans", "sequences"):
        return len(labels) == 1
    if isinstance(x, Mapping):
        return any(shape[:1] != labels[:1] for shape in fields) or max(map(len, fields)) == 1
    tokens = len(fields[0]) == 1 and (holds_codes(x) or np.asarray(x).dtype.kind == "i")
    return tokens or (len(fields[0]) == 3 and fields[0][0] != labels[0])


def _of_columns(name: str, columns: ExamplesApart) -> Iterator[tuple[Any, Any, bool]]:
    x, y = columns.x, columns.y
    fields = x if isinstance(x, Mapping) else {"x": x}
    for key, value in {**fields, "y": y}.items():
        require(_has_places(value) and getattr(value, "ndim", 1) > 0, f"{name}: {key} needs a value for each example")
        require(len(value) == len(y), f"{name} has {len(value)} rows of {key} but {len(y)} of y; give each as many")
    if all(hasattr(each, "shape") for each in (*fields.values(), y)):
        yield x, y, True
        return
    for *values, label in zip(*fields.values(), y, strict=True):
        yield dict(zip(fields, values, strict=True)) if fields is x else values[0], label, False


def items_of(given: Given, part: Any) -> Iterator[Any]:
    """What a source gives. An error of the user's code becomes a ConfigError that names its line."""
    try:
        places = _has_places(part) and not isinstance(part, IterableDataset)
        yield from (part[place] for place in range(len(part))) if places else part
    except Exception as error:
        raise ConfigError(f"{given.name}: {given.describe(error)}") from error


def _stacked(inputs: Sequence[Any]) -> Any:
    if isinstance(inputs[0], Mapping):
        return {key: _stacked([each[key] for each in inputs]) for key in inputs[0]}
    return torch.stack(list(inputs)) if isinstance(inputs[0], Tensor) else np.stack([*map(np.asarray, inputs)])


def class_names(part: Any, labels: npt.NDArray[Any]) -> tuple[str, ...]:
    """The names that a data set of torchvision has for the numbers in `labels`; empty if there are none."""
    while not hasattr(part, "classes") and hasattr(part, "dataset"):  # a part of another data set, or a DataLoader
        part = part.dataset
    names = getattr(part, "classes", None)
    named = isinstance(names, list | tuple) and all(isinstance(name, str) for name in names)
    return tuple(names) if named and names and len(set(names)) == len(names) and labels.dtype.kind in "iu" else ()
