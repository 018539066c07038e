"""The leader's side of the steps. It waits for the members' calls, and chooses those that make the next step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.group.agreement.progress import ProgressWatch
from p2pfl.group.calls.call_wait import CallWait
from p2pfl.group.calls.commits import Commits
from p2pfl.group.calls.step_maker import FEWEST_MASKED, GroupStep, StepFailed, StepMaker
from p2pfl.group.calls.step_messages import (
    CallStatus,
    GiveUpSums,
    RefuseTree,
    ReportStatus,
    StateVersion,
    TakeLatest,
)
from p2pfl.node.deadlines import change_by
from p2pfl.node.node import Node
from p2pfl.node.pace import Pace
from p2pfl.node.peer import Peer
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.sums.trees.layout import TreeLayout

__all__ = ["StepLeader"]


class StepLeader:
    """The role that makes the steps while its node leads."""

    def __init__(self, node: Node, commits: Commits, member: MaskingMember, *, is_masked: bool) -> None:
        self._pace = Pace()
        self.maker = StepMaker(node, commits, member, self._pace, is_masked=is_masked)
        self._calls = CallWait(node, self._pace, self.maker.fewest)
        self.holds_back: Callable[[], str] | None = None
        """Says what the next step has to wait for, besides the calls; empty if nothing."""
        self._node = node
        self._commits = commits
        self._consensus = commits.consensus
        self._is_masked = is_masked

    @property
    def is_followed(self) -> bool:
        """Whether this node leads, and another member has reported to it in this term, unless there is none."""
        lead = self._consensus.leadership
        if lead is None or not self._consensus.leads:
            return False
        others = self._consensus.seats.keys() - {self._node.id}
        return not others or any(peer in others and each.term == lead.term for peer, each in self.maker.reports.items())

    @ReportStatus.handler
    async def note(self, report: ReportStatus, peer: Peer) -> StateVersion:
        await self._consensus.asker(peer)
        self.maker.reports[peer.id] = report
        self._node.notify_change()
        return StateVersion(self._commits.state.version)

    async def lead(self) -> None:
        """Lead whenever this node is elected, until this is cancelled."""
        watch = ProgressWatch(self._node, self._consensus, self._pace, lambda: self._commits.state.step)
        with watch.running(self.maker.fewest, self._commits.slicer):
            while True:
                term = await self._consensus.elected(self._node)
                try:
                    await self._consensus.while_leading(self._node, self._lead_term(term))
                except JournalError as error:  # a leader must be able to save what it proposes
                    self._node.emit(StepFailed(self._commits.state.step + 1, str(error)))
                    self._consensus.resign()

    async def _lead_term(self, term: int) -> None:
        node = self._node
        self._calls.restart()
        if (pending := self._consensus.pending) is not None:
            await self._consensus.certify(node, replace(pending, term=term, signatures={}))
        while True:
            looked = node.changes
            await self._commits.catch_up(node)
            if not self._commits.is_current:
                raise JournalError("no linked node has the state of the last step")
            if self._consensus.has_changes:
                await self._commits.propose(node, self._commits.state)
            elif awaited := await self._go_on(term):
                with node.waiting(awaited):
                    await change_by(node, looked, self._calls.next_look)

    async def _go_on(self, term: int) -> str:
        """Do the next thing. If there is none, say what is waited for."""
        linked = (self.maker.own, *self._consensus.members())
        members = sorted((peer for peer in linked if peer.id in self._consensus.seats), key=self.maker.seat_of)
        self.maker.reports = {peer: report for peer, report in self.maker.reports.items() if report.term >= term}
        version = self._commits.state.version
        known = {peer: self.maker.reports[peer.id] for peer in members if peer.id in self.maker.reports}
        reports = {peer: each for peer, each in known.items() if (each.term, each.status.version) == (term, version)}
        working = self._calls.awaited(members, reports, version)
        have_all_reported = all(peer in reports or self._calls.is_left_out(peer) for peer in members)
        if have_all_reported and await self._settle_revealed(reports):
            return ""
        if working:
            return f"{', '.join(peer.name for peer in working)} to call the group"
        calls = {peer: report for peer, report in reports.items() if report.status.call}
        if not calls:
            return "a member to call the group"
        if self.holds_back is not None and (awaited := self.holds_back()):
            return awaited
        return await self._serve(calls)

    async def _settle_revealed(self, reports: Mapping[Peer, ReportStatus]) -> bool:
        """Finish or give up a sum whose masks had begun to come off. Returns whether there was one."""
        lost = self.maker.lost
        spent = {peer: sessions for peer, each in reports.items() if (sessions := [*lost.keys() & each.sessions])}
        if await self.maker.dismiss({peer: GiveUpSums(each, lost[each[0]]) for peer, each in spent.items()}):
            return True
        for session in sorted({report.revealed for report in reports.values()}):
            if calls := {peer: each.status.call for peer, each in reports.items() if session in each.sessions}:
                holders = [peer for peer, each in reports.items() if each.revealed == session]
                caller = next(iter(calls))
                if (layout := self._layout_of(caller, reports[caller])) is not None:
                    await self.maker.finish(GroupStep(reports[caller].status, layout, calls), session, holders)
                return True
        return False

    async def _serve(self, calls: Mapping[Peer, ReportStatus]) -> str:
        """Make a step of the most common call. A call of another kind waits for its own step, if the group has any."""
        results = self._commits.state.results
        counts = Counter((report.status.operation, report.status.layout) for report in calls.values())

        def support(report: ReportStatus) -> tuple[int, bool]:
            return counts[report.status.operation, report.status.layout], report.status.kind in results

        first = max(calls, key=lambda peer: support(calls[peer]))
        status = calls[first].status
        if (layout := self._layout_of(first, calls[first])) is None:
            return ""
        others = {peer: each.status for peer, each in calls.items() if each.status.kind != status.kind}
        encoded = layout.encoded
        unknown = (peer for peer in others if others[peer].kind not in results)
        if await self.maker.dismiss(
            {peer: RefuseTree(others[peer].call, status.operation, encoded) for peer in unknown}
        ):
            return ""
        wanted = status.operation, status.layout
        alike = {peer: each for peer, each in calls.items() if (each.status.operation, each.status.layout) == wanted}
        ready = {peer: each for peer, each in alike.items() if each.status.phase == "ready"}
        sound = {peer: each for peer, each in ready.items() if peer.id not in self.maker.retries.left_out}
        if chosen := self._willing(status, sound) or self._willing(status, ready):
            await self.maker.make(GroupStep(status, layout, {peer: ready[peer].status.call for peer in chosen}))
            return ""
        passing = (peer for peer in calls if calls[peer].status.phase == "passing")
        if await self.maker.dismiss({peer: TakeLatest(calls[peer].status.call) for peer in passing}):
            return ""
        fewest = max(each.fewest for each in alike.values())
        return f"more members: {len(alike)} call {status.operation}, and a masked sum needs {fewest}"

    def _layout_of(self, member: Peer, report: ReportStatus) -> TreeLayout | None:
        """The layout of a member's call. If that is invalid, the report is dropped."""
        known = self._commits.state.results.get(report.status.kind)
        with suppress(RemoteProtocolError):
            layout = TreeLayout.parse(report.layout if known is None else known.layout)
            if layout.digest == report.status.layout:
                return layout
        member.strike("the layout of its tree is not the one that it names")
        del self.maker.reports[member.id]
        return None

    def _willing(self, status: CallStatus, ready: Mapping[Peer, ReportStatus]) -> list[Peer]:
        """The members of the step, by seat: as many as accept a sum of that size. A start takes the lowest seat."""
        if status.operation == "start_from":
            return list(ready)[:1]
        if not self._is_masked:
            return list(ready)
        willing = sorted(ready, key=lambda peer: ready[peer].fewest)[:MOST_MEMBERS]
        while willing and max(ready[willing[-1]].fewest, FEWEST_MASKED) > len(willing):
            willing.pop()
        return sorted(willing, key=self.maker.seat_of)
