"""The journal of a run: committed rounds and other state of a node, which survive any crash.

The names of its files show their purpose:

    round-000012.safetensors     the state after 12 rounds; the last two are kept, in case one is damaged
    round-000012-copy.safetensors    a second copy, if the node cannot go back to the round before
    kept-NAME.safetensors        the last state that was passed to `keep` under this name
    training-000012-SEED.safetensors    a training of the 13th round that is under way; see trainings.py
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pfl.errors import JournalError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.disk import Disk
from p2pfl.journal.ledger import Ledger
from p2pfl.journal.state import State, dumped, parse
from p2pfl.journal.trainings import finished_trainings

__all__ = ["Commit", "Journal"]

_ROUND = re.compile(r"round-(\d{6,})\.safetensors")
_KEPT = re.compile(r"kept-(.+)\.safetensors")
_GENERATIONS = 2  # number of states to keep, in case the last one is damaged


@dataclass(frozen=True, slots=True)
class Commit:
    """The state of a node after some rounds, for `Resumes.resume`, and the record of the last round."""

    rounds: int
    state: State
    certificate: Certificate | None = None  # None without a server
    metrics: Mapping[str, float] = field(default_factory=dict)
    final: bool = False  # these rounds cannot be repeated, so the previous state could not replace a damaged one


class Journal:
    """The durable state of one node in one run. `damage` has one sentence for each damaged file."""

    def __init__(self, disk: Disk, run: str, ledger: Ledger | None = None) -> None:
        """`run`: the name of the run, which is the same on all its nodes."""
        self.run = run
        self.damage: list[str] = [ledger.damage] if ledger is not None and ledger.damage else []
        self._disk = disk
        self._ledger = ledger
        self._turn = asyncio.Lock()  # writes happen one after the other, so that the last one stays

    def last(self) -> Commit | None:
        """The last undamaged commit; None if there is none."""
        newest_first = sorted(self._generations(), reverse=True)
        for rounds, name in ((rounds, name(rounds)) for rounds in newest_first for name in (_round_name, _copy_name)):
            try:
                content = self._disk.read(name)
                if content is None:
                    continue
                state, about = parse(content)
                certificate = None if about["certificate"] is None else Certificate.of(about["certificate"])
                return Commit(rounds, state, certificate, about["metrics"], about["final"])
            except JournalError as error:
                self._damaged(f"{name} is skipped: {error}")
        return None

    async def commit(self, commit: Commit) -> None:
        """Save the state after a round. Once this returns, it cannot be lost.

        Raises JournalError, and then the previous commit stays valid, unless only the ledger cannot be written.
        """
        about = {"certificate": commit.certificate, "metrics": dict(commit.metrics), "final": commit.final}
        async with self._turn:
            unrecorded = None
            if self._ledger is not None:  # first: after a crash in between, the round is repeated and recorded again
                try:
                    await asyncio.to_thread(self._ledger.record, commit.rounds, commit.certificate, commit.metrics)
                except JournalError as error:
                    unrecorded = error
            content = await dumped(commit.state, about)
            await self._disk.write(_round_name(commit.rounds), *content)
            if commit.final:
                await self._disk.write(_copy_name(commit.rounds), *content)
            for rounds in sorted(self._generations(), reverse=True)[_GENERATIONS:]:
                await self._disk.delete(_round_name(rounds))
            await self._forget_trainings(commit.rounds)
            if unrecorded is not None:
                raise unrecorded

    async def keep(self, name: str, state: State) -> None:
        """Save a state under a name, and replace the previous one.

        Raises JournalError, and then the previous one stays.
        """
        async with self._turn:
            await self._disk.write(_kept_name(name), *await dumped(state))

    def kept(self, name: str) -> State | None:
        """The last state saved under a name; None if there is none, or if it is damaged."""
        try:
            return self.intact(name)
        except JournalError as error:
            self._damaged(f"{_kept_name(name)} is skipped: {error}")
            return None

    def intact(self, name: str) -> State | None:
        """The last state saved under a name; None if there is none. Raises JournalError if it is damaged."""
        content = self._disk.read(_kept_name(name))
        return None if content is None else parse(content)[0]

    def names(self) -> list[str]:
        """The names of all saved states."""
        return sorted(found[1] for name in self._disk.names() if (found := _KEPT.fullmatch(name)))

    async def drop(self, name: str) -> None:
        """Delete the state that was saved under a name."""
        async with self._turn:
            await self._disk.delete(_kept_name(name))

    async def forget_trainings(self, rounds: int) -> None:
        """Delete the checkpoints of trainings in the first `rounds` rounds, because their results are saved."""
        async with self._turn:
            await self._forget_trainings(rounds)

    async def _forget_trainings(self, rounds: int) -> None:
        for name in finished_trainings(self._disk.names(), rounds):
            await self._disk.delete(name)

    def _generations(self) -> list[int]:
        return [int(found[1]) for name in self._disk.names() if (found := _ROUND.fullmatch(name))]

    def _damaged(self, sentence: str) -> None:
        if sentence not in self.damage:
            self.damage.append(sentence)

    def __repr__(self) -> str:
        return f"<Journal of run {self.run[:8]} on {self._disk!r}>"


def _round_name(rounds: int) -> str:
    return f"round-{rounds:06d}.safetensors"


def _copy_name(rounds: int) -> str:
    return f"round-{rounds:06d}-copy.safetensors"


def _kept_name(name: str) -> str:
    return f"kept-{name}.safetensors"
