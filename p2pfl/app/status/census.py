"""Counts the peers of a course among peers, as one of them sees it: who leads, who is alive, how many may fail."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from p2pfl.app.status.slow_peers import SlowPeers
from p2pfl.app.terminal.words import listed, short
from p2pfl.group.agreement.quorums import majority
from p2pfl.node.node import Node

__all__ = ["PeerCensus", "PeerWatch", "seat_name"]

_LEFT_OUT_ROUNDS = 3  # a peer that has just returned misses one or two
_VOUCHED_SECONDS = 30.0  # for which a sum shows that a member is alive, while its link is still being made


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerCensus:
    """The peers at one moment, by seat. Its words leave it to the caller to name a seat."""

    leader: int | None
    voters: frozenset[int]
    trainers: frozenset[int]
    alive: frozenset[int]
    """This peer, those to which it has a link, and strangers that were in a sum just now."""
    fewest: int
    """The fewest updates with which a round can end."""
    is_masked: bool
    slow: frozenset[int] = frozenset()
    left_out: frozenset[int] = frozenset()
    """Those that are alive, but in none of the latest sums."""
    last_sum: frozenset[int] = frozenset()
    """The members of the last committed round."""
    strangers: frozenset[int] = frozenset()
    """Those to which this process has never had a link."""

    @property
    def seats(self) -> frozenset[int]:
        """All peers, dead or alive."""
        return self.voters | self.alive

    @property
    def quorum(self) -> int:
        """The votes that commit a round."""
        return majority(len(self.voters))

    @property
    def may_fail(self) -> int:
        """The number of further peers that may fail at once, whichever they are. Negative if too many have."""
        spare_voters = len(self.voters & self.alive) - self.quorum
        spare_trainers = len(self.trainers & self.alive) - self.fewest
        if spare_trainers > 0:  # those that are left out cannot be counted on, but rounds go on without them
            spare_trainers = max(0, spare_trainers - len(self.left_out | (self.slow - self.last_sum)))
        return min(spare_voters, spare_trainers)

    def leader_words(self, name: Callable[[int], str]) -> str:
        """For example "north leads"."""
        return "no peer leads" if self.leader is None else f"{short(name(self.leader))} leads"

    def alive_words(self) -> str:
        """For example "3 of 4 peers are alive"."""
        alive = len(self.alive)
        if alive == len(self.seats) > 1:
            return f"all {alive:,} peers are alive" if alive > 2 else "both peers are alive"
        return f"{alive:,} of {len(self.seats):,} peers {_are(self.alive)} alive"

    def lagging_words(self, name: Callable[[int], str]) -> str:
        """For example "south is slow"; empty if all keep up."""
        kinds = {"slow": self.slow, "left out of the sums": self.left_out - self.slow}
        named = {state: [name(seat) for seat in sorted(seats)] for state, seats in kinds.items() if seats}
        return "; ".join(f"{listed(names)} {_are(names)} {state}" for state, names in named.items())

    def margin_words(self) -> str:
        """For example "1 more may fail"."""
        if self.may_fail < 0:
            return f"{-self.may_fail:,} more must be alive to go on"
        return f"{self.may_fail or 'no'} more may fail"

    def need_words(self) -> str:
        """The reason for `may_fail`."""
        votes = f"a round needs {self.quorum:,} of {len(self.voters):,} votes"
        if self.is_masked:
            return f"{votes}, and a sum needs {self.fewest:,} peers to hide their updates"
        return f"{votes} and {self.fewest:,} updates" if self.fewest > 1 else votes


class PeerWatch:
    """Adds to the count of a moment what only time shows: who is slow, and who is left out."""

    def __init__(self, count: Callable[[Node], PeerCensus]) -> None:
        self.slow = SlowPeers()
        self._count = count
        self._passed_over: Counter[int] = Counter()  # by seat: the latest rounds in a row
        self._vouched_until = -math.inf  # on the loop's clock

    def census(self, node: Node) -> PeerCensus:
        """The peers now."""
        census = self._count(node)
        if (vouched := census.strangers & census.last_sum) and _now() < self._vouched_until:
            census = replace(census, alive=census.alive | vouched)
        left_out = frozenset(seat for seat in census.alive if self._passed_over[seat] >= _LEFT_OUT_ROUNDS)
        return replace(census, slow=self.slow.seats & census.alive, left_out=left_out)

    def note_round(self, passed_over: Collection[int]) -> None:
        """A round has ended without these peers, although they are alive and it wanted them."""
        self._vouched_until = _now() + _VOUCHED_SECONDS
        self._passed_over = Counter({seat: self._passed_over[seat] + 1 for seat in passed_over})


def seat_name(node: Node, seat: int) -> str:
    """The name of the node in a seat, or of the last one that had it."""
    member = node.members.at(seat) or node.members.last_at(seat)
    return member.name if member is not None and member.name else f"seat {seat}"


def _now() -> float:
    return asyncio.get_running_loop().time()


def _are(subjects: Collection[object]) -> str:
    return "is" if len(subjects) == 1 else "are"
