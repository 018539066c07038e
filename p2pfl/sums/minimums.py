"""The gate through which a site enters every sum: its own minimum requirements, which no course can lower.

Updates and pooled calls pass it in every topology. It counts contributions, and not seats: a site with the weight 0
hides nobody, and a site with a tiny weight hides little.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pfl.errors import AggregationAborted, PolicyError, require
from p2pfl.sums.cover import NEARLY_ALL, most_share_beside
from p2pfl.sums.thresholds import FEWEST_MASKED

if TYPE_CHECKING:
    from p2pfl.sums.absence_rule import AbsenceRule
    from p2pfl.sums.known_hosts import KnownHosts
    from p2pfl.sums.secagg import SessionRoster
    from p2pfl.sums.sum_record import SumRecord
    from p2pfl.sums.thresholds import ThresholdPlan

__all__ = ["ALL_SITES", "NEARLY_ALL", "SiteMinimums"]

ALL_SITES = 'require = "all-sites"'


@dataclass(frozen=True, slots=True)
class SiteMinimums:
    """A site's minimum requirements for a sum, whatever the course says. Raises ConfigError.

    `admits` decides whether the node with an id may take part. A node that is not admitted could be the server itself.
    """

    min_cohort: int = FEWEST_MASKED
    min_threshold: float = 0.5
    """The share of the holders of a client's secrets that must not be enough to unmask it."""
    sessions_per_hour: int = 0
    """The largest number of sessions; 0 for no limit."""
    admits: Callable[[str], bool] = field(default=lambda peer: True)
    record: SumRecord | None = None
    """The sums of all runs with this client's data; None: only those of this process count."""
    counts_server: bool = True
    """Whether a server that trains counts for `min_cohort`, although its update hides nothing from itself."""
    server: str = ""
    """The id of the server, which may be on the list too."""
    min_rows: int = 0
    """The fewest rows behind a value that a method on tables publishes; 0: only the course's own limit."""
    needs_masks: bool = False
    """Whether the site's policy or its course promises that no node sees the site's own share of a sum."""
    forbids_single_rows: bool = False
    """Whether no total may have fewer than `min_rows` rows behind it, even for the node that adds."""
    all_read: bool = False
    """Whether every member gets the sum, as with an elected leader. Any of them then stands for the server."""
    forbids_unequal_sums: bool = False
    """Whether the site stays out of a sum in which it would have nearly all the weight; see `admit_share`."""
    forbids_dominance: bool = field(default=False, kw_only=True)
    """Whether the site of a course stops at `MOST_SHARE` of a sum's weight, as a script does."""
    check_share: Callable[[float], None] = field(default=lambda share: None)
    """Stops the site, and raises PolicyError, if the least share of the weight that it may have is too large."""
    hosts: KnownHosts | None = None
    """The hosts that count in this sum among peers; None under a fixed server."""
    forbids_fallback: bool = False
    """Whether the site stays out of a sum among peers in which it would have to trust the leader."""
    needs_all_sites: bool = False
    """Whether the site's first sum must have exactly its known hosts."""
    absences: AbsenceRule | None = None
    """Keeps the sums of a run from showing a missing site. None where nobody is exposed, or each sum stands alone."""
    terms: str = ""
    """What decides the site's answers besides the question, such as the hash of its course. The masks of an exact sum
    cancel out only among sites with the same terms."""
    claims: bytes = b""
    """What the server has told this site. No other member of the sum may have been told otherwise; see claims.py."""

    def __post_init__(self) -> None:
        require(
            self.min_cohort >= FEWEST_MASKED,
            f"min_cohort is {self.min_cohort}; it must be at least {FEWEST_MASKED}, or a sum hides nothing",
        )
        require(0 <= self.min_threshold < 1, f"min_threshold is {self.min_threshold}; it must lie in [0, 1)")
        require(self.sessions_per_hour >= 0, f"sessions_per_hour is {self.sessions_per_hour}; it must not be negative")

    def accepts(self, plan: ThresholdPlan, *, server_holds: bool = False) -> bool:
        """Whether enough clients must collude to unmask one. `server_holds`: the server has one share itself."""
        return plan.threshold - server_holds > self.min_threshold * (plan.degree + 1 - server_holds)

    def fewest(self, *, has_reader: bool) -> int:
        """The members of the smallest sum that this site accepts. `has_reader`: whether one of them gets the sum."""
        if has_reader and not self.counts_server:
            return self.min_cohort + 1
        return self.min_cohort

    def _has_reader(self, peers: Collection[str]) -> bool:
        """Whether one of these members, other than this site, gets their sum."""
        return self.all_read or self.server in peers

    def admit(self, peers: Collection[str], *, masked: bool = True, rows: int | None = None) -> None:
        """Raise AggregationAborted unless this site may add to a sum over these peers.

        `rows`: the rows or persons behind its share; None if they are checked when it trains, or noise protects them.
        """
        if rows is not None:
            self.admit_rows(rows)
        if not masked:
            if self.needs_masks:
                raise AggregationAborted(f"this site adds only to a masked sum of at least {self.min_cohort} sites")
            return
        if strangers := tuple(peer for peer in peers if not self.admits(peer)):
            raise AggregationAborted("is on the list of sites, but is not admitted here", culprits=strangers)
        self.admit_contributors(peers)
        is_first = self.absences is None or not self.absences.stance.founders
        if self.needs_all_sites and is_first and (self.hosts is None or not self.hosts.are_exactly(peers)):
            raise AggregationAborted(f"the sum lacks a listed host or has another node, which {ALL_SITES} forbids")
        if self.absences is not None:
            self.absences.check(peers)

    def admit_part(self, peers: Collection[str], listed: Collection[str]) -> None:
        """Raise AggregationAborted unless a session of the `listed` members may go on with only these."""
        needs_all = self.needs_all_sites if self.absences is None else self.absences.needs_whole_list(listed)
        if len(peers) < len(listed) and needs_all:
            raise AggregationAborted("a site of the session is lost, and not all have consented to being left out")
        self.admit_contributors(peers)

    def admit_contributors(self, peers: Collection[str]) -> None:
        """The part of `admit` that counts. It holds for each part of a list whose total somebody learns."""
        fewest = self.fewest(has_reader=self._has_reader(peers))
        if len(peers) < fewest:
            raise AggregationAborted(f"only {len(peers)} sites contribute to the sum, but this site asks for {fewest}")
        if self.hosts is not None:
            self.hosts.check(peers, may_fall_back=not self.forbids_fallback)

    def admit_weight(self, weight: float) -> None:
        """Raise PolicyError if this site would be missing from a sum by its own choice, and has not consented."""
        if self.absences is not None and not weight and not self.absences.has_consented:
            raise PolicyError(
                "the weight is 0 or the privacy budget is spent, so the sum would lack this site, and comparing it "
                "with another would show this site's data; to accept that, set may_be_left_out",
                ("may_be_left_out",),
            )

    def admit_share(self, weight: float, cover: float | None) -> None:
        """Raise PolicyError if the others weigh too little to hide this site. `cover`: see sums/cover.py.

        Raises AggregationAborted if the policy needs a cover, and none has come.
        """
        if not (self.forbids_unequal_sums and weight):
            return
        if cover is None:
            raise AggregationAborted("the node that adds has not sent the weight that hides this site")
        share = most_share_beside(cover, weight)
        if share >= NEARLY_ALL:
            raise PolicyError(
                f"weight is up to {share:.0%} of the total without the heaviest other site, which could nearly read "
                "this site's value; pass a weight nearer to the others', or accept it with --accept unequal_sums",
                ("unequal_sums",),
            )

    def admit_rows(self, rows: int) -> None:
        """The part of `admit` that a site can check before it knows the other members."""
        if rows < self.min_rows and (self.needs_masks or self.forbids_single_rows):
            raise AggregationAborted("this site adds to a sum only with the rows that its min_rows asks for")

    def check(self, roster: SessionRoster) -> None:
        """`admit` for a session of secure aggregation, which has a threshold too."""
        self.admit(roster.peers)
        plan = roster.plan
        least = 0 if self.hosts is None else self.hosts.threshold(roster.peers, roster.session.terms.resilience)
        if plan.threshold < least:
            raise AggregationAborted(f"{plan.threshold} shares could unmask this site, and this list needs {least}")
        if not self.accepts(plan, server_holds=self._has_reader(roster.peers)):
            raise AggregationAborted(
                f"{plan.threshold} of {plan.degree + 1} sites could unmask this site, but its min_threshold asks "
                f"for more than {self.min_threshold:g} of them"
            )
