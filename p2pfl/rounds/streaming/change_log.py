"""The compressed changes of the last rounds that one node has, and short summaries of them. No clock, no I/O."""

import hashlib
from collections.abc import Set
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from p2pfl.learn.params import as_buffer
from p2pfl.rounds.algorithm import RoleState, as_tensor
from p2pfl.rounds.gossip.authorship import Claim

__all__ = ["ChangeId", "ChangeLog", "FragmentChange", "LogSummary"]


class ChangeId(NamedTuple):
    """Each seat makes at most one change in a round. Rounds count from 0."""

    round: int
    seat: int


@lru_cache(1 << 16)
def _mark(name: ChangeId) -> int:
    """A number between 2^20 and 2^21 that looks random."""
    return 1 << 20 | int.from_bytes(hashlib.blake2b(b"%d/%d" % name, digest_size=3).digest()) >> 4


@lru_cache(maxsize=32)  # a node compares the same logs again after each event
def _sum_of_marks(names: frozenset[ChangeId], round: int) -> int:
    return sum(_mark(each) for each in names if each.round < round)


class FragmentChange(NamedTuple):
    """One node's compressed change of one fragment."""

    work: int  # the examples that it was learned from
    packed: Tensor  # see Fragments.encode
    signature: str = ""  # by its author, who adds it when the change is first sent

    def claim(self, round: int) -> Claim:
        """The statement that the author signs."""
        return "change", round, self.work, hashlib.sha256(as_buffer(self.packed)).digest()


class LogSummary(NamedTuple):
    """The changes that a node has from the round `first` on, and the sum of the marks of all its earlier ones."""

    first: int
    forgotten: int
    kept: Set[ChangeId]

    def mark(self, round: int) -> int:
        """The sum of the marks before a round, which is at least `first`. It grows with each change."""
        if round == self.first:
            return self.forgotten
        return self.forgotten + _sum_of_marks(frozenset(self.kept), round)

    def outweighs(self, other: LogSummary) -> bool:
        """Whether this log has seen more than the other, in the rounds that one of them has forgotten."""
        round = max(self.first, other.first)
        return self.mark(round) > other.mark(round)


@dataclass(slots=True)
class ChangeLog:
    """Keeps changes for neighbours that lack them, and to correct a round's mean when a late one arrives."""

    first: int = 0
    forgotten: int = 0
    changes: dict[ChangeId, FragmentChange] = field(default_factory=dict)

    @property
    def summary(self) -> LogSummary:
        """A view, which is valid until the log changes."""
        return LogSummary(self.first, self.forgotten, self.changes.keys())

    def add(self, name: ChangeId, change: FragmentChange) -> None:
        """Keep a change, unless it is known or too old."""
        if name.round >= self.first:
            self.changes.setdefault(name, change)

    def forget(self, round: int, mark: int) -> None:
        """Drop the changes before a round. `mark`: that of those which the model contains."""
        self.first, self.forgotten = round, mark
        self.changes = {name: change for name, change in self.changes.items() if name.round >= round}

    def state(self, applied: Set[ChangeId]) -> RoleState:
        """The log in a few tensors, with a flag for the changes that the model contains."""
        rows = [(*name, work, name in applied, len(packed)) for name, (work, packed, _) in self.changes.items()]
        packed = torch.cat([torch.empty(0, dtype=torch.uint8), *(each.packed for each in self.changes.values())])
        index = torch.tensor(rows, dtype=torch.int64).view(-1)
        text = "".join(f"{each.signature}\n" for each in self.changes.values()).encode()
        signatures = torch.from_numpy(np.frombuffer(text, np.uint8).copy())
        head: RoleState = {"first": self.first, "forgotten": self.forgotten}
        return {**head, "index": index, "changes": packed, "signatures": signatures}

    def resume(self, state: RoleState) -> frozenset[ChangeId]:
        """Restore the log. Returns the changes that the model contains."""
        self.first, self.forgotten, self.changes = int(state["first"]), int(state["forgotten"]), {}
        left, applied = as_tensor(state["changes"]), set()
        text = as_tensor(state.get("signatures", torch.empty(0, dtype=torch.uint8))).numpy().tobytes()
        signatures = iter(text.decode().split("\n"))
        for round, seat, work, contained, size in as_tensor(state["index"]).view(-1, 5).tolist():
            self.changes[ChangeId(round, seat)] = FragmentChange(work, left[:size], next(signatures, ""))
            left = left[size:]
            if contained:
                applied.add(ChangeId(round, seat))
        return frozenset(applied)
