"""Finds out for the leader when too few members are left for the open calls, and how long it waits for more."""

from collections.abc import Iterable

from p2pfl.node.peer import Peer
from p2pfl.node.waits.pace import Pace
from p2pfl.peer_protocol.calls.choice import can_sum
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.grace import Grace
from p2pfl.peer_protocol.calls.planner import SumPlanner
from p2pfl.peer_protocol.calls.step_members import StepMembers, StepSurvey
from p2pfl.peer_protocol.calls.step_messages import ABSENCES, Phase, Shortage

__all__ = ["BUSY", "ShortageWatch"]

BUSY = ("works", "downloads")  # the activities of linked members that are on their way to a call


class ShortageWatch:
    """Judges each pass of the leader, and keeps the graces that run from one pass to the next."""

    def __init__(
        self, commits: Commits, departures: Departures, members: StepMembers, planner: SumPlanner, pace: Pace
    ) -> None:
        self._commits = commits
        self._departures = departures
        self._members = members
        self._planner = planner
        self._pace = pace
        self.restart()

    def restart(self) -> None:
        """Forget the graces of an earlier term."""
        self._grace = Grace()  # runs while the open calls have a shortage
        self._outlier_grace = Grace()  # runs while a mean lacks members, of whom some have withdrawn

    @property
    def grace_end(self) -> float:
        """The time at which the next grace ends."""
        return min(self._grace.end, self._outlier_grace.end)

    def is_grace_over(self, survey: StepSurvey, shortage: Shortage | None) -> bool:
        """Whether this shortage has lasted for too long. This updates its grace."""
        # An absence ends the scripts with an error, so a member that called only afterwards would wait for dead ones.
        is_early = shortage in ABSENCES and any(activity in BUSY for activity in survey.awaited.values())
        return self._grace.is_over(shortage is not None and not is_early, self._mending_seconds)

    @property
    def _mending_seconds(self) -> float:
        """The patience with a shortage. In a job nobody can mend one, so a longer wait would be in vain."""
        return self._pace.patience if self._departures.can_be_mended else 0.0

    def find(self, survey: StepSurvey, idle: tuple[Phase, ...] = ("watching",)) -> Shortage | None:
        """The reason why too few members can still make the open calls, if so.

        `idle`: the phases in which a member does not count.
        """
        if not survey.summing:  # a start takes the tree of a single member
            return None
        if any(each.status.is_endless for each in survey.calls.values()):  # it waits for all that can return
            return self._planner.shortage({peer.id for peer in self._members.linked()}, ())
        absent = {peer.id for peer in survey.beyond} | self._members.leaving()
        unable = (peer for peer, each in survey.calls.items() if each.status.phase in idle and not each.status.is_quiet)
        watching = {peer.id for peer in unable}
        # Only a member's own word makes a shortage. One that is dead or cut off may return, and is waited for.
        shortage = self._too_few(absent, watching) if absent or watching else None
        present = {peer.id for peer in self._members.linked()} - absent - watching
        return shortage or self._planner.shortage(present, absent | watching)

    def _too_few(self, absent: set[str], watching: set[str]) -> Shortage | None:
        """The reason why no sum without these members is large enough, if so."""
        if self._departures.leaves_too_few(absent):
            return "left"
        # Before the first step, any number of unlisted members may be about to join.
        if self._departures.expects_unlisted and not self._commits.state.step:
            return None
        fewest = self._members.fewest
        # None stands for a member whose policy is not known. It is taken to accept the smallest sum.
        able = [self._members.reports.get(each) for each in self._commits.consensus.seats.keys() - absent - watching]
        able += [None] * self._departures.to_come
        if len(able) < fewest:
            return "weights" if watching else "left"
        if fewest == 1:  # the size that a member asks for counts only with masks; see `CallChoice._willing`
            return None
        wishes = (fewest if report is None else max(fewest, report.fewest) for report in able)
        return None if can_sum(wishes) else "policies"

    def needed_outliers(self, survey: StepSurvey, shortage: Shortage | None, *, lacks_hosts: bool) -> list[Peer]:
        """The outliers without which no mean is possible, once their calls must end. This updates their grace.

        An outlier that has withdrawn waits for the others' mean, while the others wait for a further value.
        """
        withdrawn = []
        # An awaited member may still make the mean possible, and a shortage ends the calls anyway.
        if not survey.awaited and shortage is None:
            final = {peer: each.status for peer, each in survey.calls.items() if not each.status.may_skip}
            withdrawn = [peer for peer, status in final.items() if status.phase == "withdrawn"]
        wishes = (max(self._members.fewest, each.fewest) for each in survey.calls.values() if each.status.is_adding)
        is_stuck = bool(withdrawn) and (lacks_hosts or not can_sum(wishes) or self.needs_any(withdrawn))
        is_grace_over = self._outlier_grace.is_over(is_stuck, self._mending_seconds)
        if not is_stuck:
            return []
        # If absent members could make up for the outliers, those first get time to return.
        if not is_grace_over and self.find(survey, ("watching", "withdrawn")) is None:
            return []
        return withdrawn

    def needs_any(self, members: Iterable[Peer]) -> bool:
        """Whether the rule on absences allows the others no sum without these members."""
        absent = {peer.id for peer in members}
        return self._planner.lacks({peer.id for peer in self._members.linked()} - absent, absent)
