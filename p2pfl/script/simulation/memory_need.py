"""Warns of a simulation whose members may not all fit into memory, as soon as the first of them show it."""

import logging

from p2pfl.errors import require
from p2pfl.host.monitoring.words import size
from p2pfl.system.capacity import ram_bytes
from p2pfl.text import log_line

__all__ = ["MemoryNeed"]

log = logging.getLogger("p2pfl.events")
_LEAST_BYTES = 15 << 20  # a member without data or model needs more
_COPIES = 2  # a member holds the last result and a buffer beside its model


class MemoryNeed:
    """Assumes that each member needs as much as the smallest so far.

    That is a guess, so it only warns: a measure includes the pages of mapped files, which the system can drop.
    """

    def __init__(self, members: int) -> None:
        """Raises ConfigError if not even so many empty processes fit."""
        self._members = members
        self._least: dict[bool, int] = {}  # by whether the member has passed its model to the group
        self._has_warned = False
        require(self._fits(_LEAST_BYTES), f"{self._shortage(_LEAST_BYTES)}; simulate fewer sites")

    def note(self, own_bytes: int, model_bytes: int) -> None:
        """Take the measure of one member. The first alone decides nothing, since one site may have most data."""
        need = own_bytes + _COPIES * model_bytes
        has_model = model_bytes > 0
        if has_model in self._least:
            need = min(need, self._least[has_model])
            if not (self._fits(need) or self._has_warned):
                self._has_warned = True
                cure = "simulate fewer sites, or let each load only its share of the data"
                log_line(log, logging.WARNING, f"WARNING: {self._shortage(need)}; unless that is mapped data, {cure}")
        self._least[has_model] = need

    def _fits(self, each: int) -> bool:
        return self._members * each <= ram_bytes()

    def _shortage(self, each: int) -> str:
        return (
            f"nodes is {self._members}, and each site needs about {size(each)} of memory, but this host has "
            f"{size(ram_bytes())}"
        )
