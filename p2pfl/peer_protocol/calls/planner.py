"""Applies the rule on absences to the sums of a group; sums/stance.py has that rule.

The rule begins with a run's first list. Until that is stored, the listed hosts stand in for the founders, since one
that missed the first sum would be a newcomer for the rest of the run.
"""

from collections.abc import Callable, Collection

from p2pfl.consensus.host_census import HostCensus
from p2pfl.errors import TooFewMembers
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.step_messages import Shortage
from p2pfl.sums.absences.exchange import ConsentExchange
from p2pfl.sums.absences.notices import SiteWait
from p2pfl.sums.stance import ListObjection, MemberPlan, SiteStance, planned
from p2pfl.sums.trees.digits import MOST_MEMBERS

__all__ = ["SumPlanner"]


class SumPlanner:
    """Tells a leader which members can make a sum, and for whom it has to wait. Without masks, any members can."""

    def __init__(
        self,
        commits: Commits,
        census: HostCensus,
        departures: Departures,
        exchange: ConsentExchange | None,
        folder: str,
    ) -> None:
        """`folder`: see `RunPlace.shown_folder`."""
        self.census = census
        self.shown_folder = folder
        self.exchange = exchange
        self.is_gathering = True
        """Whether the first sum still waits for all listed hosts. Call `notify_change` after a change."""
        self.stays_out: Callable[[str], bool] = lambda site: False
        """Whether a member's policy asks for a larger sum than the group can make, so that a wait would be in vain."""
        self._commits = commits
        self._departures = departures

    @property
    def _stances(self) -> dict[str, SiteStance]:
        return {} if self.exchange is None else self.exchange.stances

    @property
    def _is_first(self) -> bool:
        """Whether no known site has stored a list. That holds in a run of an earlier release too."""
        if self.exchange is None or self.exchange.rule.stance.founders:
            return False
        return not any(stance.founders for stance in self._stances.values())

    @property
    def needs_exact_list(self) -> bool:
        """Whether a site with all-sites has yet to get its first sum, which must have exactly the listed hosts."""
        return self._is_first and any(stance.is_strict for stance in self._stances.values())

    def is_excused(self, site: str) -> bool:
        """Whether this member knows of a consent to going on without a site."""
        return self.exchange is not None and self.exchange.rule.excuses(site)

    def is_needed(self, site: str) -> bool:
        """Whether this member adds to no sum without a site."""
        return self.exchange is not None and site in self.exchange.rule.stance.founders and not self.is_excused(site)

    def is_left_out(self, site: str) -> bool:
        """Whether this member's operator has said that the run goes on without a site."""
        return self.exchange is not None and site in self.exchange.rule.stance.left_out

    def plan(self, present: Collection[str]) -> MemberPlan:
        """The next sum, if these members could add to it."""
        if self.exchange is None:
            return MemberPlan(frozenset(present))
        if not self._is_first:
            return self.exchange.plan(present)
        stances = self._stances
        consented = self.exchange.rule.consents.signatures.keys()
        # In a run of an earlier release, a missing host has been in sums already, so no patience ends the wait.
        expects_all = self.is_gathering or self._commits.state.sums > 0
        expected = self._expected() if expects_all and len(present) < MOST_MEMBERS else set()
        listed = self.census.ids

        def objection_of(site: str, members: frozenset[str]) -> ListObjection | None:
            stance = stances.get(site, SiteStance())
            if stance.is_strict:
                objection = ListObjection(missing=listed - members, newcomers=members - listed)
            else:
                objection = ListObjection(missing=frozenset(expected - members - stance.excused(site, consented)))
            return None if objection == ListObjection() else objection

        return planned(present, objection_of)

    def accepted(self, present: Collection[str]) -> frozenset[str]:
        """See `MemberPlan.members`."""
        return self.plan(present).members

    def _expected(self) -> set[str]:
        return {site for site in self._departures.listed_members(self.census.ids) if not self.stays_out(site)}

    async def fix_founders(self, members: Collection[str]) -> None:
        """Store the list of the run's first attempt, so that no loss in it makes a newcomer. Raises JournalError."""
        # Once the run has sums, this leader may be a newcomer itself, to which the founders have yet to report.
        if self.exchange is not None and self._is_first and not self._commits.state.sums:
            await self.exchange.rule.note_list(members)

    def lacks(self, present: Collection[str], absent: Collection[str]) -> bool:
        """Whether these members can make no sum as long as those stay away."""
        plan = self.plan(present)
        if plan.members:
            return False
        return any(_depends_on(objection, frozenset(absent)) for objection in plan.objections.values())

    def shortage(self, present: Collection[str], absent: Collection[str]) -> Shortage | None:
        """The reason why a wait may never end, if any. `absent`: the members that have said that they do not add."""
        if absent and self.lacks(present, absent):
            return "consent"
        # Before the first sum, a site that returns with another id is as good as before.
        if self.exchange is None or self._is_first:
            return None
        lost = [site for site in self._commits.consensus.seats if site not in present and self._cannot_return(site)]
        return "folder" if lost and self.lacks(present, lost) else None

    def _cannot_return(self, site: str) -> bool:
        assert self.exchange is not None, "only a masked run waits for a certain site"
        if site == self.census.node.id or self.census.node.peer(site).connected:
            return False
        # A node of the user's own may keep its id without a folder, and shows only by its return that it has not.
        # Those that have folders can then leave out the former id.
        return self.exchange.is_transient(site) or (not self.shown_folder and self._departures.is_replaced(site))

    def wait_of(self, present: Collection[str]) -> SiteWait | None:
        """The sites that these members lack, for their errors."""
        return None if self.exchange is None else SiteWait.of(self.plan(present), "", self.exchange.name_of)

    @property
    def awaited(self) -> str:
        """Words for the sites whose absence holds up the run; empty if there are none."""
        awaited = None if self.exchange is None else self.exchange.awaited
        return "" if awaited is None else awaited.words

    def explained(self, error: TooFewMembers, wait: SiteWait) -> TooFewMembers:
        """The error of a call, with the sites that it lacks, and this member's own command."""
        return TooFewMembers(f"{error}. The sum lacks {wait.safe().words(self.shown_folder)}")

    def announce(self, present: Collection[str] | None, step: str) -> None:
        """Tell all members if these would have to wait. None: no sum is due."""
        if self.exchange is not None:
            # A member that its own policy keeps out must not be told that its consent would help.
            willing = None if present is None else [site for site in present if not self.stays_out(site)]
            self.exchange.announce(None if willing is None else self.plan(willing), step)


def _depends_on(objection: ListObjection, absent: frozenset[str]) -> bool:
    """A site needs all that are missing. Of those that would hide it, some may be enough."""
    return not objection.missing.isdisjoint(absent) or (bool(objection.lacking) and objection.lacking <= absent)
