"""Tells the leader of a member's status, whenever the status or the leader has changed."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from p2pfl.errors import LinkError, RemoteError
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.lineage import Stamp, is_replaced
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.peer_protocol.calls.step_messages import CallStatus, ReportStatus
from p2pfl.peer_protocol.calls.steps import StepLeader
from p2pfl.sums.masked.pledges import Pledges

__all__ = ["StatusReporter"]

_RETRY_SECONDS = 0.5  # after a report that has failed; without a pause, it would be repeated in a busy loop


class StatusReporter:
    """Remembers the last report, and whether a leader has heard one. `GroupCaller.report` drives it."""

    def __init__(
        self, commits: Commits, steps: StepLeader, timer: WorkTimer, pledges: Pledges, status: Callable[[], CallStatus]
    ) -> None:
        self._node = steps.members.own.node
        self._commits = commits
        self._steps = steps
        self._timer = timer
        self._pledges = pledges
        self._status = status
        self._reported: object = None  # the last status, with the leader and the link that it was sent to
        self._is_noted = False  # whether another node has led, answered a report, and known no later result

    @property
    def is_heard(self) -> bool:
        """Whether a leader has heard of this member, and knew no later result.

        A restarted founder takes itself for the leader, so its own word counts only once a member follows it.
        """
        return self._is_noted or (self._steps.is_followed and self._commits.is_current)

    async def send_news(self, call: GroupCall | None, fewest: int) -> None:
        """Send a report, unless the present leader has got the same one. `call`: the open one."""
        lead = self._commits.consensus.leadership
        leader = None if lead is None else self._peer_at(lead.seat)
        if lead is None or leader is None:
            self._reported = None
            return
        status = self._status()
        # A new term or a new link is news too: the leader drops reports of earlier terms, and may have restarted.
        news = (lead, leader.active, status, self._commits.state.stamp_name, self._timer.timings, fewest)
        if self._reported != news:
            self._reported = news  # before the wait, so that it does not undo a `repeat` during that
            await self._tell(leader, self._report_of(status, lead.term, call, fewest))

    def _peer_at(self, seat: int) -> Peer | None:
        """The linked member in this seat, or the stand-in for this node, which reports to itself while it leads."""
        return self._steps.members.own if seat == self._node.seat else self._node.at(seat)

    def _report_of(self, status: CallStatus, term: int, call: GroupCall | None, fewest: int) -> ReportStatus:
        report = ReportStatus(
            term,
            status,
            layout=np.empty(0, np.uint8),
            fewest=fewest,
            sessions=[],
            revealed=self._pledges.revealed_session,
            revealed_step=self._pledges.revealed_step,
            seconds=self._timer.seconds(is_calling=call is not None),
            timings=self._timer.timings,
            worked_seconds=self._timer.worked_seconds,
            pace=self._timer.summary,
            patience=self._steps.sent_patience,
            stamp=self._commits.state.stamp_name,
        )
        if call is None:
            return report
        if call.id.key not in self._commits.state.results:  # otherwise the leader reads the layout from that result
            report = replace(report, layout=call.layout.encoded)
        if call.promise is not None:
            report = replace(report, promised=call.promise.seats)
        return replace(report, sessions=call.sessions, terms=call.terms, finish=call.finish)

    async def _tell(self, leader: Peer, report: ReportStatus) -> None:
        """Deliver a report, and learn from the answer whether this member `is_heard`."""
        try:
            if leader is self._steps.members.own:
                noted = await self._steps.note(report, leader)
            else:
                noted = await leader.ask(report)
        except LinkError, RemoteError:
            await asyncio.sleep(_RETRY_SECONDS)
            self.repeat()
            return
        self._steps.hear_patience(noted.patience)
        if noted.stamp is not None and is_replaced(self._commits.state.lineage, Stamp(noted.version, noted.stamp)):
            return  # the program must not begin with a model of another past; the longer past replaces the other one
        # A leader with a later version has a result that this member must fetch before its program begins.
        if not self._is_noted and leader is not self._steps.members.own and noted.version <= report.status.version:
            self._is_noted = True
            self._node.notify_change()  # ends the wait in `GroupMember._hear_group`

    def repeat(self) -> None:
        """Have the status sent once more, although it has not changed."""
        self._reported = None
        self._node.notify_change()  # wakes `GroupCaller.report`
