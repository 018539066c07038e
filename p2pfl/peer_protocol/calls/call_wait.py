"""The leader's wait for the members' calls. It finds out what each member does, and wait_rule.py decides.

In each pass, steps.py calls `awaited`. That is one *look*: it finds each member's activity, and from that its deadline.
If no deadline lies ahead, the members that still work are given up, and the step goes on without them. Otherwise the
leader sleeps in `change_by`, until there is news or the nearest deadline has come.

Giving up a member allows no sum without it. That is for planner.py to decide, and steps.py waits on until it does.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.node.waits.pace import LOOK_SECONDS, Pace
from p2pfl.node.waits.polling import is_resting
from p2pfl.node.waits.relinking import relink_due
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.downloads import StateDownloads
from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.planner import SumPlanner
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.peer_protocol.calls.step_messages import CallStatus, ReportStatus
from p2pfl.peer_protocol.calls.wait_rule import Activity, MemberActivity, deadlines

__all__ = ["CallWait"]

Reports = Mapping[Peer, ReportStatus]
_SLOW_SECONDS = 2.0  # beyond twice the others' time, before a member is called slow
_SILENT_MARGIN = 1.5  # over a member's longest time for a call, since a script may train on its event loop


class _Heard(NamedTuple):
    """A member's last report, and the time at which the work or the call in it began."""

    report: ReportStatus
    since: float


class CallWait:
    """Leaves out a member that holds up the others, until it shows a sign of progress."""

    def __init__(
        self, node: Node, commits: Commits, known: StepMembers, departures: Departures, pace: Pace, planner: SumPlanner
    ) -> None:
        self.downloads = StateDownloads(commits, known)
        self.coming: set[str] = set()
        """The ids of the members that call, or are on their way to a call and do not seem to hang, at the last look."""
        self._node = node
        self._planner = planner
        self._commits = commits
        self._members = known
        self._departures = departures
        self._pace = pace
        self._clock = asyncio.get_running_loop().time
        self._next_look = math.inf  # the next deadline, on the event loop's clock
        self._suspects: Sequence[Peer] = ()  # the workers that lose their links if they are frozen
        self._call = ""  # the key of the call that is waited for
        self._version = -1  # of the state on which the calls build
        self._heard: dict[str, _Heard] = {}  # by id
        self._last: dict[Peer, MemberActivity] = {}  # as of the last look
        self._first_calls: dict[Peer, float] = {}  # in this wait; a call that is cancelled and repeated keeps its time
        self._first_works: dict[Peer, float] = {}  # the same, so that a member gains no time by crashing
        self._left_out: dict[Peer, int] = {}  # with the version at which that happened

    def note(self, member: Peer, report: ReportStatus) -> None:
        """Record what a report that has just come says about the time and the progress of its member."""
        version = self._commits.state.version
        before = self._heard.get(member.id)
        # A report has a duration and no time, since the clocks of two hosts cannot be compared.
        self._heard[member.id] = _Heard(report, self._clock() - report.seconds)
        # Many reports carry the same timing, which must count only once.
        if report.timings and (before is None or before.report.timings != report.timings):
            self._pace.answered(member, version, report.worked_seconds)
        if report.status.version == version:
            self.downloads.forget(member)
        # A call or a newer state shows that a member which was given up does not hang.
        if report.status.ticket or report.status.version > self._left_out.get(member, version):
            self._left_out.pop(member, None)
        if report.status.phase == "ready":
            self._pace.judge(member, version, "in time", report.worked_seconds)

    def is_left_out(self, member: Peer) -> bool:
        """Whether this member has been given up."""
        return member in self._left_out

    def restart(self) -> None:
        """Begin another wait, in which the times of earlier calls and work do not count."""
        self._first_calls = {}
        self._first_works = {}

    def awaited(self, members: Sequence[Peer], reports: Reports, beyond: Collection[Peer]) -> dict[Peer, Activity]:
        """The members that the step waits for. If there are none, those that still work are given up.

        `members`: the linked ones. `reports`: those for the present state. `beyond`: those in a later stage.
        """
        self._forget_outdated(members)
        calls = {peer: each for peer, each in reports.items() if each.status.ticket and peer not in beyond}
        linked = {peer: self._linked(peer, reports.get(peer), is_beyond=peer in beyond) for peer in members}
        self._last = self._missing() | linked
        if self._are_after_mean(calls):
            self._excuse_leavers(beyond)
        needed = self._needed(calls)
        self._call = _next_call(calls)
        ends = deadlines(self._last, self._call, needed, self._pace.patience)
        usual_ends = deadlines(self._last, self._call, needed, patience=0) if self._pace.patience else ends
        # The operator's word overrides a patience, which may have no limit.
        ends = {peer: usual_ends[peer] if self._planner.is_left_out(peer.id) else end for peer, end in ends.items()}
        for peer in self._dismissed():
            ends[peer] = usual_ends[peer] = -math.inf
        now = self._clock()
        awaited = {peer: self._last[peer].activity for peer, end in ends.items() if end > now}
        self._next_look = min((ends[peer] for peer in awaited), default=math.inf)
        workers = [peer for peer, each in linked.items() if each.activity in ("works", "downloads")]
        hung = {peer for peer in workers if usual_ends[peer] <= now or self._seems_frozen(peer)}
        idle = {peer for peer, each in linked.items() if each.activity in ("is missing", "stays out")}
        idle -= {peer for peer, each in calls.items() if each.status.is_quiet}  # if it is needed, it calls again
        self.coming = {peer.id for peer in linked.keys() - hung - idle}
        self._next_look = min([self._next_look, *(usual_ends[peer] for peer in workers if peer not in hung)])
        # The answer is known now. The rest of the look acts on the members that hold up the others.
        self._suspects = ()
        if not awaited:
            self._give_up(workers)
        elif workers:
            self._watch(workers, needed)
        return awaited

    async def change_by(self, looked: int, last: float) -> None:
        """Wait until `awaited` may give another answer, but at most until `last`; see `Node.change`."""
        last = min(last, self._next_look)
        while True:
            for peer in self._suspects:
                self._pace.hang_up_if_frozen(peer)
            if any(peer.id in self.coming and self._seems_frozen(peer) for peer in self._suspects):
                return
            # Silence causes no change at the node, so suspects are polled. A simulated node whose links all rest needs
            # no polls, since the next message or fault wakes it.
            wake_at = last
            if self._suspects and not is_resting(self._node):
                wake_at = min(last, self._clock() + LOOK_SECONDS)
            # `StepLeader.note` usually ends this wait, and `Node.lost` does after a hang-up above.
            # `StepLeader._wait_for_news` lists the other writes.
            await change_by(self._node, looked, wake_at)
            if self._node.changes != looked or self._clock() >= last:
                return

    def _dismissed(self) -> set[Peer]:
        return {peer for peer in self._last if peer.id in self._node.dismissed}

    def _forget_outdated(self, members: Sequence[Peer]) -> None:
        """Begin a new wait if the state is new, and forget what a lost link has made void."""
        if self._version != self._commits.state.version:
            self._version = self._commits.state.version
            self._heard = {each: heard for each, heard in self._heard.items() if each in self._commits.consensus.seats}
            self.restart()
        # A member without a link may restart, and is then waited for again. Its time in `_first_works` stays, or one
        # that crashes in every training would hold up the others for ever.
        for peer in self._last.keys() - members:
            self._first_calls.pop(peer, None)
            self._left_out.pop(peer, None)
            self.downloads.forget(peer)

    def _are_after_mean(self, calls: Reports) -> bool:
        """Whether all open calls are pooled calls of a round whose mean is committed."""
        state = self._commits.state

        def is_after_mean(call: CallId | None) -> bool:
            if call is None or not (call.is_in_round and call.is_pooling):
                return False
            common = state.common(call.position.stage)
            return common is not None and common.rounds > call.position.round

        return bool(calls) and all(is_after_mean(report.status.call) for report in calls.values())

    def _excuse_leavers(self, beyond: Collection[Peer]) -> None:
        """Wait for no member that has left the loop, whatever the patience.

        A restart brings it to the next round, or past the loop. It never comes back to a call after this round's mean.
        """
        left = self._departures.left
        for peer, each in self._last.items():
            if each.activity == "is missing" and (peer in beyond or peer.id in left):
                self._last[peer] = MemberActivity("stays out", each.since)

    def _needed(self, calls: Reports) -> int:
        """The number of callers below which there can be no step, so that no worker counts as late."""
        if self._members.fewest == 1:  # the size that a member asks for counts only with masks
            return 1
        smallest_wish = min((report.fewest for report in calls.values()), default=0)
        return max(self._members.fewest, smallest_wish)

    # -- what the members do -----------------------------------------------------------------------------------------

    def _linked(self, member: Peer, report: ReportStatus | None, *, is_beyond: bool) -> MemberActivity:
        """The activity of a linked member, with its times. `report`: its report for the present state, if any."""
        self._pace.returned(member)  # if its link was lost, it has not needed the rest of its grace period
        if member in self._left_out or self._has_ended_for_good(member):
            activity: Activity = "stays out"
        elif report is None:
            activity = self._activity_behind(member)
        else:
            activity = self._activity(member, report.status, is_beyond=is_beyond)
        since = self._since(member, activity, report)
        if (heard := self._heard.get(member.id)) is None:
            return MemberActivity(activity, since)
        return MemberActivity(activity, since, heard.report.pace, heard.report.worked_seconds)

    def _has_ended_for_good(self, member: Peer) -> bool:
        """Whether a member's program has ended in a job. Nobody restarts it there, so a wait would be in vain."""
        report = self._members.reports.get(member.id)
        return not self._departures.can_be_mended and report is not None and report.status.phase == "leaving"

    def _activity(self, member: Peer, status: CallStatus, *, is_beyond: bool) -> Activity:
        """The activity of a member that has the present state."""
        if status.ticket:
            has_nothing_to_add = is_beyond or status.phase in ("watching", "withdrawn")
            return "stays out" if has_nothing_to_add else "calls"
        if is_beyond:
            # One that is in a later loop will not come back. One that has left its loop counts as if it had left the
            # group, so that patience holds for it.
            return "stays out" if status.position.is_in_loop else "is missing"
        if status.phase == "leaving":
            return "is missing"
        if status.phase == "catching up":
            # One that was in the last sum has only restarted, and has the time of a worker. Others get a short time.
            return "works" if self._commits.is_in_step(member.id) else "enters"
        return "works" if status.phase == "working" else "stays out"

    def _activity_behind(self, member: Peer) -> Activity:
        """The activity of a member that has not reported for the present state."""
        if (report := self._members.reports.get(member.id)) is None:  # its report is on the way
            return "works"
        status = report.status
        if status.phase == "leaving":
            return "is missing"
        if status.phase == "away":
            return "stays out"
        # Each member is one version behind just after a commit, and is waited for. One that is further behind does not
        # hold up the others, unless it was in the last sum, or would never catch up; see StateDownloads.
        keeps_up = status.phase != "catching up" and status.version + 1 >= self._version
        is_expected = keeps_up or self._commits.is_in_step(member.id) or self.downloads.is_outrun(member)
        if not is_expected:
            return "catches up"
        return "downloads" if self.downloads.is_downloading(member) else "works"

    def _since(self, member: Peer, activity: Activity, report: ReportStatus | None) -> float:
        """The time at which a member's activity began. Its first call and its first work in a wait are recorded."""
        heard = self._heard.get(member.id)
        if report is None or heard is None or activity not in ("calls", "works"):
            # The member has not timed this activity, so it counts from the first look that has seen it.
            last = self._last.get(member)
            if last is not None and last.activity == activity:
                return last.since
            return self._clock()
        if activity == "works":
            if self._pace.patience:  # the user wants a member that restarts to have its whole time again
                return heard.since
            return self._first_works.setdefault(member, heard.since)
        # The training of a joiner has yet to begin. If this counted as its call, the others' time would run from here.
        if report.status.is_joining:
            return heard.since
        return self._first_calls.setdefault(member, heard.since)

    def _missing(self) -> dict[Peer, MemberActivity]:
        """The activities of the members without a link. Only one that was in the last sum has a grace period.

        Another one that was being waited for has the time to link again. On a line that breaks often, a site that has
        missed one sum would otherwise miss all.
        """
        found = {}
        for peer_id, since in self._departures.missing(self._commits.is_in_step).items():
            peer = self._node.peer(peer_id)
            grace_end = -math.inf
            if self._commits.is_in_step(peer_id):
                grace_end = self._pace.awaited_until(peer)  # this charges the outage to the member's credit
            found[peer] = MemberActivity("is missing", since, grace_end=grace_end)
        for peer, last in self._last.items():
            if peer.connected or peer.lost_at is None or self._commits.is_in_step(peer.id):
                continue
            if last.activity in ("works", "downloads") or last.grace_end == relink_due(peer):
                found[peer] = MemberActivity("is missing", peer.lost_at, grace_end=relink_due(peer))
        return found

    # -- those that hold up the others -------------------------------------------------------------------------------

    def _watch(self, workers: Sequence[Peer], needed: int) -> None:
        """Name the workers that are slow, and choose those that `change_by` hangs up on if they are frozen."""
        callers = [each for each in self._last.values() if each.activity == "calls"]
        # If the callers are too few for a step, or most members still work, no worker holds up the others.
        if len(callers) < max(needed, len(workers)):
            return
        now = self._clock()
        slow_from = max(each.since + each.worked_seconds for each in callers) + _SLOW_SECONDS
        if now < slow_from:
            self._next_look = min(self._next_look, slow_from)
        else:
            for peer in workers:
                self._pace.judge(peer, self._version, "slow", now - self._last[peer].since)
        if len(callers) >= 2 * len(workers):  # with more of them silent, the fault may be here
            self._suspects = workers

    def _seems_frozen(self, member: Peer) -> bool:
        """Whether a suspect answers no pings, and has worked for longer than before. It loses its link only later."""
        if member not in self._suspects or not self._pace.is_silent(member):
            return False
        last = self._last[member]
        pace = last.pace.calls.get(self._call)
        return pace is not None and self._clock() - last.since > _SILENT_MARGIN * max((pace.longest, *pace.recent))

    def _give_up(self, workers: Sequence[Peer]) -> None:
        """Leave these workers out of later waits too, so that a member that hangs costs the others only one."""
        for peer in workers:
            self._left_out[peer] = self._version
            if not self._planner.is_needed(peer.id):
                self._pace.judge(peer, self._version, "not awaited", self._clock() - self._last[peer].since)


def _next_call(calls: Reports) -> str:
    """The name under which paces know the call that most members make."""
    made = (report.status.call for report in calls.values())
    keys = Counter(call.key for call in made if call is not None and not call.is_opening)
    return max(keys, key=keys.__getitem__, default="")
