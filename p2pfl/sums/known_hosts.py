"""The hosts that a member counts in a sum among peers, and the threshold that follows from them. There is no I/O here.

Any peer can start further nodes, and a leader chooses who is on a list. So a member counts only the hosts that its own
user has listed. *Unlisted* members add their values too, but their shares are taken to be the leader's.
docs/explanation/group-secrets.md has the argument.
"""

from collections.abc import Collection
from dataclasses import dataclass

from p2pfl.errors import AggregationAborted
from p2pfl.node.events import Trouble
from p2pfl.sums.thresholds import FEWEST_MASKED, MOST_COMPLETE, Resilience, complete_threshold

__all__ = ["LIST_THE_HOSTS", "UNREACHED_SECONDS", "HostsUnverified", "KnownHosts"]

UNREACHED_SECONDS = 600.0
"""A host that is out of reach for so long is taken to be lost. A restart is shorter, and is waited out."""
LIST_THE_HOSTS = "give every site the addresses of all present hosts in peers, or their ids in allow"


@dataclass(frozen=True, slots=True)
class HostsUnverified(Trouble):
    """This member adds to a sum whose other members could all be nodes of one host."""

    known: int
    members: int

    def __str__(self) -> str:
        return (
            f"WARNING: this site falls back to trusting the leader: it knows the hosts of only {self.known} of the "
            f"{self.members} sites of its sum, so a leader that cheats could read its values; {LIST_THE_HOSTS}"
        )


@dataclass(frozen=True, slots=True)
class KnownHosts:
    """One member's view for one session. Nothing in it may come from the leader."""

    ids: frozenset[str]
    """The listed hosts that it has identified, and itself."""
    count: int
    """The number of listed hosts, also of those that have never answered."""
    remaining: frozenset[str] | None = None
    """Set if fewer than three of them are left. The member then *falls back*: it accepts any sum with these."""

    def among(self, members: Collection[str]) -> int:
        """The number of known hosts among some members."""
        return len(self.ids.intersection(members))

    def are_exactly(self, members: Collection[str]) -> bool:
        """Whether these members are all listed hosts, and no other node."""
        return len(self.ids) == self.count and self.ids == set(members)

    def accepts(self, members: Collection[str]) -> bool:
        """Whether the member adds to a sum of these."""
        is_flooded = self.count <= MOST_COMPLETE < len(members)  # a leader's own nodes would make the graph sparse
        is_hidden = self.among(members) >= FEWEST_MASKED and not is_flooded
        return is_hidden or (self.remaining is not None and self.remaining.issubset(members))

    def check(self, members: Collection[str], *, may_fall_back: bool) -> None:
        """Raise AggregationAborted unless it does. `may_fall_back`: whether its policy lets it trust the leader."""
        if not self.accepts(members) or (self.needs_trust(members) and not may_fall_back):
            raise AggregationAborted(
                f"only {self.among(members)} of the {len(members)} sites of the sum are hosts that this one knows, "
                f"so a leader that cheats could read its values; {LIST_THE_HOSTS}"
            )

    def needs_trust(self, members: Collection[str]) -> bool:
        """Whether unlisted members could unmask this one. In a sparse graph, they may be all of its neighbours."""
        known = self.among(members)
        return known < FEWEST_MASKED or (known < len(members) and not self._is_covered(members))

    def threshold(self, members: Collection[str], resilience: Resilience) -> int:
        """The fewest shares that may recover a secret in a list of these members; 0 if the usual plan holds.

        >>> hosts, usual = KnownHosts(frozenset("abcdefgh"), 8), Resilience(0.05, 0.1, active=False)
        >>> [hosts.threshold("abcdefgh"[:size], usual) for size in range(3, 9)]
        [3, 4, 5, 5, 5, 6]
        """
        if not self._is_covered(members):
            return 0
        known = self.among(members)
        unlisted = len(members) - known
        return unlisted + min(known, max(complete_threshold(known, resilience), self._quorum(resilience)))

    def is_minority(self, members: Collection[str], resilience: Resilience) -> bool:
        """Whether the other hosts could have unmasked another sum of the same step without any of these members."""
        return self._is_covered(members) and self.among(members) < self._quorum(resilience)

    def blur_scope(self, members: Collection[str]) -> Collection[str]:
        """Stands for these members where each set gets its own blur; see protocols/ranges.py.

        It changes if any one member is lost. But a leader cannot average the blur out over sets of its own nodes.
        """
        known = self.ids.intersection(members)
        return members if self.needs_trust(members) else {*known, str((len(members) - len(known)) % 2)}

    def _is_covered(self, members: Collection[str]) -> bool:
        return self.among(members) >= FEWEST_MASKED and max(self.count, len(members)) <= MOST_COMPLETE

    def _quorum(self, resilience: Resilience) -> int:
        """Any two sets of so many hosts share an honest one, unless a course has asked to survive more dropouts."""
        return min((self.count + 1) // 2 + 1, complete_threshold(self.count, resilience))
