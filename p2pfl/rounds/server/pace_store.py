"""Keeps the clients' paces in a node's own journal. They are no part of the state that peers agree on."""

from contextlib import suppress

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.node.waits.pace import Pace, PaceSummary

__all__ = ["PaceStore"]


class PaceStore:
    """Paces that cannot be read or written only cost a longer wait, so neither is an error."""

    def __init__(self, pace: Pace, journal: Journal | None) -> None:
        """Gives `pace` what the journal has."""
        self._pace = pace
        self._journal = journal
        if journal is not None and (kept := journal.kept(JournalEntry.PACES)) is not None:
            with suppress(msgspec.DecodeError):
                pace.adopt(msgspec.json.decode(str(kept.get("paces")), type=dict[str, PaceSummary]))
        self._saved = pace.summaries()

    async def save(self) -> None:
        """Write the paces, if one has changed much."""
        if self._journal is not None and (summaries := self._pace.summaries()) != self._saved:
            with suppress(JournalError):
                await self._journal.keep(JournalEntry.PACES, {"paces": msgspec.json.encode(summaries).decode()})
                self._saved = summaries
