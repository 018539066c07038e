"""Saves the rounds of a role, so that they survive a crash. If saving fails, the course continues with a warning.

This module does not need torch.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from p2pfl.errors import DiskFault, JournalError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Commit, Journal
from p2pfl.journal.state import State
from p2pfl.node.events import Event, Trouble
from p2pfl.node.node import Node

__all__ = ["CheckpointFound", "NotDurable", "RoundCommitted", "RoundStore"]


@dataclass(frozen=True, slots=True)
class RoundCommitted(Event):
    """A round is saved and survives a crash. Rounds count from 1."""

    round: int
    certificate: Certificate | None

    @property
    def disk(self) -> str:
        """The state of this host's disk."""
        return "working"

    def __str__(self) -> str:
        made_of = "" if self.certificate is None else f": {len(self.certificate.contributions)} updates"
        return f"round {self.round} is committed{made_of}"


@dataclass(frozen=True, slots=True)
class CheckpointFound(Event):
    """The training of a round (from 1) was interrupted, and continues if its arguments are the same."""

    round: int

    def __str__(self) -> str:
        return f"found a checkpoint of the training of round {self.round}"


@dataclass(frozen=True, slots=True)
class NotDurable(Trouble):
    """Saving failed. The last saved state is intact, and the course continues."""

    what: str
    reason: str
    disk: DiskFault = field(default="", kw_only=True, repr=False)
    """The state of this host's disk, if that is the cause."""

    def __str__(self) -> str:
        return f"WARNING: {self.what} would not survive a crash: {self.reason}"


class RoundStore:
    """Saves the state of a role in its journal. Does nothing without a journal."""

    def __init__(self, journal: Journal | None) -> None:
        self.journal = journal
        self._concluding: asyncio.Task[None] | None = None

    @property
    def run(self) -> str:
        """The name of the run."""
        return self.journal.run if self.journal is not None else ""

    def last_certificate(self) -> Certificate | None:
        """The certificate of the last saved round, if there is one. This reads that round's whole state."""
        last = None if self.journal is None else self.journal.last()
        return None if last is None else last.certificate

    async def commit(
        self,
        node: Node,
        rounds: int,
        state: State,
        metrics: Mapping[str, float],
        certificate: Certificate | None = None,
        *,
        final: bool = False,
    ) -> None:
        """Save the state after `rounds` rounds, before any other node hears of it. `final`: this was the last round."""
        if self.journal is None:
            return
        try:
            await self.journal.commit(Commit(rounds, state, certificate, metrics, final))
        except JournalError as error:
            node.emit(NotDurable(f"round {rounds}", str(error), disk=error.disk))
        else:
            node.emit(RoundCommitted(rounds, certificate))

    async def restore(self, node: Node, rounds: int, state: State, certificate: Certificate) -> None:
        """Save a round again that a peer had committed before its restart, since a power failure may take its file."""
        if self.journal is None:
            return
        try:
            await self.journal.commit(Commit(rounds, state, certificate), is_restored=True)
        except JournalError as error:
            node.emit(NotDurable(f"round {rounds}", str(error), disk=error.disk))

    async def conclude(self, node: Node, rounds: int, result: State, end: Callable[[], None]) -> None:
        """Save the result of a course, and then call `end`.

        This continues if the caller is cancelled because the link to the server is lost: the server may have stopped,
        and nobody else could send the result again.
        """
        if self.journal is None:
            end()
            return
        if self._concluding is None:
            self._concluding = asyncio.create_task(self._conclude(node, rounds, result, end))
        await asyncio.shield(self._concluding)

    async def _conclude(self, node: Node, rounds: int, result: State, end: Callable[[], None]) -> None:
        await self.commit(node, rounds, result, {}, final=True)
        end()

    async def keep(self, node: Node, name: str, state: State) -> bool:
        """Save another named state that must survive a restart. Returns whether it is saved."""
        if self.journal is None:
            return False
        try:
            await self.journal.keep(name, state)
        except JournalError as error:
            node.emit(NotDurable(f"the saved {name!r}", str(error), disk=error.disk))
            return False
        return True
