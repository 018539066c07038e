"""The vote by which listed hosts agree on one founder, as a state machine without I/O.

A host that reaches a majority of the list makes a bid, unless a host of better rank has made one. It is the founder
once a majority backs that bid. Each host backs one bid at a time, also over restarts, and only the bidder can free it:
by withdrawing, which it never does after it has won. Two majorities share a host, so there is one founder at most.

A bidder withdraws for a better one, so a split vote resolves itself. If it dies, its backers wait for its return,
because it may have founded a run.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Literal

__all__ = ["Bid", "FounderVote", "Rank", "VoterStance"]

Rank = tuple[int, int]
"""The host with the lowest rank is preferred as the founder. Ids break ties."""


@dataclass(frozen=True, slots=True)
class Bid:
    """One attempt of a host to become the founder. No two attempts are equal, even across restarts."""

    bidder: str
    process: str
    version: int


@dataclass(frozen=True, slots=True)
class VoterStance:
    """All that a host tells the others about the vote. It can safely be repeated, or arrive after a later one."""

    process: str  # a random word, new with each start
    version: int = 0  # grows with each change in one process
    rank: Rank | None = None  # None until the host has found itself in the list
    backs: Bid | None = None
    phase: Literal["voting", "founder", "retired"] = "voting"


class FounderVote:
    """One host's part in the vote. Its caller must store `promise` before it shows `stance` to another host."""

    def __init__(self, own_id: str, process: str, promise: Bid | None = None, *, is_unanimous: bool = False) -> None:
        """`promise`: the one that this host had stored before its restart.

        `is_unanimous`: whether a bid needs all hosts. Only the one with the best rank makes a bid then.
        """
        self._is_unanimous = is_unanimous
        self.id = own_id
        self.stance = VoterStance(process, backs=promise)
        self.heard: dict[str, VoterStance] = {}

    @property
    def promise(self) -> Bid | None:
        """The bid of another host that this one backs. A restart withdraws a host's own bid."""
        backs = self.stance.backs
        return None if backs is None or backs.bidder == self.id else backs

    def hear(self, peer: str, stance: VoterStance) -> None:
        """Note the stance of a peer, unless a later one is known."""
        known = self.heard.get(peer)
        if known is None or known.process != stance.process or known.version < stance.version:
            self.heard[peer] = stance

    def step(self, rank: Rank, reached: Collection[str], majority: int) -> None:
        """Act on what has been heard. `reached`: the other listed hosts with which this one could found a run now."""
        if self.stance.phase != "voting":
            return
        self._become(replace(self.stance, rank=rank))
        if (promise := self.promise) is not None and not self._is_withdrawn(promise):
            return
        others = {peer: self.heard[peer] for peer in reached if peer in self.heard}
        voters = {peer: stance for peer, stance in others.items() if stance.phase == "voting" and stance.rank}
        choice = self._choice(voters, majority)
        self._become(replace(self.stance, backs=choice))
        backers = 1 + sum(stance.backs == choice for stance in voters.values())
        if choice is not None and choice.bidder == self.id and backers >= majority:
            self._become(replace(self.stance, phase="founder"))

    def retire(self) -> None:
        """Leave the vote, because this host joins a run. That withdraws its bid."""
        if self.stance.phase == "voting":
            self._become(replace(self.stance, backs=self.promise, phase="retired"))

    def _is_withdrawn(self, bid: Bid) -> bool:
        return bid.bidder in self.heard and self.heard[bid.bidder].backs != bid

    def _choice(self, voters: dict[str, VoterStance], majority: int) -> Bid | None:
        """The best bid. This host has one too if it reaches a majority."""
        bids = {(each.rank, peer): each.backs for peer, each in voters.items() if _bids(peer, each)}
        own = self.stance
        is_best = all((own.rank, self.id) < (each.rank, peer) for peer, each in voters.items())
        if 1 + len(voters) >= majority and (is_best or not self._is_unanimous):
            bids[own.rank, self.id] = own.backs if _bids(self.id, own) else Bid(self.id, own.process, own.version)
        return bids[min(bids)] if bids else None

    def _become(self, stance: VoterStance) -> None:
        if stance != self.stance:
            self.stance = replace(stance, version=stance.version + 1)


def _bids(host: str, stance: VoterStance) -> bool:
    return stance.backs is not None and stance.backs.bidder == host
