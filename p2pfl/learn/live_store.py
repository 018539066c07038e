"""The store that reads a user's `Dataset` anew for every batch, so that its augmentation differs in every step."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    default_collate,
)

from p2pfl.data.arrays.arrays import conversions_of, has_channels_last
from p2pfl.data.arrays.field_rows import padded_labels
from p2pfl.data.arrays.from_arrays import features_of, labelled
from p2pfl.data.arrays.items import as_array, split_item
from p2pfl.data.arrays.labels import WHITE
from p2pfl.data.arrays.redraws import draws_anew, indexed, parts_of
from p2pfl.data.arrays.repeats import refuse_repeats
from p2pfl.data.arrays.streams import Given, class_names
from p2pfl.data.conversions import Conversions
from p2pfl.data.dataset import Batch, Dataset, Shard, widened
from p2pfl.data.names import places_of
from p2pfl.data.schema import FieldKind
from p2pfl.data.specs import DataSpec
from p2pfl.data.stores.fields import field_kind
from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure_of, load_callable
from p2pfl.learn.seeded import seeded

__all__ = ["LiveStore", "read_live"]

Array = npt.NDArray[Any]


class _Source(NamedTuple):
    """The examples for training or those for testing, and the function that makes a batch of some."""

    examples: Any
    collate: Callable[[list[Any]], Any]


def _sources(name: str, value: Any, spec: DataSpec) -> list[_Source]:
    """Raises ConfigError unless the value is a `Dataset` or a `DataLoader`, or two of them."""
    parts = parts_of(value)
    mend = "return a torch Dataset with __len__, a DataLoader of one, or two of these"
    what = f"{name} gives a {type(value).__name__}, but data.live and data.collate read examples by their numbers"
    require(bool(parts) and all(indexed(part) is not None for part in parts), f"{what}; {mend}")
    found = [
        _of_loader(name, part) if isinstance(part, DataLoader) else _Source(part, default_collate) for part in parts
    ]
    if not spec.collate:
        return found
    return [each._replace(collate=load_callable("data.collate", spec.collate)) for each in found]


def _of_loader(name: str, loader: DataLoader[Any]) -> _Source:
    """The course decides the size and the order of batches, so a sampler may only choose a subset."""
    batches = loader.batch_sampler
    sampler = batches.sampler if isinstance(batches, BatchSampler) else None
    if isinstance(sampler, SubsetRandomSampler):
        return _Source(Subset(loader.dataset, sampler.indices), loader.collate_fn)
    what = f"{name} gives a DataLoader with a sampler of its own or without batch_size"
    whole = type(sampler) in (RandomSampler, SequentialSampler)
    require(whole, f"{what}, but with data.live the course draws the batches; give it only batch_size and collate_fn")
    return _Source(loader.dataset, loader.collate_fn)


@dataclass(eq=False)
class LiveStore:
    """Numbers the examples for training first, then those for testing. See `Store`."""

    name: str
    spec: DataSpec
    source: Callable[[], Any] | None  # calls `data.source` again; None if the examples were passed in memory
    value: Any  # what it has returned; None in a process that has got the store from another
    fields: tuple[FieldKind, ...] = ()
    uneven_targets: bool = False
    classes: tuple[str, ...] = ()  # as they were read; hosts may agree on other numbers later
    numbers: Mapping[Any, int] = field(default_factory=dict)  # of each label among them, if an example has one
    conversions: Conversions = field(default_factory=Conversions)  # of the inputs that were read so far
    moved: frozenset[str] = frozenset()  # the fields of floats among them whose channels are last
    keeps_axes: bool = False  # see `features_of`

    def with_channels_last(self) -> LiveStore:
        """The store whose floats keep the order of their axes."""
        fields = {each.name: each for each in self.fields}
        for name in self.moved:
            each = fields.get(name) or self.fields[0]  # a single tensor has no name of its own
            fields[each.name] = replace(each, shape=(*each.shape[1:], each.shape[0]))
        return replace(self, fields=tuple(fields.values()), keeps_axes=True)

    def __getstate__(self) -> dict[str, Any]:
        """A worker calls `data.source` itself, because a `Dataset` may hold open files, or gigabytes."""
        state = {name: value for name, value in vars(self).items() if name != "sources"}
        return state if self.source is None else state | {"value": None}

    @cached_property
    def sources(self) -> list[_Source]:
        """One or two."""
        again = self.value is None and self.source
        return _sources(self.name, again() if again else self.value, self.spec)

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """See `Store`. The labels are read anew too: a transform may move masks, and a collate function may sort."""
        numbers = shard.dataset.x[rows].tolist()
        with seeded(numbers[0] if seed is None else seed):
            inputs, labels = self.read(numbers)
        return Batch(inputs, self._targets(labels, shard.dataset, soft=seed is not None), len(rows))

    def read(self, numbers: Sequence[int]) -> tuple[Tensor | dict[str, Tensor], Array]:
        """The inputs and the labels of some examples. Raises ConfigError if the user's code fails."""
        training, testing = self.sources[0], self.sources[-1]
        size = len(training.examples)
        collate = (training if numbers[0] < size else testing).collate
        try:
            items = [training.examples[at] if at < size else testing.examples[at - size] for at in numbers]
        except Exception as error:  # the user's code may raise anything
            raise ConfigError(f"{self.name}: {failure_of(error)}") from error
        try:
            batch = collate(items)
        except Exception as error:
            if collate is not default_collate:
                raise ConfigError(f"{self.name}: its collate function failed: {failure_of(error)}") from error
            mend = "name a function that makes a batch of them in data.collate"
            raise ConfigError(f"{self.name}: examples cannot be stacked ({error}); {mend}") from error
        x, y = self._split(batch, numbers)
        labels = as_array(self.name, "y", y)
        counted = f"{self.name}: a batch of {len(numbers)} examples has labels of shape {labels.shape}"
        require(labels.shape[:1] == (len(numbers),), f"{counted}; give one for each example, along the first axis")
        if isinstance(x, Mapping):
            return {key: self._tensor(key, value) for key, value in x.items()}, labels
        return self._tensor("x", x), labels

    def _split(self, batch: Any, numbers: Sequence[int]) -> tuple[Any, Any]:
        if isinstance(batch, Tensor) and self.spec.task == "contrastive":  # without labels, all get one class
            return batch, np.zeros(len(numbers), np.int64)
        if isinstance(batch, list) and batch and isinstance(batch[0], list):  # torch makes lists of tuples
            batch = (tuple(batch[0]), *batch[1:])
        return split_item(self.name, numbers[0], batch, self.spec)

    def _tensor(self, key: str, value: Any) -> Tensor:
        """Floats and pixels as float32, flags as they are, and other integers as int64."""
        array = as_array(self.name, key, value)
        texts = f"{self.name} has texts in the field {key!r}; make numbers of them, or list it in data.drop"
        require(array.dtype.kind in "biuf", texts)
        if array.ndim > 1 and (array.dtype.kind == "f" or (array.dtype == np.uint8 and array.ndim > 2)):
            self.conversions |= conversions_of(array)
            if array.dtype.kind == "f" and has_channels_last(array):
                self.moved |= {key}
            return features_of(Path(self.name), array, keeps_axes=self.keeps_axes)
        return torch.from_numpy(array.astype({"f": np.float32, "b": np.bool_}.get(array.dtype.kind, np.int64)))

    def _targets(self, labels: Array, dataset: Dataset, *, soft: bool) -> Tensor:
        """Labels in the form of `dataset.y`. `soft`: whether shares of classes, as those of mixup, stay shares."""
        if dataset.task in ("masks", "segmentation") and len(self.classes) <= 2:
            labels = np.where(labels == WHITE, 1, labels)
        if dataset.y.is_floating_point():
            mean, divisor = dataset.label_scale or (0.0, 1.0)
            return ((torch.from_numpy(labels.astype(np.float64)) - mean) / divisor).float()
        same = self.classes == dataset.classes
        places = torch.arange(len(self.classes)) if same else torch.tensor(places_of(self.classes, dataset.classes))
        if dataset.y.dim() > 1:
            y = widened(torch.from_numpy(labels.astype(np.int64)))
            return y if same else places[y.clamp(min=0)].where(y >= 0, y)
        if labels[0].size > 1:
            shares = torch.zeros(len(labels), len(dataset.classes))
            shares[:, places] = torch.from_numpy(labels.astype(np.float32))
            return shares if soft else shares.argmax(1)
        try:
            return places[[self.numbers[label] for label in labels.ravel().tolist()]]
        except KeyError as error:
            new = f"{self.name} gives the label {error}, which no example had at the start"
            raise ConfigError(f"{new}; give each example the same class whenever it is read") from error


def read_live(given: Given, spec: DataSpec, source: Callable[[], Any] | None = None) -> Dataset:
    """A data set over a user's `Dataset`. Each example is read once now, for its label and its shapes.

    `source`: returns `given.value` again in another process. Raises ConfigError for examples that do not fit.
    """
    store, path = LiveStore(given.name, spec, source, given.value), Path(given.name)
    sizes = [len(each.examples) for each in store.sources]
    require(sizes[0] > 0, f"{given.name} gives no examples; check what it reads")
    refuse_repeats(given.name, store.sources[0].examples, range(sizes[0]) if spec.is_apart else ())
    singles = []
    with seeded(0):
        for number in range(sum(sizes)):
            inputs, label = store.read([number])
            store.fields = _fields(store, inputs, number)
            singles.append(label)
        store.read(range(min(sizes[0], 32)))  # so that examples that cannot be stacked fail now
        changing = len(sizes) == 1 and draws_anew(parts_of(given.value)[0])
    labels, lengths = padded_labels(path, singles)
    names = class_names(store.sources[0].examples, labels)
    dataset = labelled(path, torch.arange(len(labels)), labels, sizes[0], spec, names)
    store.classes, store.uneven_targets = dataset.classes, lengths is not None
    if dataset.row_classes and labels.size == len(labels):
        store.numbers = dict(zip(labels.ravel().tolist(), dataset.y.tolist(), strict=True))
    note = f"the test examples are a part of {given.name}, so they are augmented too; return a second Dataset for them"
    dataset = replace(dataset, conversions=dataset.conversions | store.conversions)
    return replace(dataset, store=store, notes=(*dataset.notes, *[note] * changing))


def _fields(store: LiveStore, inputs: Tensor | Mapping[str, Tensor], number: int) -> tuple[FieldKind, ...]:
    """The fields of the examples so far, with one more. An axis whose length has differed is 0."""
    named = {"0": inputs} if isinstance(inputs, Tensor) else inputs
    found = {name: field_kind(name, values) for name, values in named.items()}
    before = {each.name: each for each in store.fields} or found
    own, known = ({name: (each.holds, len(each.shape)) for name, each in kinds.items()} for kinds in (found, before))
    if own != known:
        said = [", ".join(map(str, kinds.values())) for kinds in (found, before)]
        raise ConfigError(
            f"{store.name}: example {number} has {said[0]}, but those before have {said[1]}; make all alike"
        )
    return tuple(
        replace(
            each, shape=tuple(size * (size == new) for size, new in zip(each.shape, found[name].shape, strict=True))
        )
        for name, each in before.items()
    )
