"""Saves the norms by which a member judges itself with outliers="skip". A converged run would never show them again."""

import logging

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.sums.outliers import Peaks

__all__ = ["OutlierScale"]

log = logging.getLogger(__name__)


class OutlierScale:
    """The peaks of one loop. Those of a later loop replace them in the journal."""

    def __init__(self, journal: Journal | None, loop: str) -> None:
        self._journal = journal
        self._loop = loop
        kept = None if journal is None else journal.kept(JournalEntry.OUTLIER_SCALE)
        self._saved = str(kept["peaks"]) if kept is not None and kept["loop"] == loop else "[{}]"
        self.for_skipping = msgspec.json.decode(self._saved, type=list[Peaks])[0]

    async def save(self) -> None:
        """Write the peaks, if one has risen."""
        peaks = msgspec.json.encode([self.for_skipping]).decode()
        if self._journal is None or peaks == self._saved:
            return
        try:
            await self._journal.keep(JournalEntry.OUTLIER_SCALE, {"loop": self._loop, "peaks": peaks})
            self._saved = peaks
        except JournalError as error:  # the next round tries again, and a sum reports the disk
            log.info("the scale of outliers is not saved: %s", error)
