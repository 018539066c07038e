"""The store of named tensors. Those of uneven length are kept as values and offsets, and padded for each batch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.data.dataset import Batch, Shard, widened
from p2pfl.data.schema import FieldKind

__all__ = ["MASK", "Fields", "Uneven", "field_kind"]

MASK = "_mask"
"""The ending of the input that is True where an uneven field has values, and False where it is padded."""


@dataclass(frozen=True, slots=True, eq=False)
class Uneven:
    """Tensors whose first axes differ in length.

    >>> Uneven.of([torch.tensor([1, 2]), torch.tensor([3])]).padded(torch.tensor([1, 0]))[0].tolist()
    [[3, 0], [1, 2]]
    """

    values: Tensor  # (all lengths together, ...)
    offsets: Tensor  # (rows + 1,) int64: row i is values[offsets[i] : offsets[i + 1]]

    @classmethod
    def of(cls, rows: Sequence[Tensor]) -> Uneven:
        """The tensors of all rows, of which there is at least one."""
        return cls(torch.cat(list(rows)), torch.tensor([0, *map(len, rows)]).cumsum(0))

    def lengths(self, rows: Tensor) -> Tensor:
        """The length of each of these rows."""
        return self.offsets[rows + 1] - self.offsets[rows]

    def joined(self, rows: Tensor) -> Tensor:
        """The values of these rows, one row after the other."""
        lengths = self.lengths(rows)
        moves = torch.repeat_interleave(self.offsets[rows] - (lengths.cumsum(0) - lengths), lengths)
        return self.values.index_select(0, torch.arange(len(moves)) + moves)

    def padded(self, rows: Tensor, fill: int = 0) -> tuple[Tensor, Tensor]:
        """These rows as (rows, longest, ...), and the mask (rows, longest) of the places that are not padding."""
        lengths = self.lengths(rows)
        mask = torch.arange(int(lengths.max())) < lengths[:, None]
        padded = self.values.new_full((*mask.shape, *self.values.shape[1:]), fill)
        padded[mask] = self.joined(rows)
        return padded, mask


def field_kind(name: str, values: Tensor | Uneven) -> FieldKind:
    """The description of a field, from its values for several examples."""
    tensor = values.values if isinstance(values, Uneven) else values
    shape = (0,) * isinstance(values, Uneven) + tuple(tensor.shape[1:])
    if tensor.is_floating_point():
        return FieldKind(name, "numbers", shape)
    return FieldKind(name, "flags" if tensor.dtype == torch.bool else "codes", shape)


@dataclass(frozen=True, slots=True, eq=False)
class Fields:
    """Examples that consist of several tensors. The members of a tuple have the names 0, 1 and so on."""

    tensors: Mapping[str, Tensor | Uneven]
    target_lengths: Tensor | None = None  # (rows,) if targets are uneven: `y` has them padded to the longest of all

    @classmethod
    def blank(cls, kinds: Sequence[FieldKind], length: int) -> Fields:
        """Two examples of zeros. Uneven fields have this length."""
        types = {"numbers": torch.float32, "codes": torch.int64, "flags": torch.bool}
        tensors: dict[str, Tensor | Uneven] = {}
        for kind in kinds:
            zeros = torch.zeros(2, *(size or length for size in kind.shape), dtype=types[kind.holds])
            zeros = torch.ones_like(zeros) if kind.name.endswith(MASK) else zeros
            tensors[kind.name] = Uneven.of(zeros.unbind()) if kind.shape[:1] == (0,) else zeros
        return cls(tensors)

    @property
    def uneven_targets(self) -> bool:
        """Whether the targets of a batch are only as long as its longest."""
        return self.target_lengths is not None

    @property
    def fields(self) -> tuple[FieldKind, ...]:
        """See `Store`."""
        return tuple(field_kind(name, values) for name, values in self.tensors.items())

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """See `Store`."""
        numbers, targets = shard.dataset.x[rows], shard.dataset.y[rows]
        inputs, masks = {}, {}
        for name, values in self.tensors.items():
            if isinstance(values, Uneven):
                found, masks[name + MASK] = values.padded(numbers)
            else:
                found = values.index_select(0, numbers)
            inputs[name] = found if found.dtype == torch.bool else widened(found)
        if self.target_lengths is not None:
            targets = targets[:, : int(self.target_lengths[numbers].max())].contiguous()
        masks = {name: mask for name, mask in masks.items() if name not in inputs}  # the user's own mask stays
        return Batch(inputs | masks, widened(targets), len(rows), optional=frozenset(masks))
