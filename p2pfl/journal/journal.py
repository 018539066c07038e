"""The journal of a run: committed rounds and other state of a node, which survive any crash.

The names of its files show their purpose:

    round-000012.safetensors     the state after 12 rounds; the last two are kept, in case one is damaged
    round-000012-copy.safetensors    a second copy, if the node cannot go back to the round before
    kept-NAME.safetensors        the last state that was passed to `keep` under this name
    kept-NAME.twin.safetensors   takes turns with it, if the state changes in every round; see twins.py
    kept-held-0.safetensors      a state that a peer holds for its group; see held.py
    training-000012-SEED.safetensors    a training of the 13th round that is under way; see trainings.py
"""

import asyncio
import re
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from p2pfl.errors import JournalError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.disk import Disk, Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.held import HELD_FILE, HeldFiles, array_key
from p2pfl.journal.ledger import Ledger
from p2pfl.journal.state import State, dumped, parse
from p2pfl.journal.trainings import finished_trainings
from p2pfl.journal.twins import TwinFiles

__all__ = ["Commit", "Journal"]

_ROUND = re.compile(r"round-(\d{6,})\.safetensors")
_KEPT = re.compile(r"kept-(.+?)(\.twin)?\.safetensors")
_GENERATIONS = 2  # number of states to keep, in case the last one is damaged
_PROMISES = (JournalEntry.VOTE, JournalEntry.SECAGG, JournalEntry.SECAGG_EARLIER)  # of a voter and of a member of sums
_WITH_TWINS = (*_PROMISES, JournalEntry.UPDATE, JournalEntry.EDGE_MEAN)
_MODEL = "params"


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
        self._twins: dict[str, TwinFiles] = {name: self._twins_of(name) for name in _WITH_TWINS}
        self._models: deque[str] = deque(maxlen=_GENERATIONS)  # the held arrays that the files of rounds name
        self.held = HeldFiles(disk, self._skipped)
        self.held.pinned = self._models
        self.adapt: Callable[[State], State] = lambda state: state
        """Applied to each state that is read, if the model has gained rows since it was saved."""

    @property
    def place(self) -> str:
        """Its folder, for messages."""
        return str(self._disk.path if isinstance(self._disk, Folder) else self._disk)

    def _twins_of(self, name: str) -> TwinFiles:
        files = _kept_name(name), _kept_name(f"{name}.twin")
        return TwinFiles(self._disk, files, self._skipped, is_mirrored=name in _PROMISES)

    def last(self) -> Commit | None:
        """The last undamaged commit; None if there is none."""
        newest_first = sorted(self._generations(), reverse=True)
        for rounds, name in ((rounds, name(rounds)) for rounds in newest_first for name in (_round_name, _copy_name)):
            try:
                content = self._disk.read(name)
                if content is None:
                    continue
                state, about = parse(content)
                if (model := about.get("model")) is not None:
                    state[_MODEL] = self.held.array(model)
                    self._pin(model)
                certificate = None if about["certificate"] is None else Certificate.of(about["certificate"])
                return Commit(rounds, self.adapt(state), certificate, about["metrics"], about["final"])
            except JournalError as error:
                self._skipped(name, error)
        return None

    async def commit(self, commit: Commit, *, is_restored: bool = False) -> None:
        """Save the state after a round. Once this returns, it cannot be lost.

        Raises JournalError, and then the previous commit stays valid, unless only the ledger cannot be written.
        `is_restored`: if the ledger has this round already, it keeps that entry with its metrics.
        """
        async with self._turn:
            unrecorded = None
            if self._ledger is not None:  # first: after a crash in between, the round is repeated and recorded again
                entry = commit.rounds, commit.certificate, commit.metrics
                try:
                    await asyncio.to_thread(self._ledger.record, *entry, not is_restored)
                except JournalError as error:
                    unrecorded = error
            await self._write_round(commit)
            for rounds in sorted(self._generations(), reverse=True)[_GENERATIONS:]:
                await self._disk.delete(_round_name(rounds))
            await self._forget_trainings(commit.rounds)
            if unrecorded is not None:
                raise unrecorded

    async def _write_round(self, commit: Commit) -> None:
        about = {"certificate": commit.certificate, "metrics": dict(commit.metrics), "final": commit.final}
        if (model := self._held_model(commit)) is None:
            content = await dumped(commit.state, about)
            await self._disk.write(_round_name(commit.rounds), *content)
            if commit.final:
                await self._disk.write(_copy_name(commit.rounds), *content)
            return
        # This needs no sync. A peer has synced the round's state and, in its vote, the certificate. If a power failure
        # takes this file, the peer restores the round from those two.
        self._pin(model)
        rest = {name: value for name, value in commit.state.items() if name != _MODEL}
        content = await dumped(rest, {**about, "model": model})
        await self._disk.overwrite(_round_name(commit.rounds), *content, durable=False)

    def _held_model(self, commit: Commit) -> str | None:
        """The key of a round's model, if a held state has it. The result of a run depends on no other file."""
        if commit.final or commit.certificate is None or _MODEL not in commit.state:
            return None
        key = array_key(commit.state[_MODEL], commit.certificate.aggregate_hash)
        return key if self.held.has_synced(key) else None

    def _pin(self, model: str) -> None:
        if not self._models or model != self._models[-1]:
            self._models.append(model)

    async def keep(self, name: str, state: State, *, durable: bool = True) -> None:
        """Save a state under a name, and replace the previous one. Raises JournalError, and then that one stays.

        Without `durable`, a power failure may bring an earlier state back, though none before the last durable one.
        """
        async with self._turn:
            if name in self._twins:
                await self._twins[name].keep(state, durable=durable)
            else:
                await self._disk.write(_kept_name(name), *await dumped(state))

    def kept(self, name: str) -> State | None:
        """The last state saved under a name; None if there is none, or if it is damaged."""
        try:
            return self.intact(name)
        except JournalError as error:
            self._skipped(_kept_name(name), error)
            return None

    def intact(self, name: str) -> State | None:
        """The last state saved under a name; None if there is none. Raises JournalError if it is damaged."""
        if name in self._twins:
            state = self._twins[name].read()
        else:
            content = self._disk.read(_kept_name(name))
            state = None if content is None else parse(content)[0]
        return None if state is None else self.adapt(state)

    def names(self) -> list[str]:
        """The names of all states that were saved by `keep`."""
        files = (name for name in self._disk.names() if not HELD_FILE.fullmatch(name))
        return sorted({found[1] for name in files if (found := _KEPT.fullmatch(name))})

    async def drop(self, name: str) -> None:
        """Delete the state that was saved under a name."""
        async with self._turn:
            if name in self._twins:
                await self._twins[name].drop()
            else:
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

    def _skipped(self, file: str, error: JournalError) -> None:
        if (sentence := f"{file} is skipped: {error}") not in self.damage:
            self.damage.append(sentence)

    def __repr__(self) -> str:
        return f"<Journal of run {self.run[:8]} on {self._disk!r}>"


def _round_name(rounds: int) -> str:
    return f"round-{rounds:06d}.safetensors"


def _copy_name(rounds: int) -> str:
    return f"round-{rounds:06d}-copy.safetensors"


def _kept_name(name: str) -> str:
    return f"kept-{name}.safetensors"
