"""The global model with which a site has begun a round that its saved local state lacks.

The local state is saved only when a round ends. A site that dies between its update and that point would lack one
training. With this model, it runs that round again as it was, although the round has its mean.
"""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pfl.errors import JournalError
from p2pfl.peer_protocol.member.older_models import member_disk
from p2pfl.script.local.state import LoopPlace
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout

__all__ = ["RoundStart", "StartFile"]


class RoundStart(NamedTuple):
    """A global model that a mean has replaced; see `GlobalModel`."""

    content: TreeBytes
    rounds: int


class StartFile:
    """The file with the start of one loop's present round. It exists from the round's mean until its end."""

    def __init__(self, home: Path, place: LoopPlace, layout: TreeLayout) -> None:
        self._disk = member_disk(home)
        self._name = f"local-state-{place.stage}-start"
        self._origin = place.origin
        self._layout = layout

    async def keep(self, start: RoundStart) -> None:
        """Call it before the update leaves. A full disk ends no round: a restart tells of the lacking one."""
        pieces = (each.data for each in self._layout.pieces(start.content))
        with suppress(JournalError):
            await self._disk.write(self._name, self._head(start.rounds), *pieces)

    def read(self, round: int) -> RoundStart | None:
        """The start of this round, if the site has not ended it. Raises JournalError."""
        kept = self._disk.read(self._name) or b""
        head = self._head(round)
        if kept[: len(head)] != head or len(kept) != len(head) + self._layout.nbytes:
            return None
        return RoundStart(np.frombuffer(kept, np.uint8, offset=len(head)).copy(), round)

    def forget(self) -> None:
        """Call it once the round has ended for the local state too."""
        with suppress(OSError):  # a start that stays costs only one needless training
            (self._disk.path / self._name).unlink()

    def _head(self, round: int) -> bytes:
        return f"{self._origin} {round}\n".encode()
