"""A member's side of the steps. It tells the leader of its call, and ends the call with a result.

A call passes through four states:

1. Open. The program enters `calling`, and waits in `Program._outcome`.
2. Reported. The task `report` has reporter.py send the call's status to the leader, and again when that changes.
3. Added. The leader asks for the value, and the handlers in adder.py give it.
4. Ended. No message of the leader brings the result. The group commits a new state, and `settle` finds the result in
   it. Only a call that gets no new result is ended by one of the leader's requests at the end of this file.

The program, `report` and the handlers run in different tasks. They share the open call, and wake each other with
`Node.notify_change`.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from p2pfl.errors import InvalidTree, JournalError, PolicyError, RemoteProtocolError, TooFewMembers
from p2pfl.link.base import random_name
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.calls.adder import CallAdder
from p2pfl.peer_protocol.calls.call import CallVector, GroupCall
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.history import Outcome
from p2pfl.peer_protocol.calls.identity import NO_ROUND, order_error
from p2pfl.peer_protocol.calls.lineage import Stamp, is_replaced, stamp_of
from p2pfl.peer_protocol.calls.misses import MissWatch, ScriptStanding
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.peer_protocol.calls.planner import SumPlanner
from p2pfl.peer_protocol.calls.refusals import difference_words, needed_outlier
from p2pfl.peer_protocol.calls.repeats import CallPromises, is_promised_to, promise_name
from p2pfl.peer_protocol.calls.reporter import StatusReporter
from p2pfl.peer_protocol.calls.results import MAX_REASON, StepResult
from p2pfl.peer_protocol.calls.step_messages import (
    AskLoop,
    CallStatus,
    EndCall,
    GiveUpSums,
    JudgeCall,
    LoopAnswer,
    Phase,
    RefuseTree,
    RunRound,
    Shortage,
    SitOut,
    StateVersion,
    SumObjection,
)
from p2pfl.peer_protocol.calls.steps import StepLeader
from p2pfl.sums.absences.notices import SiteWait
from p2pfl.sums.masked.member import SessionPledge
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.trees.numbers import widened
from p2pfl.text import plain

__all__ = ["GroupCaller"]

_BREAK_SECONDS = 2.0  # members that leave a loop at the same line do so within this time
_NO_VERSION = -1  # no result follows it, since their versions begin with 1
_SHORT_WORK_SECONDS = 0.02  # less than a usual round trip, and enough for a script's thread to make its next call


class GroupCaller(CallAdder):
    """The role that has a member's one open call."""

    def __init__(
        self,
        commits: Commits,
        planner: SumPlanner,
        departures: Departures,
        timer: WorkTimer,
        pledges: Pledges,
        minimums: SiteMinimums,
        run: str,
    ) -> None:
        super().__init__(commits, planner, timer, pledges, minimums, run)
        self.departures = departures
        self.steps = StepLeader(self._node, commits, departures, self, planner)
        self.reporter = StatusReporter(commits, self.steps, timer, pledges, lambda: self._status)
        self.has_made_last_call = False
        """Whether the program has ended, although this member still votes and leads. Call `notify_change` then."""
        self.is_absent = False
        """Whether the others are to go on without this member, until its next call."""
        self._misses = MissWatch(self._node, commits, timer, self.fewest)
        self._promises = CallPromises(pledges, self.history)
        self._has_entered = False
        self._has_called = False
        self._noted = -1  # the version of the last state that `_note_state` has seen
        self._stamp: Stamp | None = None  # that of the last state that `_note_fork` has seen
        self.seen_version = 0
        """The version of the newest result when the last call ended."""

    def enter(self) -> None:
        """Record that the member's program begins."""
        self._note_state()
        self._has_entered = True
        self.history.entered = self._commits.state.newest_version
        self.timer.begin_work()

    # -- the call ----------------------------------------------------------------------------------------------------

    @contextmanager
    def calling(self, call: GroupCall) -> Iterator[None]:
        """Keep a call open. If it is cancelled, a value that is in a sum already stays there."""
        self._open(call)
        try:
            yield
        finally:
            self._close(call)

    def _open(self, call: GroupCall) -> None:
        """Make this the open call. It has its outcome at once if the state already decides it."""
        if not call.ticket:
            call.ticket = random_name(self._node.transport, 8)
        if not call.basis:
            call.basis = call.ticket
        # A state that came before this call is noted without it. Otherwise a miss would get this call as its reason.
        self._note_state()
        self._call = call
        self._has_called = True
        self._misses.note_call(call, is_endless=self.history.is_endless)
        self.timer.begin_call(call.id)
        call.made_at = self._commits.state.newest_version
        call.opened_at = self._commits.state.version
        if call.id.is_pooling:
            call.promise_name = promise_name(call, self._commits.state)
        self.is_absent = False
        call.is_used = self._pledges.is_used(call.basis)
        self.settle()
        self._check_weight()  # a call that the state has answered enters no sum
        self._node.notify_change()  # wakes `report`

    def _close(self, call: GroupCall) -> None:
        """Let go of a call when its program goes on: with the result, with an error, or because it was cancelled."""
        self._call = None
        call.is_closed = True
        self._promises.release(call)
        # `finish` adds no value. It comes amid the work for the next call, whose time therefore runs on.
        if call.id.operation != "finish":
            self.timer.begin_work()
            self._misses.note_end(call)
        # These errors lie with this member, and no next call is to be expected soon. The others must not wait for one.
        self.is_absent = isinstance(call.outcome, InvalidTree | PolicyError | JournalError | RemoteProtocolError)
        self._note_end(call)
        self._node.notify_change()  # wakes `report`

    def settle(self) -> None:
        """Take note of the committed state, and end the open call if that state has its outcome.

        A handler may run after a commit and before `report` has woken. So each one that acts on the open call comes
        here first, and never acts on a call that has its result already.
        """
        state = self._commits.state
        self._note_fork()  # it corrects `given_at`, from which the outcome follows
        self._note_state()  # it keeps results of the member's round, which the outcome may be
        self._leave_settled_session()
        call = self._open_call
        if call is None:
            return
        if not call.sessions:
            # Before a restart, this member may have masked a value from the same basis. Once the group is past that
            # step, the sum may have been revealed. For a call that has entered a session itself, its loss decides.
            call.is_used |= self._pledges.is_spent(call.basis, state.sums)
        self._promises.bind(call, state)
        outcome = self._outcome_of(call)
        if outcome is not None:
            self._end(call, outcome)
        elif call.id.is_pooling and self._promises.is_lost(call, state):
            call.renew(random_name(self._node.transport, 8))

    def _leave_settled_session(self) -> None:
        """Free the masked sum once its result or its loss is committed. Until then, a next leader may need it."""
        state = self._commits.state
        pledge = self._pledge
        if pledge is None or pledge.step == state.sums:
            return
        nonce = pledge.client.session.nonce
        if nonce == self._answered or state.loss_of([nonce]) is not None:
            self._leave()

    def _outcome_of(self, call: GroupCall) -> Outcome | None:
        """The outcome that the committed state gives to the open call; None if the call has to wait."""
        # A forgery comes first, because the program must get no result from such a state.
        if (forgery := self._forgery()) is not None:
            return forgery
        # A result comes before a loss, because a sum that succeeds spends the value too.
        if (outcome := self.history.outcome(call, self._commits.state)) is not None:
            return outcome
        if (loss := self._promises.loss(call, self._commits.state)) is not None:
            return loss
        return self._kept(call)

    def _note_fork(self) -> None:
        """A value that was given in a replaced past is in no result of the new one, even if the versions fit."""
        state = self._commits.state
        call = self._open_call
        if call is not None and call.given_at is not None and is_replaced(state.lineage, self._stamp):
            call.given_at = _NO_VERSION
        self._stamp = stamp_of(state.lineage, state.version)

    def _forgery(self) -> RemoteProtocolError | None:
        """The error for a state that contradicts a model which the program has got; see given_models.py."""
        if not self.history.models.contradict(self._commits.state):
            return None
        return RemoteProtocolError(
            f"the leader {self._leader_name} has other weights for a result than this site was given, so a sum "
            "could show its update; if sites have restored backups, start this one again, and otherwise "
            "check the code on that host, and begin a new run with another name in run="
        )

    def _bind(self, pledge: SessionPledge[Client], members: Collection[str]) -> None:
        assert isinstance(pledge.vector, CallVector), "a group adds only the values of calls"
        assert pledge.step is not None, "a group counts its sums"
        seats = [seat for member, seat in self._consensus.seats.items() if member in members]
        self._promises.make(pledge.vector.call, pledge.step, members, seats)

    async def _object_to_absences(self, call: GroupCall, members: Collection[str]) -> SumObjection | None:
        """A site that was not in a lost sum stays out of its repetition, although it calls."""
        if is_promised_to(call, members):
            return None
        return await super()._object_to_absences(call, members)

    def _kept(self, call: GroupCall) -> StepResult | None:
        """The result from before a restart, if a new sum would take the step for which the round's update is masked."""
        state = self._commits.state
        if call.id.is_in_round and not call.sessions and self._pledges.is_begun(state.sums):
            return self.history.repeated(call.id, state)
        return None

    def _note_state(self) -> None:
        """Keep what a late call needs of a new state, and tell the user if it was made without this member."""
        state = self._commits.state
        if state.version == self._noted:
            return
        # Until `Commits.catch_up` has adopted a committed round, the state may be the empty one of a process that has
        # just started. All earlier means of the run would then count as missed.
        if self._consensus.committed is None or not self._commits.is_current:
            return
        self.history.keep_own_round(state, self.position)
        self._misses.look(self._standing, self._open_call)
        self._noted = state.version

    @property
    def _standing(self) -> ScriptStanding:
        """The script's part in the group, from which `MissWatch` finds the reason for a miss."""
        state = self._commits.state
        has_left_loop = self.position.stage > state.tally.stage
        if self.steps.is_leaving or has_left_loop or self.is_absent:
            return "staying out"
        if not self._has_entered:
            return "starting"
        if not self._has_called or (state.has_loops and self.position.round == NO_ROUND):
            return "joining"
        return "taking part"

    def note_ended_loops(self, stages: Collection[int]) -> None:
        """Record that the others have ended these loops for good, so that an open call for a round gets none."""
        call = self._open_call
        if call is not None and call.id.operation == "join" and call.id.position.stage in stages:
            call.has_ended = True

    def give_up_call(self, shortage: Shortage = "left", wait: SiteWait | None = None) -> None:
        """End the open call, because too few members are there for it. `wait`: see EndCall."""
        call = self._open_call
        if call is None:
            return
        call.shortage = shortage
        common = self._commits.state.common(call.id.position.stage)
        if call.has_ended and common is not None:
            # The program had left this loop in order before its restart. It needs only the model, and gets no error.
            self._end(call, common)
            return
        outcome = self.history.too_few(call, self._commits.state)
        if wait is not None and isinstance(outcome, TooFewMembers):
            outcome = self.planner.explained(outcome, wait)
        self._end(call, outcome)

    def _end(self, call: GroupCall, outcome: Outcome) -> None:
        """Give a call its outcome. This is the write that ends the program's wait in `Program._outcome`."""
        call.outcome = outcome
        if isinstance(outcome, StepResult) and call.id.is_pooling and call.is_in(outcome, self._node.seat):
            call.free()  # before the result is copied for the script
        # `report` may run before the program wakes. It then reports work, which must not have the age of the last one.
        if call.id.operation != "finish":
            self.timer.begin_work()
        self.seen_version = self._commits.state.newest_version
        self._node.notify_change()

    @property
    def _phase(self) -> Phase:
        """The phase by which the leader decides whether to add this member's value, or to wait for it; see `Phase`."""
        state = self._commits.state
        call = self._open_call
        if call is not None:
            return self.history.phase(call, state)
        # A program that has ended makes no further call, whichever results it has seen.
        if self.steps.is_leaving or self.has_made_last_call:
            return "leaving"
        # Before the first call, `seen_version` says nothing. The process keeps up as long as the group has committed no
        # result since it entered. Once there is one, the last rule makes it "away".
        if not self._has_called and not self.is_absent:
            if not self._has_entered:
                return "catching up"
            if self.history.entered == state.newest_version:
                return "working" if self.position.is_in_loop else "catching up"
        if self._call is not None:  # the call has its outcome, and its program is about to go on
            return "working"
        # A member that has missed the newest result works on an outdated one, so its next value is not worth a wait.
        if self.seen_version == state.newest_version and not self.is_absent:
            return "working"
        return "away"

    @property
    def _status(self) -> CallStatus:
        state = self._commits.state
        history = self.history
        # The history hears of a result only when the program gets it. A report in between must not say that this member
        # has fallen behind, since those that follow set the group's course.
        has_newest = self._call is not None and self._call.outcome is state.newest
        follows = history.follows(state) or (has_newest and state.newest_version > history.entered)
        call = self._open_call
        if call is None:
            return CallStatus(self._phase, state.version, self.position, follows)
        return CallStatus(
            self._phase,
            state.version,
            self.position,
            follows,
            call=call.id,
            ticket=call.ticket,
            is_unseen=history.is_unseen(call.id, state),
            has_ended=call.has_ended,
            has_abandoned=call.has_abandoned,
            has_given=call.id in self._given_starts,
            widened=call.widened if history.may_widen(call, state) else None,
            is_of_changed_model=call.is_of_changed_model,
            may_skip=call.may_skip,
            skipped=history.skipped,
            is_endless=history.waits_for_ever(call, state),
        )

    # -- reports -----------------------------------------------------------------------------------------------------

    async def report(self) -> None:
        """Adopt each committed state, and keep the leader informed, until this is cancelled."""
        try:
            while True:
                # This is read before the first wait, so that a change during any of them leads to another pass.
                looked = self._node.changes
                await self._commits.catch_up(self._node)
                self.departures.look()
                # The leader heeds only reports for its present state. These must not show a call that this state ends.
                self.settle()
                await self._let_short_work_end()
                await self.reporter.send_news(self._open_call, self.fewest)
                # The next pass follows a commit or an election (`ConsensusDriver._drive`), a change of the call
                # (`_open`, `_end`, `_close`) or of the position (`Program.move_to`, `Program.taking_place`), a change
                # of the links (`Node.linked_to`, `Node.lost`), or `_report_again`.
                await self._node.change(looked)
        finally:
            self._leave()  # erases the secrets of an open session

    async def _let_short_work_end(self) -> None:
        """Delay a report of work for a moment, in case the program makes its next call at once.

        Only one report is under way at a time, so that of short work would hold up that of the call by a round trip.
        A member that has missed the newest result reports at once, since the leader does not wait for it until then.
        """
        newest = self._commits.state.newest
        is_awaited = self._has_called and newest is not None and self._node.seat in newest.seats
        seconds = _SHORT_WORK_SECONDS - self.timer.seconds(is_calling=False)
        if is_awaited and seconds > 0:
            # `_open` ends this wait when it sets the next call, and `GroupMember.take_leave` when it sets `is_leaving`.
            await wait_while(self._node, lambda: self._phase == "working", seconds)

    def _report_again(self) -> None:
        self.reporter.repeat()

    @AskLoop.handler
    async def tell_of_loop(self, request: AskLoop, peer: Peer) -> LoopAnswer:
        """Tell a member that has left a loop early whether this one wants further rounds."""
        await self._consensus.asker(peer)
        # This script may be about to leave at the same line. `Program.end_loop` then moves the position on.
        await wait_while(self._node, lambda: self.position.stage == request.stage, _BREAK_SECONDS)
        # A loop that has ended for lack of members is unfinished, so its member wants rounds too.
        return LoopAnswer(self.position.stage == request.stage or self.history.shortage is not None)

    # -- requests of the leader --------------------------------------------------------------------------------------

    @EndCall.handler
    async def end_call(self, request: EndCall, peer: Peer) -> StateVersion:
        """End a call that enters no step. The leader gives only the reason, and this member finds the outcome."""
        call = await self._named_call(peer, request.ticket)
        if call is not None:
            match request.reason:
                case "passed":
                    self._end(call, self.history.stored(call, self._commits.state))
                case "too few":
                    self.give_up_call(request.shortage, request.wait)
                case "skipped" if call.id.is_in_round:
                    self._end(call, self.history.skip(call, self._commits.state))
                case "needed" if call.is_withdrawn:
                    self._end(call, needed_outlier(call))
        return StateVersion(self._commits.state.version)

    @JudgeCall.handler
    async def hear_verdict(self, request: JudgeCall, peer: Peer) -> StateVersion:
        """Take the leader's finding that the members' calls differ; see comparison.py."""
        call = await self._named_call(peer, request.ticket)
        if call is not None:
            if request.verdict == "types":
                if self.history.may_widen(call, self._commits.state):
                    call.convert(widened(call.layout))
            elif call.id.is_pooling:
                self._end(call, order_error(f"group.{call.id}"))
        return StateVersion(self._commits.state.version)

    @SitOut.handler
    async def leave_mean(self, request: SitOut, peer: Peer) -> StateVersion:
        """Withdraw a value that the leader has found to be an outlier. With masks, each member judges itself."""
        call = await self._named_call(peer, request.ticket)
        if call is not None and call.id.skips_outliers and not self._commits.is_masked:
            self.sit_out(call, request.excess)
        return StateVersion(self._commits.state.version)

    @RunRound.handler
    async def run_round(self, request: RunRound, peer: Peer) -> StateVersion:
        """End a call of `join` with the global model, and the round with which the program goes on."""
        call = await self._named_call(peer, request.ticket)
        state = self._commits.state
        if call is None or call.id.operation != "join":
            return StateVersion(state.version)
        common = state.common(call.id.position.stage)
        if common is not None and _may_go_on_with(request.round, common):
            call.next_round = request.round
            if request.round is not None:
                self.history.note_join(state)
            self._end(call, common)
        return StateVersion(state.version)

    @RefuseTree.handler
    async def refuse(self, request: RefuseTree, peer: Peer) -> StateVersion:
        """End a call in whose place the others make another one."""
        call = await self._named_call(peer, request.ticket)
        if call is not None:
            cause = difference_words(call, request)
            cure = "run the same program with the same model on each host, and make its calls in one order"
            self._end(call, InvalidTree(f"{cause}; {cure}"))
        return StateVersion(self._commits.state.version)

    @GiveUpSums.handler
    async def give_up(self, request: GiveUpSums, peer: Peer) -> StateVersion:
        """End a call without masks whose values cannot be added. Only a commit gives up a masked sum."""
        await self._consensus.obey(peer)
        call = self._open_call
        if not self._commits.is_masked and call is not None and call.ticket in request.sessions:
            self._end(call, InvalidTree(plain(request.reason[:MAX_REASON])))
        self._report_again()
        return StateVersion(self._commits.state.version)

    async def _named_call(self, peer: Peer, ticket: str) -> GroupCall | None:
        """The open call, if it has this ticket; a late request may be meant for an earlier one.

        Raises unless the peer leads.
        """
        await self._consensus.obey(peer)
        # `StepMembers.dismiss` drops a member's report before it asks, so the leader needs another in any case.
        self._report_again()
        self.settle()
        call = self._open_call
        if call is None or call.ticket != ticket:
            return None
        return call


def _may_go_on_with(round: int | None, common: StepResult) -> bool:
    """Whether a leader with this global model can have given that answer to `join`; see `LoopEntry`.

    The loop is over, or the others are still in the round whose mean is committed, or they are in the next one.
    """
    return round in (None, max(0, common.rounds - 1), common.rounds)
