"""The leader's side of the steps. It waits for the members' calls, and has each answered; choice.py has the rules."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Literal

from p2pfl.consensus.progress import ProgressWatch
from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.group.calls.all_sites import AllSitesRule
from p2pfl.group.calls.call_wait import CallWait
from p2pfl.group.calls.choice import CallChoice, LoopEntry, can_sum, overtaken
from p2pfl.group.calls.commits import Commits
from p2pfl.group.calls.comparison import verdicts
from p2pfl.group.calls.departures import Departures, Grace
from p2pfl.group.calls.history import SHORTAGE_WORDS
from p2pfl.group.calls.identity import MAX_NAME
from p2pfl.group.calls.results import LostSum
from p2pfl.group.calls.step_maker import GroupStep, StepFailed, StepMaker
from p2pfl.group.calls.step_messages import (
    EndCall,
    JudgeCall,
    Phase,
    RefuseTree,
    ReportStatus,
    RunRound,
    Shortage,
    StateVersion,
)
from p2pfl.group.calls.wait_rule import Activity
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waiting import waiting_for_others
from p2pfl.node.waits.pace import Pace
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.text import joined

__all__ = ["StepLeader"]

Reports = Mapping[Peer, ReportStatus]
_NUDGE_SECONDS = 0.25  # between two stored results for the same state, since a program may never reach the others' call

_BUSY = ("works", "downloads")
_ANY_CALL = "a member to call the group"  # this holds up nobody, so it is not reported


class StepLeader:
    """The role that makes the steps while its node leads."""

    def __init__(
        self, node: Node, commits: Commits, departures: Departures, member: MaskingMember, rule: AllSitesRule
    ) -> None:
        self._pace = Pace()
        self.maker = StepMaker(node, commits, member, self._pace, is_masked=commits.is_masked)
        self._all_sites = rule
        self._calls = CallWait(node, commits, self.maker, departures, self._pace)
        commits.replica.before_download = self._calls.downloads.begin
        self.awaited_hosts: Callable[[], Sequence[str]] = tuple
        """Gives the addresses of the hosts that must join before the next step."""
        self.missing: list[str] = []
        """The ids of the members that are gone, and that this leader's open calls wait for."""
        self.is_leaving = False
        """Whether this member's program has ended. Call `notify_change` after a change."""
        self._node = node
        self._commits = commits
        self._consensus = commits.consensus
        self._departures = departures
        self._grace = Grace()
        self._outlier_grace = Grace()  # runs while a mean lacks members, of whom some have withdrawn
        self._nudged_at = -1  # the version of the state

    @property
    def is_followed(self) -> bool:
        """Whether this node leads, and another member has reported to it in this term, unless there is none."""
        lead = self._consensus.leadership
        if lead is None or not self._consensus.leads:
            return False
        others = self._consensus.seats.keys() - {self._node.id}
        if not others or (lead.term > 1 and not self._consensus.members()):  # the only voter has elected itself
            return True
        return any(peer in others and each.term == lead.term for peer, each in self.maker.reports.items())

    @property
    def patience(self) -> float:
        """The largest that this member has heard of. It outlasts the member that has set it."""
        return self._pace.patience

    @property
    def _mending_seconds(self) -> float:
        return self.patience if self._departures.can_be_mended else 0.0

    @property
    def sent_patience(self) -> float | None:
        """See ReportStatus."""
        return None if math.isinf(self.patience) else self.patience

    def hear_patience(self, patience: float | None) -> None:
        self._pace.patience = math.inf if patience is None else max(self.patience, patience)

    @ReportStatus.handler
    async def note(self, report: ReportStatus, peer: Peer) -> StateVersion:
        await self._consensus.asker(peer)
        self.maker.note_report(peer, report)
        self.hear_patience(report.patience)
        self._calls.note(peer, report)
        if report.status.phase != "leaving":
            self._departures.note_return(peer.id)
        self._node.notify_change()
        state = self._commits.state
        return StateVersion(state.version, self.sent_patience, stamp=state.stamp_name)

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
        self._grace = Grace()
        self._outlier_grace = Grace()
        if (pending := self._consensus.pending) is not None:
            await self._consensus.certify(node, replace(pending, term=term, signatures={}))
        while True:
            looked = node.changes
            await self._commits.catch_up(node)
            if not self._commits.is_current:
                raise JournalError("no linked node has the state of the last step")
            self.maker.reports = {peer: report for peer, report in self.maker.reports.items() if report.term >= term}
            leaving = self._leaving() if self._departures.can_be_mended else self._departures.left
            has_stayers = any(member.id not in leaving for member in self._members())
            self._consensus.release(leaving, self.maker.fewest if has_stayers else None)
            if self._consensus.has_changes:
                await self._commits.propose(node, self._commits.state)
            elif awaited := await self._go_on(term):
                self.maker.held_for = ""
                with waiting_for_others() if awaited == _ANY_CALL else node.waiting(awaited):
                    await self._calls.change_by(looked, min(self._grace.end, self._outlier_grace.end))

    def _members(self) -> list[Peer]:
        """This node and the linked members, by seat."""
        linked = (self.maker.own, *self._consensus.members())
        return sorted((peer for peer in linked if peer.id in self._consensus.seats), key=self.maker.seat_of)

    def _leaving(self) -> set[str]:
        linked = {member.id for member in self._members()}
        reported = {peer for peer, each in self.maker.reports.items() if each.status.phase == "leaving"}
        return self._departures.left | (reported & linked)

    async def _go_on(self, term: int) -> str:
        """Do the next thing. If there is none, say what is waited for."""
        members = self._members()
        reports = self._present_reports(members, term)
        if await self._finish_loop(reports) or await self._end(reports, overtaken(reports), "passed"):
            return ""
        stage = min((each.status.position.stage for each in reports.values() if each.status.ticket), default=math.inf)
        beyond = {peer: each for peer, each in reports.items() if each.status.position.stage > stage}
        calls = {peer: report for peer, report in reports.items() if report.status.ticket and peer not in beyond}
        awaited = self._calls.awaited(members, reports, beyond)
        self.missing = [peer.id for peer, activity in awaited.items() if calls and activity == "is missing"]
        have_all_reported = all(peer in reports for peer, activity in awaited.items() if activity in _BUSY)
        if have_all_reported and await self._settle_revealed(reports):
            self._calls.restart()  # if that sum is lost, all train again
            return ""
        heeded = self._heeded(reports, awaited)
        if have_all_reported and await self._end_loop(heeded, calls):
            return ""
        shortage = self._shortage(calls, beyond)
        if await self._end_needed_outliers(calls, beyond, is_due=not awaited and shortage is None):
            return ""
        is_grace_over = self._grace.is_over(shortage is not None, self._mending_seconds)
        if shortage is not None:
            return await self._give_up(calls, beyond, shortage, is_grace_over=is_grace_over)
        if have_all_reported and await self._let_join(heeded, calls, is_needed=False):
            return ""
        if not calls:
            return _ANY_CALL
        if awaited:
            return self._all_sites.awaited or _words_for(awaited, self.patience)
        self._calls.restart()
        return self._obstacle() or await self._serve(heeded, calls)

    def _present_reports(self, members: Iterable[Peer], term: int) -> Reports:
        """The reports for this term and state. A member with another past would add a value from another model."""
        state = self._commits.state
        stamps = (state.stamp_name, None)  # earlier releases send none
        known = {peer: self.maker.reports[peer.id] for peer in members if peer.id in self.maker.reports}
        return {
            peer: report
            for peer, report in known.items()
            if report.term == term and report.status.version == state.version and report.stamp in stamps
        }

    def _heeded(self, reports: Reports, awaited: Collection[Peer]) -> Reports:
        """The reports of the members that have a say in where a loop goes on."""
        return {
            peer: report
            for peer, report in reports.items()
            if not self._calls.is_left_out(peer) and (report.status.phase != "catching up" or peer in awaited)
        }

    def _obstacle(self) -> str:
        """Say what keeps this leader from making a step, although no member is working; empty if nothing does."""
        if self.is_leaving:
            return "the next leader"
        if hosts := self.awaited_hosts():
            return f"the listed hosts that have not joined: {', '.join(hosts)}"
        return ""

    async def _end(
        self, reports: Reports, members: Iterable[Peer], reason: Literal["passed", "ambiguous", "needed"]
    ) -> bool:
        return await self.maker.dismiss({peer: EndCall(reports[peer].status.ticket, reason) for peer in members})

    async def _finish_loop(self, reports: Reports) -> bool:
        """Commit a call of `finish`, which waits for nobody. Returns whether there was one."""
        state = self._commits.state
        for report in reports.values():
            call = report.status.call
            if report.finish is not None and call is not None and state.common(call.position.stage) is not None:
                await self._commits.propose(self._node, state.finished(call.position.stage, report.finish))
                return True
        return False

    async def _settle_revealed(self, reports: Reports) -> bool:
        """Finish or give up a sum whose masks had begun to come off. Returns whether there was one."""
        for session in sorted({report.revealed for report in reports.values()}):
            callers = {peer: each for peer, each in reports.items() if session in each.sessions and each.status.call}
            if callers:
                holders = [peer for peer, each in reports.items() if each.revealed == session]
                if (step := self._step_of(callers, list(callers))) is not None:
                    await self.maker.finish(step, session, holders)
                return True
        adding = (each for each in reports.values() if each.status.is_adding)
        if any(report.revealed_step >= self._commits.state.sums for report in adding):  # it needs the next step
            await self.maker.lose(LostSum("", None, "its calls have ended"))
            return True
        return False

    async def _end_needed_outliers(self, calls: Reports, beyond: Reports, *, is_due: bool) -> bool:
        """End the calls of outliers without which no mean is possible. Returns whether there were any.

        If absent members could make up for them, those first get time to return. `is_due`: whether nobody is awaited.
        """
        withdrawn = [peer for peer, each in calls.items() if each.status.phase == "withdrawn"] if is_due else []
        wishes = (max(self.maker.fewest, each.fewest) for each in calls.values() if each.status.is_adding)
        is_stuck = bool(withdrawn) and (self.maker.lacks_hosts or not can_sum(wishes))
        is_grace_over = self._outlier_grace.is_over(is_stuck, self._mending_seconds)
        if not is_stuck or not (is_grace_over or self._shortage(calls, beyond, ("watching", "withdrawn"))):
            return False
        return await self._end(calls, withdrawn, "needed")

    def _shortage(self, calls: Reports, beyond: Reports, idle: tuple[Phase, ...] = ("watching",)) -> Shortage | None:
        """The reason why too few members can still make these calls, if so.

        `beyond`: those in a later stage. `idle`: the phases in which a member does not count.
        """
        if not _summing(calls):
            return None
        absent = {peer.id for peer in beyond} | self._leaving()
        watching = {peer.id for peer, report in calls.items() if report.status.phase in idle}
        if not (absent or watching):
            return None
        if self._departures.leaves_too_few(absent):
            return "left"
        if (absent | watching).intersection(self._all_sites.hosts or ()):
            return "all-sites"
        if self._departures.expects_unlisted and not self._commits.state.step:
            return None
        fewest = self.maker.fewest
        able = [self.maker.reports.get(each) for each in self._consensus.seats.keys() - absent - watching]
        able += [None] * self._departures.to_come
        if len(able) < fewest:
            return "weights" if watching else "left"
        wishes = (fewest if report is None else max(fewest, report.fewest) for report in able)
        return None if fewest == 1 or can_sum(wishes) else "policies"

    async def _give_up(self, calls: Reports, beyond: Reports, shortage: Shortage, *, is_grace_over: bool) -> str:
        """End calls that too few members can make. Members that wait in a later call will not come back to them."""
        waiting = {peer.id for peer, report in beyond.items() if report.status.ticket}
        hopeless = _summing(calls)
        if not (is_grace_over or self._departures.leaves_too_few(waiting)):
            hopeless = [peer for peer in hopeless if calls[peer].status.is_unseen]
        ends = {peer: EndCall(calls[peer].status.ticket, "too few", shortage) for peer in hopeless}
        if await self.maker.dismiss(ends):
            return ""
        return f"more members, since {SHORTAGE_WORDS[shortage].cause}"

    def _entry(self, reports: Reports, calls: Reports) -> tuple[LoopEntry | None, list[Peer]]:
        """The members that ask for a round, with the rules of their loop."""
        joiners = [peer for peer, each in calls.items() if each.status.is_joining]
        if not joiners:
            return None, []
        stage = calls[joiners[0]].status.position.stage
        if (common := self._commits.state.common(stage)) is None:
            return None, []
        statuses = [report.status for report in reports.values()]
        return LoopEntry(statuses, stage, common.rounds), joiners

    async def _end_loop(self, reports: Reports, calls: Reports) -> bool:
        """Tell members that join a loop that it is over. Returns whether there were any."""
        entry, joiners = self._entry(reports, calls)
        if entry is None or not entry.is_over:
            return False
        return await self.maker.dismiss({peer: RunRound(calls[peer].status.ticket, None) for peer in joiners})

    async def _let_join(self, reports: Reports, calls: Reports, *, is_needed: bool) -> bool:
        """Give members their round. `is_needed`: whether the others are too few for their call."""
        entry, joiners = self._entry(reports, calls)
        if entry is None or entry.is_undecided or (entry.is_last_round_open and not is_needed):
            return False
        round = entry.rounds - 1 if entry.is_last_round_open else entry.rounds
        return await self.maker.dismiss({peer: RunRound(calls[peer].status.ticket, round) for peer in joiners})

    async def _serve(self, reports: Reports, calls: Reports) -> str:
        """Make a step of the next call. If its members are too few, bring others to it."""
        state = self._commits.state
        trees = {peer: each for peer, each in calls.items() if each.status.call and each.status.call.has_tree}
        if not trees:
            return "the others to end their round"
        choice = CallChoice(
            trees, state, self.maker.fewest, needs_all=self.maker.lacks_hosts, only=self._all_sites.hosts
        )
        judged = {peer: JudgeCall(trees[peer].status.ticket, verdict) for peer, verdict in verdicts(choice).items()}
        return "" if await self.maker.dismiss(judged) else await self._serve_choice(reports, calls, choice)

    async def _serve_choice(self, reports: Reports, calls: Reports, choice: CallChoice) -> str:
        trees = choice.calls
        if (step := self._step_of(choice.callers, choice.contributors(self.maker.retries.avoided))) is None:
            return ""
        if step.terms is not None and not step.terms.is_former:
            step = replace(step, terms=replace(step.terms, meanings=choice.meanings))
        lost = {each.call for each in choice.state.lost}  # they are part of the program, although they have no result
        repeating = [peer for peer in choice.mistaken if trees[peer].status.call in lost]
        if await self._end(trees, repeating, "passed"):
            return ""
        encoded = step.layout.encoded
        refusals = {peer: RefuseTree(trees[peer].status.ticket, step.call, encoded) for peer in choice.mistaken}
        if await self.maker.dismiss(refusals) or await self._end(trees, choice.confused, "ambiguous"):
            return ""
        if (choice.needs_all or not step.calls) and await self._bring_others(reports, calls, choice):
            return ""
        if step.calls:
            if not await self._end(trees, choice.on_their_way, "passed"):
                await self.maker.make(step)
            return ""
        fewest = max(self.maker.fewest, *(report.fewest for report in choice.callers.values()))
        adding = sum(report.status.phase not in ("watching", "withdrawn") for report in choice.callers.values())
        words = f"more members: {adding} call {step.call} with a weight, and a masked sum needs {fewest}"
        return self._all_sites.awaited or words

    async def _bring_others(self, reports: Reports, calls: Reports, choice: CallChoice) -> bool:
        """Send members on towards the next call. Returns whether there were any."""
        if await self._let_join(reports, calls, is_needed=True):
            return True
        if not await self._end(choice.calls, choice.out_of_step, "passed"):
            return False
        if self._nudged_at == choice.state.version:
            await asyncio.sleep(_NUDGE_SECONDS)
        self._nudged_at = choice.state.version
        return True

    def _step_of(self, callers: Reports, contributors: Sequence[Peer]) -> GroupStep | None:
        """The step for members that make the same call. If the first one's report is invalid, it is dropped."""
        member, report = next(iter(callers.items()))
        call = report.status.call
        assert call is not None, "the member has a call"
        known = self._commits.state.results.get(call.key)
        terms = report.terms if call.operation == "rounds" else None
        is_valid = call.operation != "rounds" or (terms is not None and known is None)
        is_valid &= call.operation != "round.average" or known is not None
        with suppress(RemoteProtocolError):
            layout = TreeLayout.parse(report.layout if known is None else known.layout)
            if is_valid and layout.digest == call.layout:
                tickets = {peer: callers[peer].status.ticket for peer in contributors}
                is_ambiguous = any(each.status.is_ambiguous for each in callers.values())
                return GroupStep(call, layout, tickets, terms, is_ambiguous, _origin_of(callers))
        member.strike("its call does not fit the layout that it names, or the state of the group")
        del self.maker.reports[member.id]
        return None


def _summing(calls: Reports) -> list[Peer]:
    """The members whose calls need a sum, now or in the round that they ask for."""
    return [peer for peer, each in calls.items() if each.status.call is not None and not each.status.call.is_start]


def _origin_of(callers: Reports) -> str:
    """The line that makes a call. A member that has just restarted may not know yet that it makes others too."""
    return min(report.origin[:MAX_NAME] for report in callers.values())


def _words_for(awaited: Mapping[Peer, Activity], patience: float) -> str:
    missing = [peer.name for peer, activity in awaited.items() if activity == "is missing"]
    others = [peer.name for peer, activity in awaited.items() if activity != "is missing"]
    returning = f"to return, with patience={patience:g}" if patience else "to return"
    waits = {returning: missing, "to call the group": others}
    return ", and for ".join(f"{joined(names)} {purpose}" for purpose, names in waits.items() if names)
