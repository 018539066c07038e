"""Reads examples that come one after the other, and may need more memory than there is, into a temporary file."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import Dataset as TorchDataset
from torch.utils.data import IterableDataset

from p2pfl.data.arrays.arrays import array_notes, has_channels_last, with_usual_names
from p2pfl.data.arrays.from_arrays import features_of, joined_labels, labelled
from p2pfl.data.dataset import Dataset
from p2pfl.data.on_disk import DiskRows
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require

__all__ = ["Given", "as_array", "holds_codes", "is_stream", "read_streams"]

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


def is_stream(value: Any) -> bool:
    """Whether a value is a torch `Dataset`, a `DataLoader`, a generator, or another source of examples in an order."""
    if isinstance(value, TorchDataset):
        return True
    if isinstance(value, str | bytes | Mapping | Tensor) or hasattr(value, "__array__"):
        return False
    if isinstance(value, list):  # a list of numbers is an array
        return bool(value) and all(isinstance(item, tuple) for item in value)
    return not isinstance(value, tuple) and (hasattr(value, "__iter__") or _has_places(value))


def _has_places(value: Any) -> bool:
    return hasattr(value, "__getitem__") and hasattr(value, "__len__")


def read_streams(given: Given, parts: Sequence[Any], spec: DataSpec) -> Dataset:
    """The data set in one or two sources: the first is for training, the second for testing.

    All inputs go into a temporary file. Labels stay in memory. Raises ConfigError for examples that do not fit.
    """
    reader = _Reader(given)
    try:
        sizes = []
        for part in parts:
            for x, y in _batches(given, part):
                reader.add(x, y)
            sizes.append(len(reader.rows))
        require(bool(reader.labels), f"{given.name} gives no examples; check what it reads")
        labels = joined_labels(Path(given.name), reader.labels)
        inputs, notes = reader.rows.tensor(), reader.notes
    finally:
        reader.rows.close()
    dataset = labelled(Path(given.name), inputs, labels, sizes[0], spec, _class_names(parts[0], labels))
    if reader.rows.bytes >= _NOTED:
        size = f"{reader.rows.bytes / 1e9:.1f} GB"
        notes += (f"x is in a temporary file of {size} in {reader.rows.folder}; TMPDIR names another folder",)
    few = next(iter(array_notes(np.empty((len(labels), 0)), len(dataset.classes))), "")
    return replace(dataset, on_disk=True, notes=(*notes, *([few] if few else [])))


@dataclass(slots=True, eq=False)
class _Reader:
    """Checks batches and stores them."""

    given: Given
    rows: DiskRows = field(default_factory=DiskRows)
    labels: list[npt.NDArray[Any]] = field(default_factory=list)
    notes: tuple[str, ...] = ()
    _form: tuple[tuple[int, ...], bool, bool] | None = None  # of each example: the shape; whether codes, or pixels
    _told: float = field(default_factory=time.monotonic)

    def add(self, given_x: Any, given_y: Any) -> None:
        """Store a batch. Raises ConfigError if it is not like the earlier ones."""
        name, number = self.given.name, len(self.labels)
        x, y = as_array(name, "x", given_x), as_array(name, "y", given_y)
        codes = holds_codes(given_x)
        where = f"{name}: batch {number}"
        require(x.ndim > 1 and y.ndim > 0, f"{where} has x of shape {x.shape}; it must be (examples, ...)")
        require(len(x) == len(y), f"{where} has {len(x)} rows of x but {len(y)} of y; both need one for each example")
        if not len(x):
            return
        form = x.shape[1:], codes, x.dtype == np.uint8
        if self._form is None:
            last = ("x has its channels last",) if has_channels_last(x) else ()
            self._form, self.notes = form, () if codes else (*last, *array_notes(x, 0))
        shape, *kind = self._form
        unlike = f"{where} has examples of shape {x.shape[1:]}, but those before have {shape}"
        require(x.shape[1:] == shape, f"{unlike}; give all the same shape")
        require([*form[1:]] == kind, f"{where} has x of type {x.dtype}, unlike those before; give all batches one type")
        inputs = x.astype(np.int64) if codes else features_of(Path(name), x, len(self.rows)).numpy()
        self.rows.add(inputs)
        self.labels.append(y)
        if time.monotonic() - self._told > _TELLS_EVERY:  # a warning, because some generators never end
            read = f"{len(self.rows)} examples, {self.rows.bytes / 1e9:.1f} GB"
            log.warning("%s: %s so far; a generator must end after one pass", name, read)
            self._told = time.monotonic()


def as_array(name: str, what: str, value: Any) -> npt.NDArray[Any]:
    """A tensor, list or column as an array of numbers or texts. Raises ConfigError for other objects in it."""
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        numbers: npt.NDArray[Any] = (value.float() if value.dtype == torch.bfloat16 else value).numpy()
        return numbers
    try:
        array = np.asarray(value)
    except ValueError as error:
        raise ConfigError(f"{name}: {what} has rows of different lengths; give all the same shape") from error
    if array.dtype.kind != "O":
        return array
    if array.ndim and all(isinstance(item, str) for item in array.flat):
        return array.astype(str)
    odd = next((item for item in array.flat if not isinstance(item, int | float)), None)
    raise ConfigError(
        f"{name}: {what} holds Python objects, such as {type(odd).__name__}; convert it to an array of numbers"
        + (" or texts" if what == "y" else "")
    )


def holds_codes(x: Any) -> bool:
    """Whether inputs are codes, such as tokens. As in torch, a tensor of integers is not converted to fractions."""
    return isinstance(x, Tensor) and x.dtype in (torch.int64, torch.int32, torch.int16, torch.int8)


def _batches(given: Given, part: Any) -> Iterator[tuple[Any, Any]]:
    """The batches of a source. Single examples are put together to batches."""
    single = isinstance(part, TorchDataset) and not isinstance(part, IterableDataset)
    waiting: list[tuple[Any, Any]] = []
    for number, item in enumerate(_items(given, part)):
        x, y = _pair(given.name, number, item)
        if not single and np.ndim(y):
            yield x, y
            continue
        if waiting and np.shape(x) != np.shape(waiting[0][0]):
            sentence = f"{given.name}: example {number} has shape {tuple(np.shape(x))}, but those before have"
            raise ConfigError(f"{sentence} {tuple(np.shape(waiting[0][0]))}; give all the same shape")
        waiting.append((x, y))
        if len(waiting) == _TOGETHER:
            yield _stacked(waiting)
            waiting = []
    if waiting:
        yield _stacked(waiting)


def _items(given: Given, part: Any) -> Iterator[Any]:
    """What a source gives. An error of the user's code becomes a ConfigError that names its line."""
    try:
        places = _has_places(part) and not isinstance(part, IterableDataset)
        items: Iterator[Any] = (part[place] for place in range(len(part))) if places else iter(part)
        while True:
            yield next(items)
    except StopIteration:
        return
    except Exception as error:
        raise ConfigError(f"{given.name}: {given.describe(error)}") from error


def _pair(name: str, number: int, item: Any) -> tuple[Any, Any]:
    """The inputs and labels in an item, which is a pair, or a dict with usual names."""
    if isinstance(item, Mapping):
        members = with_usual_names(Path(name), item)
        if {"x", "y"} <= members.keys():
            return members["x"], members["y"]
    elif isinstance(item, tuple | list) and len(item) == 2:
        return item[0], item[1]
    described = f"a dict with {', '.join(map(str, item))}" if isinstance(item, Mapping) else f"a {type(item).__name__}"
    raise ConfigError(f"{name}: item {number} is {described}; give pairs (x, y)")


def _stacked(examples: Iterable[tuple[Any, Any]]) -> tuple[Any, Any]:
    inputs, labels = zip(*examples, strict=True)
    x = torch.stack(inputs) if isinstance(inputs[0], Tensor) else np.stack([np.asarray(each) for each in inputs])
    return x, np.stack([np.asarray(label) for label in labels])


def _class_names(part: Any, labels: npt.NDArray[Any]) -> tuple[str, ...]:
    """The names that a data set of torchvision has for the numbers in `labels`; empty if there are none."""
    while not hasattr(part, "classes") and hasattr(part, "dataset"):  # a part of another data set, or a DataLoader
        part = part.dataset
    names = getattr(part, "classes", None)
    named = isinstance(names, list | tuple) and all(isinstance(name, str) for name in names)
    return tuple(names) if named and names and len(set(names)) == len(names) and labels.dtype.kind in "iu" else ()
