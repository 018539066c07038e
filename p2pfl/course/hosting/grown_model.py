"""Fits the saved state of a site to a model that has gained rows for new users or items since it was saved."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec
import torch
from torch import Tensor

from p2pfl.course.building.setup import Setup
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.journal.state import State
from p2pfl.rounds.algorithm import as_tensor

__all__ = ["follow_growth"]

_PRIVATE_PART = "kept"  # ends its name in the state of a client; see `Partial`

Shapes = Mapping[str, tuple[int, ...]]


async def follow_growth(journal: Journal, setup: Setup, seat: int) -> None:
    """Record the shapes of a site's model, and let its journal fit older states to them. Raises JournalError."""
    if setup.variants is None or setup.dataset.items is None or seat not in setup.shards:
        return
    variant, kept = setup.variants[seat], journal.kept(JournalEntry.SHAPES)
    now = {entry.name: tuple(entry.shape) for entry in variant.model.layout.entries}
    earlier = [] if kept is None else msgspec.json.decode(str(kept["shapes"]), type=list[dict[str, tuple[int, ...]]])
    if now not in earlier:
        await journal.keep(JournalEntry.SHAPES, {"shapes": msgspec.json.encode([*earlier, now]).decode()})
    general = None if setup.config.shape.flow == "peers" else variant.variety.general.layout.numel
    journal.adapt = _Growth([each for each in earlier if each != now], now, variant.variety.shared.names, general)


@dataclass(frozen=True, slots=True)
class _Growth:
    """Pads vectors with zeros. Rows are only added, so the length of a vector tells which model it is of."""

    earlier: list[Shapes]
    now: Shapes
    shared: frozenset[str]
    general: int | None  # the length of a server's or leader's model, which never grows

    def __call__(self, state: State) -> State:
        arrays = (name for name, value in state.items() if not isinstance(value, int | float | str))
        grown = {name: self._grown(name, as_tensor(state[name])) for name in arrays}
        return {**state, **{name: vector for name, vector in grown.items() if vector is not None}}

    def _grown(self, name: str, vector: Tensor) -> Tensor | None:
        is_private = name.endswith(_PRIVATE_PART)
        if vector.dim() != 1 or not vector.is_floating_point() or (len(vector) == self.general and not is_private):
            return None
        names = [each for each in self.now if not (is_private and each in self.shared)]
        for shapes in self.earlier:
            sizes = [math.prod(shapes[each]) for each in names]
            if sum(sizes) == len(vector):
                pieces = zip(names, torch.split(vector, sizes), strict=True)
                return torch.cat([_padded(piece.view(shapes[each]), self.now[each]) for each, piece in pieces])
        return None


def _padded(tensor: Tensor, shape: tuple[int, ...]) -> Tensor:
    whole = tensor.new_zeros(shape)
    whole[tuple(map(slice, tensor.shape))] = tensor
    return whole.flatten()
