"""The known hosts of a course in which a sum has only some of the peers, and how a member tells them to the leader."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from p2pfl.node.node import Node
from p2pfl.node.spread.grid import Runs, check_runs, numbers_in, runs_of
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.thresholds import Resilience

__all__ = ["CohortHosts", "HostSeats"]


@dataclass(frozen=True, slots=True)
class CohortHosts(KnownHosts):
    """Any listed host hides a value, but only the cohort's shares count for the threshold.

    So a host can stand in for one that is lost, and a leader that picks other hosts gets no second sum with a value.
    """

    cohort: KnownHosts = field(kw_only=True)

    def threshold(self, members: Collection[str], resilience: Resilience) -> int:
        return self.cohort.threshold(members, resilience) or len(members)

    def is_minority(self, members: Collection[str], resilience: Resilience) -> bool:
        return not self.cohort.accepts(members) or self.cohort.is_minority(members, resilience)


@dataclass(frozen=True, slots=True)
class HostSeats:
    """The hosts whose shares a member counts. From them, the leader knows the member's threshold for any list."""

    seats: Runs
    count: int
    is_cohort: bool

    def __post_init__(self) -> None:
        check_runs(self.seats)

    @classmethod
    def of(cls, hosts: KnownHosts, node: Node) -> HostSeats:
        """A member's view, for sending."""
        counted = hosts.cohort if isinstance(hosts, CohortHosts) else hosts
        seats = (seat for seat in map(node.members.seat_of, counted.ids) if seat is not None)
        return cls(runs_of(seats), counted.count, is_cohort=counted is not hosts)

    def threshold(self, members: Mapping[str, int], resilience: Resilience) -> int:
        """See KnownHosts. `members`: their seats, by id."""
        seats = set(numbers_in(self.seats))
        hosts = KnownHosts(frozenset(each for each, seat in members.items() if seat in seats), self.count)
        if self.is_cohort:
            hosts = CohortHosts(hosts.ids, hosts.count, cohort=hosts)
        return hosts.threshold(members, resilience)
