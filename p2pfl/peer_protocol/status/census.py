"""Counts the peers that elect a leader, as one of them sees it: who leads, who is alive, how many may fail."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from p2pfl.consensus.quorums import majority
from p2pfl.host.monitoring.status import PeerSummary
from p2pfl.host.monitoring.words import listed, short

__all__ = ["PeerCensus"]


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

    def summary(self) -> PeerSummary:
        """The numbers for a status."""
        alive = len(self.alive)
        return PeerSummary(
            leader=self.leader, alive=alive, may_fail=self.may_fail, quorum=self.quorum, fewest=self.fewest
        )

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


def _are(subjects: Collection[object]) -> str:
    return "is" if len(subjects) == 1 else "are"
