"""Collects the fields of examples in temporary files, and finds out which of them are uneven."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.arrays.arrays import conversions_of
from p2pfl.data.arrays.from_arrays import features_of, joined_labels
from p2pfl.data.conversions import Conversions
from p2pfl.data.on_disk import DiskRows
from p2pfl.data.stores.fields import Fields, Uneven
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ConfigError, require

__all__ = ["FieldRows", "is_uneven", "padded_labels"]

Array = npt.NDArray[Any]


def is_uneven(shape: Sequence[int], other: Sequence[int]) -> bool:
    """Whether two examples are sequences that differ only in length. Images, with three axes, are never padded."""
    return len(shape) == len(other) in (1, 2) and shape[0] != other[0] and shape[1:] == other[1:]


@dataclass(slots=True, eq=False)
class _Field:
    shape: tuple[int, ...]  # of the first example
    type: np.dtype[Any]
    rows: DiskRows = field(default_factory=DiskRows)  # the first axes of all examples, one after the other
    lengths: list[int] = field(default_factory=list)


class FieldRows:
    """The fields of the examples that were read so far."""

    def __init__(self, name: str, *, keeps_axes: bool = True) -> None:
        """`name`: that of the source, for error messages. `keeps_axes`: see `features_of`."""
        self._name = name
        self._keeps_axes = keeps_axes
        self.conversions = Conversions()
        self._fields: dict[str, _Field] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    @property
    def bytes(self) -> int:
        """The size of the files."""
        return sum(known.rows.bytes for known in self._fields.values())

    def add(self, batch: Mapping[str, Array], count: int) -> None:
        """Store the fields of `count` examples. Raises ConfigError if they are not like the earlier ones."""
        where = f"{self._name}: example {self._count}"
        if self._fields and batch.keys() != self._fields.keys():
            fields = f"has the fields {', '.join(batch)}, but those before have {', '.join(self._fields)}"
            raise ConfigError(f"{where} {fields}; give all the same")
        for key, given in batch.items():
            numbers = given.dtype.kind in "biuf"
            require(numbers, f"{where} has texts in the field {key!r}; make numbers of them, or list it in data.drop")
            fits = given.shape[:1] == (count,)
            require(fits, f"{where} has {count} labels, but {key!r} has shape {given.shape}; give one row for each")
            require(given.size > 0, f"{where} has no values in the field {key!r}; leave the example out")
            values = self._typed(key, given)
            shape = values.shape[1:]
            known = self._fields.get(key) or self._fields.setdefault(key, _Field(shape, values.dtype))
            unlike = f"{where} has the field {key!r} of shape {shape}, but those before have {known.shape}"
            require(shape == known.shape or is_uneven(shape, known.shape), f"{unlike}; give all the same shape")
            require(values.dtype == known.type, f"{where} has {key!r} of another type than those before; give all one")
            known.rows.add(values.reshape(-1, *shape[1:]))
            known.lengths += [shape[0] if shape else 1] * count
        self._count += count

    def _typed(self, key: str, values: Array) -> Array:
        """Flags and codes as they are, and numbers as float32. Images of uint8 become numbers from 0 to 1."""
        if values.dtype.kind == "f" or (values.dtype == np.uint8 and values.ndim > 2):
            path = Path(f"{self._name}, field {key}")
            if values.dtype == np.uint8:
                self.conversions |= conversions_of(values)
            rows = values if values.ndim > 1 else values[:, None]
            features: Array = features_of(path, rows, self._count, keeps_axes=self._keeps_axes).numpy()
            return features if values.ndim > 1 else features[:, 0]
        return values if values.dtype.kind == "b" else values.astype(np.int64)

    def store(self, target_lengths: Tensor | None) -> Fields:
        """The store with all examples. Uneven targets are cut to the longest of a batch only if inputs are too."""
        tensors: dict[str, Tensor | Uneven] = {}
        for key, known in self._fields.items():
            values = known.rows.tensor()
            if min(known.lengths) == max(known.lengths):
                tensors[key] = values.view(self._count, *known.shape)
            else:
                tensors[key] = Uneven(values, torch.tensor([0, *known.lengths]).cumsum(0))
        return Fields(tensors, target_lengths if any(isinstance(each, Uneven) for each in tensors.values()) else None)

    def close(self) -> None:
        """Remove the files, unless a store has them."""
        for known in self._fields.values():
            known.rows.close()


def padded_labels(path: Path, batches: Sequence[Array]) -> tuple[Array, Tensor | None]:
    """The labels of all batches, and the length of each if they are uneven. Then they are padded with PADDING."""
    if any(each.ndim != 2 for each in batches) or len({each.shape[1] for each in batches}) == 1:
        return joined_labels(path, batches), None
    whole = all(each.dtype.kind in "biu" for each in batches)
    require(whole, f"{path}: y has uneven lengths, but is not integers; give the numbers of classes, or pad it")
    lengths = np.repeat([each.shape[1] for each in batches], [*map(len, batches)])
    labels = np.full((len(lengths), lengths.max()), PADDING)
    labels[np.arange(lengths.max()) < lengths[:, None]] = np.concatenate([each.ravel() for each in batches])
    return labels, torch.from_numpy(lengths)
