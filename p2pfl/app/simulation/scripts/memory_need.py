"""Refuses a simulation whose members cannot all be in memory, as soon as the first of them show it."""

from __future__ import annotations

from p2pfl.capacity import ram_bytes
from p2pfl.errors import require
from p2pfl.host.status.words import size

__all__ = ["MemoryNeed"]

_LEAST_BYTES = 15 << 20  # a member without data or model needs more
_COPIES = 2  # a member holds the last result and a buffer beside its model


class MemoryNeed:
    """Assumes that each member needs as much as the smallest so far. Raises ConfigError."""

    def __init__(self, members: int) -> None:
        self._members = members
        self._least: dict[bool, int] = {}  # by whether the member has passed its model to the group
        self._require(_LEAST_BYTES)

    def note(self, own_bytes: int, model_bytes: int) -> None:
        """Take the measure of one member. The first alone decides nothing, since one site may have most data."""
        need = own_bytes + _COPIES * model_bytes
        has_model = model_bytes > 0
        if has_model in self._least:
            need = min(need, self._least[has_model])
            self._require(need)
        self._least[has_model] = need

    def _require(self, each: int) -> None:
        require(
            self._members * each <= ram_bytes(),
            f"nodes is {self._members}, and each member needs about {size(each)} of memory, but this host has "
            f"{size(ram_bytes())}; simulate fewer members, or let each load only its share of the data",
        )
