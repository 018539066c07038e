"""The leader's side of the steps. It waits for the members' calls, and has each answered.

Each member reports its open call, or that it has none; see caller.py. The leader works in passes. A pass looks at the
latest reports, and does the first of these duties that is due. If none is, the leader waits for a change at its node.

1. Commit the end of a loop, for which a member has called `finish`.
2. Send members that are behind to their stored results.
3. Finish or give up a sum whose masks had begun to come off.
4. Tell members that ask for a round that their loop is over.
5. End the calls for which too few members are left.
6. Give a round to the members that ask for one.
7. Make a step, once no member is waited for, or have calls skipped that weights of 0 hold up; see quiet.py.

`StepLeader._do_first_duty` gives the reasons for this order. A pass never does a second duty, since the reports and the
state may have changed during the first.

call_wait.py knows whom to wait for, and planner.py without whom there is no sum. shortages.py finds calls that too
few members can make, choice.py chooses among different calls, and step_maker.py makes the step.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from p2pfl.consensus.progress import ProgressWatch
from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waiting import waiting_for_others
from p2pfl.node.waits.pace import Pace
from p2pfl.peer_protocol.calls.call_wait import CallWait
from p2pfl.peer_protocol.calls.choice import CallChoice, LoopEntry, overtaken
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.comparison import verdicts
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.history import SHORTAGE_WORDS
from p2pfl.peer_protocol.calls.identity import NO_ROUND, CallId
from p2pfl.peer_protocol.calls.planner import SumPlanner
from p2pfl.peer_protocol.calls.quiet import behind_skipped, held_up_by_quiet
from p2pfl.peer_protocol.calls.results import GroupState, LostSum
from p2pfl.peer_protocol.calls.shortages import BUSY, ShortageWatch
from p2pfl.peer_protocol.calls.step_maker import StepFailed, StepMaker
from p2pfl.peer_protocol.calls.step_members import GroupStep, Reports, StepMembers, StepSurvey
from p2pfl.peer_protocol.calls.step_messages import (
    ABSENCES,
    EndCall,
    EndReason,
    JudgeCall,
    RefuseTree,
    ReportStatus,
    RunRound,
    Shortage,
    StateVersion,
)
from p2pfl.peer_protocol.calls.wait_words import words_for_members, words_for_too_few
from p2pfl.sums.masked.member import MaskingMember
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.wire.message import Request

__all__ = ["StepLeader"]

_Answers = Mapping[Peer, Request[StateVersion]]
"""Requests for `StepMembers.dismiss`, which end or change the calls of their receivers."""

_NUDGE_SECONDS = 0.25  # between two stored results for the same state, since a program may never reach the others' call

# A pass returns words for what the leader waits for. These two results have a further meaning.
_NO_WAIT = ""  # a duty was done, so the next pass begins at once
_ANY_CALL = "a site to call the group"  # this holds up nobody, so it is not reported


@dataclass(frozen=True, slots=True)
class _RevealedSum:
    """A sum that members have helped to reveal, and that is committed neither as a result nor as lost."""

    session: str
    callers: Reports
    """The members whose open calls have entered it. If there are none, its session is not known either."""
    holders: Sequence[Peer]
    """The members that have revealed their shares, and so have kept its masked total."""


class StepLeader:
    """The role that makes the steps while its node leads."""

    def __init__(
        self, node: Node, commits: Commits, departures: Departures, member: MaskingMember, planner: SumPlanner
    ) -> None:
        self._pace = Pace()
        self.members = StepMembers(node, commits, departures, member, self._pace)
        self.maker = StepMaker(node, commits, self.members)
        self._shortages = ShortageWatch(commits, departures, self.members, planner, self._pace)
        self._planner = planner
        planner.stays_out = self._asks_for_too_many
        self._calls = CallWait(node, commits, self.members, departures, self._pace, planner)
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
        self._nudged_at = -1  # the version of the state at which members were last sent on; see `_bring_others`

    @property
    def is_followed(self) -> bool:
        """Whether this node leads, and another member has reported to it in this term, unless there is none."""
        lead = self._consensus.leadership
        if lead is None or not self._consensus.leads:
            return False
        others = self._consensus.seats.keys() - {self._node.id}
        if not others:
            return True
        # A node that wins an election without a link is the only voter. The first term has no election to show that.
        if lead.term > 1 and not self._consensus.members():
            return True
        return any(peer in others and each.term == lead.term for peer, each in self.members.reports.items())

    @property
    def patience(self) -> float:
        """The largest patience that this member has heard of. It outlasts the member that has set it."""
        return self._pace.patience

    @property
    def sent_patience(self) -> float | None:
        """The patience as messages carry it; see `ReportStatus.patience`."""
        return None if math.isinf(self.patience) else self.patience

    def hear_patience(self, patience: float | None) -> None:
        """Adopt another member's `sent_patience`, if it is larger."""
        if patience is None:
            self._pace.patience = math.inf
        else:
            self._pace.patience = max(self.patience, patience)

    @ReportStatus.handler
    async def note(self, report: ReportStatus, peer: Peer) -> StateVersion:
        """Keep a member's report, and wake `_lead_term` for its next pass."""
        await self._consensus.asker(peer)
        self.members.note_report(peer, report)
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
        with watch.running(self.members.fewest, self._commits.slicer):
            while True:
                # `Consensus._begin_to_lead` ends this wait, and `Consensus._forget_leader` ends the term. After either,
                # `ConsensusDriver` wakes the node.
                term = await self._consensus.elected(self._node)
                try:
                    await self._consensus.while_leading(self._node, self._lead_term(term))
                except JournalError as error:  # a leader must be able to save what it proposes
                    self._node.emit(StepFailed(self._commits.state.step + 1, str(error)))
                    self._consensus.resign()

    async def _lead_term(self, term: int) -> None:
        """Make passes until the end of the term cancels this. Raises Deposed and JournalError."""
        node = self._node
        self._calls.restart()
        self._shortages.restart()
        # An earlier leader may have committed this round unnoticed, so the consensus accepts no other before it.
        # `Consensus._commit` ends the wait for its signatures.
        if (pending := self._consensus.pending) is not None:
            await self._consensus.certify(node, replace(pending, term=term, signatures={}))
        while True:
            # The count is read first, so that a change during the pass ends the wait after it at once.
            looked = node.changes
            await self._commits.catch_up(node)
            if not self._commits.is_current:
                raise JournalError("no linked node has the state of the last step")
            # Members report anew in each term, so a report of an earlier term says nothing about the present.
            self.members.reports = {peer: each for peer, each in self.members.reports.items() if each.term >= term}
            self._release_leavers()
            # Changes of members come before all duties. A newcomer cannot take part until its seat is committed, and
            # one that leaves waits to be voted out. So the same state is proposed again, with the new members.
            if self._consensus.has_changes:
                await self._commits.propose(node, self._commits.state)
                continue
            awaited = await self._do_first_duty(term)
            if awaited != _NO_WAIT:
                await self._wait_for_news(awaited, looked)

    async def _wait_for_news(self, awaited: str, looked: int) -> None:
        """Wait until another pass may find a duty. `awaited`: words for the user. `looked`: see `Node.change`."""
        self.maker.masked.held_for = ""  # the status would still show the objection to the last attempt
        # The end of a grace or of a member's time ends this wait, and so does each of these writes:
        # - `note` keeps a report, which is the usual case;
        # - `Node.linked_to` or `Node.lost` changes the linked members;
        # - `Consensus.admit` notes a newcomer, and `ConsensusDriver._drive` then wakes the node;
        # - `Departures.conclude` notes that a member leaves;
        # - `ConsentExchange` hears of a consent or a stance, or finds a consent in the folder;
        # - `GroupMember.take_leave` sets `is_leaving`, and `GroupMember._gather` ends the wait for hosts.
        with self._declared_wait(awaited):
            await self._calls.change_by(looked, self._shortages.grace_end)

    def _declared_wait(self, awaited: str) -> AbstractContextManager[object]:
        """Mark a wait for others. `ProgressWatch` would otherwise take it for a hang, and end the term."""
        if awaited == _ANY_CALL:
            return waiting_for_others()
        is_endless = any(each.status.is_endless for each in self.members.reports.values())
        return self._node.waiting(awaited, kind="quiet" if is_endless and not self.missing else "other")

    # -- the members -------------------------------------------------------------------------------------------------

    def _release_leavers(self) -> None:
        """Tell the consensus whom to vote out, so that those who stay keep a quorum."""
        # In a job, a member whose program has ended keeps its vote until it really goes.
        leaving = self.members.leaving() if self._departures.can_be_mended else self._departures.left
        has_stayers = any(member.id not in leaving for member in self.members.linked())
        fewest_voters = self.members.fewest if has_stayers else None  # if all leave, nobody needs their votes
        self._consensus.release(leaving, fewest_voters)

    def _asks_for_too_many(self, peer_id: str) -> bool:
        report = self.members.reports.get(peer_id)
        return report is not None and report.fewest > max(self.members.fewest, len(self._consensus.seats))

    def _present_reports(self, members: Iterable[Peer], term: int) -> Reports:
        """The reports for this term and state. A member with another past would add a value from another model."""
        state = self._commits.state
        known = {peer: self.members.reports[peer.id] for peer in members if peer.id in self.members.reports}
        return {
            peer: report
            for peer, report in known.items()
            if report.term == term and report.status.version == state.version and report.stamp == state.stamp_name
        }

    def _survey(self, members: Sequence[Peer], reports: Reports) -> StepSurvey:
        """Sort the reports of a pass. This also gives up the members whose time is over, and sets `missing`."""
        stage = min((each.status.position.stage for each in reports.values() if each.status.ticket), default=math.inf)
        beyond = {peer: each for peer, each in reports.items() if each.status.position.stage > stage}
        calls = {peer: report for peer, report in reports.items() if report.status.ticket and peer not in beyond}
        awaited = self._calls.awaited(members, reports, beyond)
        self.missing = [peer.id for peer, activity in awaited.items() if calls and activity == "is missing"]
        have_all_reported = all(peer in reports for peer, activity in awaited.items() if activity in BUSY)
        return StepSurvey(calls, beyond, self._heeded(reports, awaited), awaited, have_all_reported)

    def _heeded(self, reports: Reports, awaited: Collection[Peer]) -> Reports:
        """The reports of the members that have a say in where a loop goes on.

        A member that is given up has none, nor has one that catches up without being waited for. Either may stay at its
        position for ever, and a decision that depended on it would never be made.
        """
        return {
            peer: report
            for peer, report in reports.items()
            if not self._calls.is_left_out(peer) and (report.status.phase != "catching up" or peer in awaited)
        }

    # -- one pass ----------------------------------------------------------------------------------------------------

    async def _do_first_duty(self, term: int) -> str:
        """Do the first duty that is due, and return _NO_WAIT. If none is, return words for what is waited for."""
        members = self.members.linked()
        reports = self._present_reports(members, term)

        # 1. A call of `finish` needs no other member. It comes before any step, since a further round that is
        # committed would put off the end of the loop.
        finished = _finished_state(reports, self._commits.state)
        if finished is not None:
            await self._commits.propose(self._node, finished)
            return _NO_WAIT

        # 2. A stored result needs no other member either. These calls must end before the survey, because only the
        # earliest stage is served, and a member that is behind would keep the others' calls out of it.
        behind = overtaken(reports)
        if behind:
            await self.members.dismiss(_ends(reports, behind, "passed"))
            return _NO_WAIT

        # Duties 3, 4 and 6 depend on what all members say, so they wait for the reports that are on their way. A single
        # report may tell of a revealed sum, or show that the loop goes on.
        survey = self._survey(members, reports)
        self._announce(survey, reports)
        if survey.have_all_reported:
            # 3. A member that has revealed its shares enters no new sum until that one is committed or lost. This comes
            # before duty 5, because the members may be enough to finish a sum, and too few to begin one.
            revealed = _revealed_sum(reports, self._commits.state)
            if revealed is not None and not self.maker.losses.is_reveal_held_up:
                await self._settle_revealed(revealed)
                self._calls.restart()  # if that sum is lost, all train again
                return _NO_WAIT

            # 4. If a loop is over, the others have left its stage. Duty 5 would take that for a shortage, although the
            # member that asks for a round only needs to hear of the end.
            too_late = self._too_late_for_loop(survey)
            if too_late:
                await self.members.dismiss({peer: RunRound(reports[peer].status.ticket, None) for peer in too_late})
                return _NO_WAIT

        # 5. Calls that too few members can make must end, or they would wait for ever. This comes before duty 6, so
        # that nobody trains for a round that can have no mean. A grace has to be told also when its condition does not
        # hold, since only that resets it.
        shortage = self._shortages.find(survey)
        outliers = self._shortages.needed_outliers(survey, shortage, lacks_hosts=self.maker.masked.lacks_hosts)
        if outliers:
            await self.members.dismiss(_ends(survey.calls, outliers, "needed"))
            return _NO_WAIT
        is_grace_over = self._shortages.is_grace_over(survey, shortage)
        if shortage is not None:
            return await self._give_up(survey, shortage, is_grace_over=is_grace_over)

        # 6. A member gets its round while the others still work, so that it trains beside them and not after them.
        if survey.have_all_reported:
            has_given_round = await self._let_join(survey, is_needed=False)
            if has_given_round:
                return _NO_WAIT

        # 7. The step comes last, since each duty above may change who can be in it.
        return await self._step_or_wait(survey)

    def _announce(self, survey: StepSurvey, reports: Reports) -> None:
        """Have all members name the sites without which the next sum cannot be made, whatever their deadlines are."""
        rounds = [each.status.position.round for each in reports.values() if each.status.position.round != NO_ROUND]
        step = f"round {max(rounds) + 1}" if rounds else f"step {self._commits.state.step + 1}"
        if survey.summing:
            self._planner.announce(self._calls.coming, step)
        elif rounds:  # this may be the end of the last round, so only a member that is lost without a word is named
            self._planner.announce({peer.id for peer in self.members.linked()} | self._departures.left, step)
        else:
            self._planner.announce(None, step)

    # -- duty 3: a sum that was being revealed -----------------------------------------------------------------------

    async def _settle_revealed(self, revealed: _RevealedSum) -> None:
        """Finish a sum whose masks had begun to come off, or commit it as lost."""
        if not revealed.callers:  # only a call can tell what the sum was for
            await self.maker.losses.lose(LostSum("", None, "its calls have ended"))
            return
        step = self._step_of(revealed.callers, list(revealed.callers))
        if step is not None:
            await self.maker.finish(step, revealed.session, revealed.holders)

    # -- duties 4 and 6: members that ask for a round ----------------------------------------------------------------

    def _entry(self, survey: StepSurvey) -> tuple[LoopEntry | None, list[Peer]]:
        """The rules of the loop in which members ask for a round, and these members."""
        joiners = [peer for peer, each in survey.calls.items() if each.status.is_joining]
        if not joiners:
            return None, []
        stage = survey.calls[joiners[0]].status.position.stage  # all calls of a survey have the same
        if (common := self._commits.state.common(stage)) is None:
            return None, []
        statuses = [report.status for report in survey.heeded.values()]
        return LoopEntry(statuses, stage, common.rounds), joiners

    def _too_late_for_loop(self, survey: StepSurvey) -> list[Peer]:
        """The members that ask for a round of a loop that is over."""
        entry, joiners = self._entry(survey)
        if entry is None or not entry.is_over:
            return []
        return [peer for peer in joiners if not survey.calls[peer].status.is_endless]  # no `break` ends such a loop

    async def _let_join(self, survey: StepSurvey, *, is_needed: bool) -> bool:
        """Give members their round. Returns whether any got one.

        `is_needed`: whether the others are too few for their call.
        """
        entry, joiners = self._entry(survey)
        if entry is None or entry.is_undecided:
            return False
        if not entry.is_last_round_open:
            round = entry.rounds
        elif is_needed:  # a call after the last mean lacks members, so the joiners enter that round
            round = entry.rounds - 1
        else:  # the others may yet need the joiners in the last round, or leave the loop after it
            return False
        return await self.members.dismiss({peer: RunRound(survey.calls[peer].status.ticket, round) for peer in joiners})

    # -- duty 5: calls that too few members can make -----------------------------------------------------------------

    async def _give_up(self, survey: StepSurvey, shortage: Shortage, *, is_grace_over: bool) -> str:
        """End the calls that too few members can make, or else return words for the wait."""
        calls = survey.calls
        # Members that have left may come back within the grace. Those that wait in a later call will not.
        waiting = {peer.id for peer, report in survey.beyond.items() if report.status.ticket}
        is_final = is_grace_over or self._departures.leaves_too_few(waiting)
        hopeless = survey.summing
        if not is_final:
            # A call with a stored result loses nothing by ending now, since it gets that; see `CallHistory.too_few`.
            hopeless = [peer for peer in hopeless if calls[peer].status.is_unseen]
        if not hopeless:
            return f"more sites, since {SHORTAGE_WORDS[shortage].cause}"
        wait = self._planner.wait_of(self._calls.coming) if shortage in ABSENCES else None
        end = EndCall("", "too few", shortage, wait)
        await self.members.dismiss({peer: replace(end, ticket=calls[peer].status.ticket) for peer in hopeless})
        return _NO_WAIT

    # -- duty 7: the step --------------------------------------------------------------------------------------------

    async def _step_or_wait(self, survey: StepSurvey) -> str:
        """Serve the open calls if nothing is waited for, or else return words for the wait."""
        if not survey.calls:
            return _ANY_CALL
        if survey.awaited:
            return self._planner.awaited or words_for_members(survey.awaited, self.patience)
        self._calls.restart()  # this wait is over, and its times must not count against a member in the next one
        if obstacle := self._obstacle():
            return obstacle
        return await self._serve(survey)

    def _obstacle(self) -> str:
        """Say what keeps this leader from making a step, although no member is working; empty if nothing does."""
        if self.is_leaving:  # `GroupMember.take_leave` stays only for a step that is under way
            return "the next leader"
        return self.words_for_hosts

    @property
    def words_for_hosts(self) -> str:
        """Words for the wait for `awaited_hosts`; empty if there are none."""
        hosts = ", ".join(self.awaited_hosts())
        if not hosts:
            return ""
        return f"the listed hosts that have not joined: {hosts} (start them, or pass patience= to begin without them)"

    async def _serve(self, survey: StepSurvey) -> str:
        """Choose the next call, and answer the members whose calls disagree with it. If none do, go on to its step."""
        trees = {peer: each for peer, each in survey.calls.items() if each.status.call and each.status.call.has_tree}
        if not trees:  # the callers ask for a round, which `_let_join` holds back
            return "the others to end their round"
        if await self.members.dismiss(_ends(trees, behind_skipped(survey.calls), "skipped")):
            return _NO_WAIT
        if self._planner.needs_exact_list:
            await self._planner.census.identify([peer.id for peer in trees])
        choice = CallChoice(
            trees, self._commits.state, self.members.fewest, self.maker.masked.lacks_hosts, self._planner.accepted
        )

        # Verdicts come first. They change the types of a call or refuse it, and so may change the choice.
        judged = verdicts(choice, survey.beyond)
        if judged:
            await self.members.dismiss({peer: JudgeCall(trees[peer].status.ticket, judged[peer]) for peer in judged})
            return _NO_WAIT

        # The step is planned even if its members are too few, since a refusal names its call and its layout.
        step = self._step_of(choice.callers, choice.contributors(self.members.retries.avoided))
        if step is None:
            return _NO_WAIT
        if step.terms is not None:
            step = replace(step, terms=replace(step.terms, meanings=choice.meanings))
        corrections = _corrections(choice, step)
        if corrections:
            await self.members.dismiss(corrections)
            return _NO_WAIT
        return await self._make_step(survey, choice, step)

    async def _make_step(self, survey: StepSurvey, choice: CallChoice, step: GroupStep) -> str:
        """Make the chosen step, unless further members must or can be brought to it first."""
        may_others_come = self._departures.may_others_come(is_first_step=not choice.state.step)
        held_up = held_up_by_quiet(choice, may_others_come=may_others_come)
        if await self.members.dismiss(_ends(choice.calls, held_up, "skipped")):
            self.maker.masked.lacks_hosts = False  # only a new attempt shows whether the members still object
            return _NO_WAIT
        if not step.calls and (ends := self._omitted_calls(choice)):
            await self.members.dismiss(ends)
            return _NO_WAIT
        if choice.needs_all or not step.calls:
            are_others_coming = await self._bring_others(survey, choice)
            if are_others_coming:
                return _NO_WAIT
        if not step.calls:
            if any(each.status.is_endless for each in choice.callers.values()):
                self.missing = sorted(self._consensus.seats.keys() - {peer.id for peer in survey.calls})
            names = [self._node.peer(each).name for each in self.missing]
            return self._planner.awaited or words_for_too_few(choice, names)
        # A member that repeats a passed call can still be in this step, so it is sent on, and then waited for.
        repeating = choice.on_their_way
        if repeating:
            await self.members.dismiss(_ends(choice.calls, repeating, "passed"))
            return _NO_WAIT
        if step.call.is_start and self._lacks_witness(survey, may_others_come=may_others_come):
            return "a second site, with which to compare the first weights"
        if step.call.is_sum:
            await self._planner.fix_founders([peer.id for peer in step.calls])
        await self.maker.make(step)
        return _NO_WAIT

    def _lacks_witness(self, survey: StepSurvey, *, may_others_come: bool) -> bool:
        """Whether a masked start must wait. A site that is alone cannot know that others have its weights, too."""
        if self.members.fewest == 1 or len(survey.calls) > 1:
            return False
        settled = {peer.id for peer in (*survey.calls, *survey.beyond)} | self.members.leaving()
        return may_others_come or any(peer.id not in settled for peer in self.members.linked())

    def _omitted_calls(self, choice: CallChoice) -> _Answers:
        """The ends of the next call, if it is a pooled one of a round, and needs members that have gone past it."""
        call = choice.call
        if not (call.is_pooling and call.is_in_round) or not replace(choice, accepted=frozenset).contributors(set()):
            return {}
        ahead = [peer for peer, each in choice.calls.items() if each.status.position > call.position]
        if not self._shortages.needs_any(ahead):
            return {}
        end = EndCall("", "too few", "consent", self._planner.wait_of([peer.id for peer in choice.callers]))
        return {peer: replace(end, ticket=each.status.ticket) for peer, each in choice.callers.items()}

    async def _bring_others(self, survey: StepSurvey, choice: CallChoice) -> bool:
        """Send members on towards the next call. Returns whether there were any."""
        has_given_round = await self._let_join(survey, is_needed=True)
        if has_given_round:
            return True
        out_of_step = choice.out_of_step
        if not out_of_step:
            return False
        await self.members.dismiss(_ends(choice.calls, out_of_step, "passed"))
        # Without a pause, a program that never reaches the others' call would get stored results at full speed.
        if self._nudged_at == choice.state.version:
            await asyncio.sleep(_NUDGE_SECONDS)
        self._nudged_at = choice.state.version
        return True

    def _step_of(self, callers: Reports, contributors: Sequence[Peer]) -> GroupStep | None:
        """The step for members that make the same call. If the first one's report is invalid, it is dropped."""
        member, report = next(iter(callers.items()))
        call = report.status.call
        assert call is not None, "the member has a call"
        layout = _valid_layout(call, report, self._commits.state)
        if layout is None:
            member.strike("its call does not fit the layout that it names, or the state of the group")
            del self.members.reports[member.id]  # the next pass would otherwise stop at the same report
            return None
        tickets = {peer: callers[peer].status.ticket for peer in contributors}
        terms = report.terms if call.operation == "rounds" else None
        return GroupStep(call, layout, tickets, terms)


# -- decisions without effects ---------------------------------------------------------------------------------------


def _ends(reports: Reports, members: Iterable[Peer], reason: EndReason) -> _Answers:
    """The requests that end the calls of these members without a step."""
    return {peer: EndCall(reports[peer].status.ticket, reason) for peer in members}


def _finished_state(reports: Reports, state: GroupState) -> GroupState | None:
    """The state after the first open call of `finish` whose loop has begun; None if there is no such call."""
    for report in reports.values():
        call = report.status.call
        if report.finish is not None and call is not None and state.common(call.position.stage) is not None:
            return state.finished(call.position.stage, report.finish)
    return None


def _revealed_sum(reports: Reports, state: GroupState) -> _RevealedSum | None:
    """The sum that must be finished or given up before the next one, if any."""
    # A result or a loss ends the calls of its sum. So a revealed session in an open call has had neither.
    for session in sorted({report.revealed for report in reports.values()}):
        callers = {peer: each for peer, each in reports.items() if session in each.sessions and each.status.call}
        if callers:
            holders = [peer for peer, each in reports.items() if each.revealed == session]
            return _RevealedSum(session, callers, holders)
    # The calls may also have ended by a cancellation or a restart. A member reveals only once for each value of
    # `state.sums`, so it cannot add its new value until a loss has raised that number.
    adding = (each for each in reports.values() if each.status.is_adding)
    if any(report.revealed_step >= state.sums for report in adding):
        return _RevealedSum("", {}, [])
    return None


def _corrections(choice: CallChoice, step: GroupStep) -> _Answers:
    """The first kind of answer that is due to members whose calls cannot stay open beside the chosen one."""
    trees = choice.calls
    mistaken = choice.mistaken
    # A call whose only sum was lost has no result, and so looks like a mistake. But it is part of the program, and a
    # member that repeats it after a restart must not be refused.
    lost = {each.call for each in choice.state.lost}
    repeating = [peer for peer in mistaken if trees[peer].status.call in lost]
    if repeating:
        return _ends(trees, repeating, "passed")
    return {peer: RefuseTree(trees[peer].status.ticket, step.call, step.layout.encoded) for peer in mistaken}


def _valid_layout(call: CallId, report: ReportStatus, state: GroupState) -> TreeLayout | None:
    """The layout of a reported call; None if the call does not fit it, or cannot follow this state."""
    known = state.results.get(call.key)
    encoded = report.layout if known is None else known.layout  # a report leaves out a layout that the state has
    try:
        layout = TreeLayout.parse(encoded)
    except RemoteProtocolError:
        return None
    if call.operation == "rounds" and (report.terms is None or known is not None):  # a loop begins once, with terms
        return None
    if call.operation == "round.average" and known is None:  # its loop has not begun
        return None
    return layout if layout.digest == call.layout else None
