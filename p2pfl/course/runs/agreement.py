"""Stores the hosts' agreement about their data, so that a restarted host knows it.

Nothing here needs torch.
"""

from dataclasses import dataclass
from typing import Literal, Self

import msgspec

from p2pfl.data.schema import DataSchema
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal

__all__ = ["Agreement"]


@dataclass(frozen=True, slots=True)
class Agreement:
    """The description of all hosts' data, and the values of `data.standardise` and `data.prepare` of the hub."""

    kind: DataSchema
    standardise: bool | Literal["auto"]
    prepare: str = "alone"

    @classmethod
    def of(cls, journal: Journal) -> Self | None:
        """Read the agreement; None if the run has stored none, and where every host has columns of its own."""
        kept = journal.kept(JournalEntry.AGREEMENT)
        return None if kept is None else msgspec.json.decode(str(kept["agreement"]), type=cls)

    async def keep(self, journal: Journal) -> None:
        """Store the agreement in the journal of the run."""
        await journal.keep(JournalEntry.AGREEMENT, {"agreement": msgspec.json.encode(self).decode()})
