"""A script's calls of `group.average` and `group.sum` in a course; see adder.py for the other side.

A call sends no request. It appears in the script's report, and waits. The adder then asks for the value, which the
`CallMember` gives, and sends the result to `take_answer`.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from p2pfl.errors import (
    ConfigError,
    ImpossibleValue,
    InvalidTree,
    P2pflError,
    PolicyError,
    SumLost,
    SumOverflow,
    TooFewMembers,
    UserError,
    require,
)
from p2pfl.node.events import Note
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.history import SHORTAGE_WORDS
from p2pfl.peer_protocol.calls.identity import CallId, Position, order_error
from p2pfl.peer_protocol.calls.step_messages import Shortage
from p2pfl.peer_protocol.member.site_rules import check_share, gated
from p2pfl.peer_protocol.status.absences import AbsenceWatch
from p2pfl.peer_protocol.status.notices import MeanLost, ScriptWarning, missing_result, old_result
from p2pfl.script.backend.best_models import BestModels
from p2pfl.script.backend.empty_result import LastResult, empty_result
from p2pfl.script.backend.noise import GroupNoise
from p2pfl.script.backend.number_names import NumberNames
from p2pfl.script.backend.run_stop import RunStop
from p2pfl.script.backend.tree_calls import SECOND_CALL, TreeCall, UnnamedCalls, copy_tree, read_at_once
from p2pfl.script.course_backend.pooling.call_member import CallMember, StageRouter
from p2pfl.script.course_backend.pooling.cancelled_mean import CancelledMean
from p2pfl.script.course_backend.pooling.received import ReceivedClaims
from p2pfl.script.course_backend.pooling.reporter import ProgressReporter
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import (
    AnswerCall,
    AskOutcome,
    CallOutcome,
    KnownOutcome,
    NewsTaken,
    PooledCall,
    RevealedSum,
    ScriptPlace,
    ScriptStage,
)
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.script.course_backend.run.results import ScriptResults, packed, unpacked
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.sums.absences.notices import QuietSiteAwaited
from p2pfl.sums.exact.messages import bulk
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.numbers import converted
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.text import plain

__all__ = ["CourseProgram"]


class _CallResult(NamedTuple):
    """The outcome that a call gives to the script."""

    outcome: CallOutcome
    is_counted: bool
    """Whether the value that the script has just passed is in it."""


@dataclass(eq=False, kw_only=True)
class CourseProgram:
    """The `MemberProgram` of a site with a seat."""

    meeting: ScriptMeeting
    progress: ProgressTable
    stored: ScriptResults
    missed: EndWatch
    tasks: NodeTasks
    floors: SiteMinimums
    noise: GroupNoise
    stop: RunStop
    best: BestModels

    def __post_init__(self) -> None:
        self.report = ProgressReporter(self.meeting, self.progress, self.tasks, self.floors)
        self.cancelled_mean = CancelledMean(self.report)
        self.last: LastResult | None = None
        self.last_outcome: CallOutcome | None = None
        """The outcome of the last pooled call that had a result."""
        self.shortage: Shortage | None = None
        """The reason why the loop is ending before its last round, if too few sites are left in it."""
        self.lost_round: int | None = None
        """The round whose mean is lost. The course names it, and the start of the next training clears it."""
        self.repeated_round: int | None = None
        """The round that this process has run again, although it has its mean; see site/repeats.py."""
        self.results = self.stored.history
        self.is_round_void = False
        """Whether the present round has ended without a mean, and its further calls without a result."""
        self.received = ReceivedClaims(needs_all_sites=self.floors.needs_all_sites)
        self._node = self.meeting.node
        self._course = self.meeting.course
        self._home = self.meeting.home
        self._names = NumberNames(self._node)
        self._member = CallMember(self.meeting, self.progress, gated(self.floors, self.noise.gate), self._note_revealed)
        self._answer: CallOutcome | None = None  # This is the adder's answer to the open call.
        self._is_calling = False
        self._cancelled: tuple[ScriptPlace, PooledCall] | None = None  # The script may try this call again.
        self._unnamed = UnnamedCalls()
        self._absences = AbsenceWatch(self._node)
        self._has_told_of_own_models = False
        self._has_told_of_consent = False
        self.is_awaited_as_quiet = False
        """Whether this site's latest weight in a loop was 0, and it has not consented to being left out."""
        self._has_told_of_share = False
        self._node.add(self, StageRouter(self._member))

    @property
    def step(self) -> int:
        return self.stored.step

    @property
    def leader(self) -> str | None:
        """The first site in the last pooled result."""
        return None if self.last_outcome is None else self.last_outcome.ids[0]

    @property
    def _is_in_endless_loop(self) -> bool:
        return self._home.facts.has_no_count and self.report.place.stage is ScriptStage.LOOP

    def begin_round(self) -> None:
        self.is_round_void = False
        self._names.begin_round()
        self._unnamed.begin_round()

    def warn(self, sentence: str) -> None:
        self._node.emit(ScriptWarning(sentence))

    def note(self, sentence: str) -> None:
        self._node.emit(Note(sentence))

    def note_lost(self, round: int) -> None:
        """See `ScriptHooks.note_lost`."""
        self.lost_round = round
        # A node that is stopping has dropped its answer, so it takes any repeated request for that of a lost sum.
        if self.report.told.exit is None:
            self._node.emit(MeanLost(round))

    def _note_revealed(self, held: RevealedSum) -> None:
        self.received.forget_older()  # The sites of that sum have compared them.
        self.report.tell(held=held)

    def admit_weight(self, weight: float) -> None:
        """Raise PolicyError for the weight 0 without consent, unless a later round may bring a weight."""
        floors = self.floors
        if self.report.place.stage is not ScriptStage.LOOP or self.noise.is_spent:
            floors.admit_weight(weight)
            return
        self.is_awaited_as_quiet = not (weight or floors.absences is None or floors.absences.has_consented)
        if self.is_awaited_as_quiet and not self._has_told_of_consent:
            self._has_told_of_consent = True
            self._node.emit(QuietSiteAwaited(self.meeting.shown_folder))

    def withdraws_for(self, error: object) -> bool:
        """Whether a value that is refused in the middle of its sum counts as the weight 0, in place of this error.

        In a service, one site may get nearly all new rows of a round, and that must not end a loop without a count.
        """
        is_unequal = isinstance(error, PolicyError) and error.rules == ("unequal_sums",)
        if not (is_unequal and self._is_in_endless_loop):
            return False
        if not self._has_told_of_share:
            self._has_told_of_share = True
            self.warn(f"a value of this site gets the weight 0, since {error}")
        return True

    @contextmanager
    def turn(self) -> Iterator[None]:
        """The block of one call. Calls are matched by their order, so a second one meanwhile raises UserError."""
        if self._is_calling:
            raise UserError(SECOND_CALL)
        self._is_calling = True
        try:
            yield
        finally:
            self._is_calling = False
            self.report.timer.begin_work()

    # -- a call of the script ----------------------------------------------------------------------------------------

    async def call[TreeT](self, asked: TreeCall[Any], read: Callable[[], FlatTree[TreeT]]) -> TreeT:
        operation = asked.operation
        if operation not in ("average", "sum"):
            raise ConfigError("group.start_from works only among peers; leave it to group.rounds, which shares weights")
        require(
            self._course.shape.noise.plain,
            f"group.{operation} would get around the noise of [privacy]; leave the call out, or use RecordNoise",
        )
        self.report.confirm_exit()
        with self.turn(), self._taking_place():
            if self.cancelled_mean.rest is not None:
                read = read_at_once(read)
                await self.cancelled_mean.resume()
            place = self.report.place
            if place.is_in_round:
                self._tell_of_own_models()
            form, addend = await copy_tree(read, asked.weight)
            asked.check_weight(form.layout)
            if place.stage is ScriptStage.LOOP:
                self._unnamed.note(asked, form.layout)
            weight = await self.noise.before_call(operation, asked.tree, asked.weight)
            self.admit_weight(weight)
            addend = addend._replace(weight=weight)
            call = self._checked_call(asked, place, form)
            self._pass_cancelled(call)
            # The adder reads this beside the call, which it is no part of: sites that differ in it must still meet.
            is_changed = await asked.scores_changed_model(call.curves, weight)
            if is_changed != self.report.told.is_of_changed_model:  # Each report costs a message.
                self.report.tell(is_of_changed_model=is_changed)
            outcome, is_counted = await self._noted_result(call, addend)
        self.last = _as_result(outcome, form, is_counted=is_counted)
        tree: TreeT = self.last.form.rebuilt(self.last.content)
        return tree

    @contextmanager
    def _taking_place(self) -> Iterator[None]:
        """Move the script to its next place after the block, even if the call fails: the others have made theirs."""
        stage = self.report.place.stage
        try:
            yield
        finally:
            place = self.report.place
            may_repeat = self._cancelled is not None and self._cancelled[0] == place
            if place.stage is stage and not may_repeat:  # Another task may have left the loop.
                place = _following(place)
            self.report.tell(place=place, call=None, held=None)

    def _pass_cancelled(self, call: PooledCall) -> None:
        """Let a cancelled call take its place after all, unless this one repeats it."""
        place = self.report.place
        if self._cancelled is not None and self._cancelled[0] == place and self._cancelled[1] != call.widened:
            self.report.tell(place=_following(place))
        self._cancelled = None

    def _checked_call(self, asked: TreeCall[Any], place: ScriptPlace, form: FlatTree[Any]) -> PooledCall:
        """Describe a call for the adder. Raises InvalidTree."""
        identity = CallId(asked.operation, name=asked.name, position=Position(place.stage, place.round))
        curves = tuple(self._names.names_in(identity, form.layout).items())
        try:
            return PooledCall("sum" if asked.operation == "sum" else "average", asked.name, _text(form), curves)
        except ImpossibleValue as error:
            raise InvalidTree(f"in this topology, {error}; train a model with group.rounds") from None

    # -- the sum of the weights, which `round.average` makes in some courses of gossip -------------------------------

    async def pool_weights(self, weight: float) -> tuple[float, set[int]]:
        """The mean of the sites' weights in this round, and the seats that have the weight 0.

        If the sum fails, the mean is 0. No site can scale its change then, so none adds anything.
        """
        flat = FlatTree.of(float(weight))
        call = PooledCall("sum", "the weights of round.average", _text(flat))
        with self._taking_place():
            outcome = self.stored.at(self.report.place, call)
            if outcome is None:
                # A site with the weight 0 only watches the call, so the outcome lists it as idle.
                outcome, _ = await self._ask_adder(call, TreeAddend(flat.content, float(weight > 0)))
        if outcome.call.name != call.name:  # The others make a call before their mean, which this script lacks.
            raise order_error("round.average")
        if not outcome.seats:
            if weight:
                self._tell_of_dropped_update(call, outcome)
            return 0.0, set(self._course.sites)
        pooled: float = flat.rebuilt(np.frombuffer(outcome.content, np.uint8))
        if self._course.is_masked:
            self._check_share(weight, pooled)
        # Gossip also mixes the unchanged models of these seats, so they count in the mean, with the weight 0.
        idle = {*outcome.idle, *outcome.left}
        return pooled / (len(outcome.seats) + len(idle)), idle

    def _check_share(self, weight: float, total: float) -> None:
        """Judge a weight of gossip before it scales the change. Raises PolicyError.

        Each neighbourhood's sum is judged again. But by then the change is in this site's own model, and one that
        outweighs all others would still show in the sums of the next round.
        """
        self.floors.admit_share(weight, cover=total - weight)
        check_share(self.noise.gate, weight / total)

    # -- the result of a call ----------------------------------------------------------------------------------------

    async def _noted_result(self, call: PooledCall, addend: TreeAddend) -> _CallResult:
        """`_result`, with a note of what the script gets in the end. Any field of an answer can decide that."""
        place = self.report.place
        if self.is_round_void and place.stage is ScriptStage.LOOP:
            return _CallResult(self._without_result(CallOutcome(place, call)), is_counted=False)
        if not self._course.has_server:  # In gossip, each side of a split has results of its own.
            return await self._result(call, addend)
        if place.round == self.report.told.deferred_round:
            # The others are past this call, or will not get there before the mean. So the adder is not asked.
            stored = self.stored.at(place, call)
            if stored is None or stored.call.widened != call.widened:
                stored = CallOutcome(place, call, cause="empty")
            return _CallResult(stored, is_counted=False)
        try:
            result = await self._result(call, addend)
        except P2pflError:
            self.received.note_result(place, None)
            raise
        # The others may have had a result there that a restored server lacks. That is no contradiction.
        has_missed = self._may_be_passed(place) and not result.outcome.seats
        self.received.note_result(place, result.outcome if result.outcome.is_result and not has_missed else None)
        return result

    async def _result(self, call: PooledCall, addend: TreeAddend) -> _CallResult:
        """Get a call's result from the folder or from the adder. Raises the call's failure."""
        place = self.report.place
        # The folder comes first: a call that a restart repeats must give its old result, whatever has happened since.
        stored = self.stored.at(place, call)
        if stored is not None and stored.call.widened == call.widened:
            if stored.seats:
                self._tell_of_stored(stored)
                self.last_outcome = stored
            return _CallResult(stored, is_counted=False)
        if self.shortage is not None and place.stage is ScriptStage.LOOP:
            cause, cure = SHORTAGE_WORDS[self.shortage]
            raise TooFewMembers(f"{call} has no result, since this round has no mean: {cause}; {cure}")
        outcome, was_given = await self._ask_adder(call, addend)
        if outcome.call.widened != call.widened:
            difference = call.layout.difference(outcome.call.layout) or f"they call {plain(str(outcome.call))}"
            raise InvalidTree(f"{call} differs from that of the others: {difference}; make the same calls")
        if outcome.cause == "calls differ":
            raise order_error(call)
        if outcome.cause == "empty":
            return _CallResult(outcome, is_counted=False)
        if not outcome.seats:
            return _CallResult(self._after_failure(call, outcome), is_counted=False)
        if outcome.place != place:  # The adder has forgotten this round's result, and has given a later one's.
            return _CallResult(self._without_result(outcome), is_counted=False)
        self.last_outcome = outcome
        self._tell_of_absent(outcome)
        self._tell_of_leavers(outcome)
        if not was_given and self.meeting.seat not in outcome.idle:
            self._tell_of_stored(outcome)
        # The id alone is no proof: the result may have this site's value from before a restart.
        is_counted = was_given and self._node.id in outcome.ids
        return _CallResult(outcome, is_counted)

    async def _ask_adder(self, call: PooledCall, addend: TreeAddend) -> tuple[CallOutcome, bool]:
        """Return the adder's answer, and whether it has asked this process for the value."""
        place = self.report.place
        own = GroupCall(call.identity(place), call.layout, addend, is_watching=not addend.weight)
        leaving = self.report.told.exit
        model = await self.received.model_claim(has_left_loop=leaving is not None and not leaving.is_forced)
        self._announce(call, own, model)
        try:
            has_ended = await self._await_answer(call, own)
        except asyncio.CancelledError:
            if own.given_at is None and not place.is_in_round:  # As among peers, the others still wait for that call.
                self._cancelled = place, call.widened
            raise
        finally:
            self._member.close()
        if not has_ended:
            return CallOutcome(place, call, failure="the run has finished, and the others have left"), False
        if self.withdraws_for(own.outcome):
            return await self._ask_adder(call, addend._replace(weight=0.0))
        if isinstance(own.outcome, P2pflError):
            raise own.outcome
        assert self._answer is not None, "the wait has ended"
        await self.stored.keep(self._answer)
        return self._answer, own.given_at is not None

    def _announce(self, call: PooledCall, own: GroupCall, model: bytes) -> None:
        """Make the value ready for the adder's requests, and put the call into the report. `model`: a claim."""
        report = self.report
        self._answer = None
        self._member.open(report.place, own, self.received.result_claims() + model)
        report.end_work(own.id)
        report.tell(call=call, ticket=report.told.ticket + 1, adds=not own.is_watching, model=model)

    async def _await_answer(self, call: PooledCall, own: GroupCall) -> bool:
        """Wait until the call has an answer or an error. Returns False if nobody is left to answer."""
        seconds = None
        if self._home.facts.has_left:  # After a run that this site has seen to its end, nobody has a reason to return.
            seconds = self._course.shape.settings.rejoin_seconds
        with self._node.waiting(lambda: f"the result of {call}{self.missed.advice()}"):
            while not (self._answer or own.outcome):
                # `take_answer` writes the answer, and `CallMember._fail` writes an error into `own.outcome`.
                # `EndWatch` ends this wait when it has taken the results.
                await self.tasks.until(lambda: self._answer or own.outcome or self._after_the_end(call), seconds)
                self._answer = self._answer or self._after_the_end(call)
                if not (self._answer or self._node.peers):
                    return False
        return True

    def _after_the_end(self, call: PooledCall) -> CallOutcome | None:
        """The outcome of a call in a run that the others have finished; None while it may still get one from them."""
        if not self.missed.has_results:
            return None
        place = self.report.place
        stored = self.stored.for_straggler(place, call)
        # In gossip, the script that has finished may only have had fewer calls than those that are still at work.
        is_final = self._course.has_server or place.is_in_round or self.missed.is_alone
        if stored is None and is_final:
            return CallOutcome(place, call, failure="the run has finished without it")
        return stored

    def _may_be_passed(self, place: ScriptPlace) -> bool:
        """Whether sites that have restarted may never come to a call: after a lost mean, or in a repeated round."""
        return place.is_after_loss or place.round == self.repeated_round

    def _after_failure(self, call: PooledCall, failed: CallOutcome) -> CallOutcome:
        """Raise the error of a call that has failed, unless the loop must go on without its result."""
        is_passed = self._may_be_passed(failed.place) and failed.cause == "too few"
        if is_passed or self.meeting.is_cut(failed.place.round):
            return self._without_result(failed)
        if self._is_in_endless_loop and failed.cause != "overflow":  # The loop itself ends for a lasting absence.
            return self._without_result(failed)
        if failed.absence is not None:
            raise TooFewMembers(f"{call} has no result without {failed.absence.words(self.meeting.shown_folder)}")
        failure = plain(failed.failure)
        if failed.cause == "overflow":
            raise SumOverflow(failure)
        if failed.cause == "lost":
            raise SumLost(f"{call} is lost while its masks came off ({failure}); do not pass the same values again")
        raise TooFewMembers(f"{call} has no result, since {failure}; let enough sites make it, each with a weight")

    def _without_result(self, outcome: CallOutcome) -> CallOutcome:
        """The outcome without contributors. An endless loop must expect such ones, so only another gets a note."""
        if not self._home.facts.has_no_count:
            self._node.emit(missing_result(str(outcome.call)))
        return replace(outcome, seats=(), ids=(), content=b"", cause="empty")

    # -- warnings ----------------------------------------------------------------------------------------------------

    def _tell_of_dropped_update(self, call: PooledCall, failed: CallOutcome) -> None:
        if self.meeting.is_cut(failed.place.round):  # The update of such a round is not sent anyway.
            return
        cause = plain(failed.failure) or "the sites make other calls"
        self.warn(f"round {failed.place.round + 1} drops this site's update, as {call} has failed: {cause}")

    def _tell_of_stored(self, outcome: CallOutcome) -> None:
        # Every restart repeats the calls before the loop, and no call waits for a newcomer.
        if outcome.place.stage is not ScriptStage.BEFORE and self.meeting.seat in outcome.expected:
            self._node.emit(old_result(str(outcome.call)))

    def _tell_of_leavers(self, outcome: CallOutcome) -> None:
        """Warn of a result with the value of a site that has left the loop, and so has an older model."""
        leavers = set(outcome.left).intersection(outcome.seats)
        # If most sites have left the loop, they have ended the run, and have its last model.
        if leavers and 2 * len(outcome.left) <= len(outcome.callers):
            self.warn(
                f"the result of {outcome.call} includes {self.progress.names(leavers)}, which has left the loop "
                "with an older model; for a score of the final model, pass weight=0 at such a site"
            )

    def _tell_of_absent(self, outcome: CallOutcome) -> None:
        absent = outcome.absent
        missing = [self._node.members.name_of_seat(seat) for seat in self._course.sites if seat in absent]
        self._absences.note(str(outcome.call), missing)

    def _tell_of_own_models(self) -> None:
        if not (self._course.has_server or self._has_told_of_own_models):
            self._has_told_of_own_models = True
            self.note(
                "in gossip, a number that is pooled within a round describes the sites' own models, and the agreed "
                "model can score far worse; to score that one, evaluate and pool after the loop"
            )

    # -- the adder's requests ----------------------------------------------------------------------------------------

    @AnswerCall.handler
    async def take_answer(self, request: AnswerCall, peer: Peer) -> NewsTaken:
        await self._member.obey(peer)  # Otherwise any linked node could forge a result.
        # The adder sends an answer again if its receipt was lost, and by then the script may be in its next call.
        if request.place == self.report.place and self._answer is None:
            self._answer = unpacked(request.outcome, request.content)
            self._node.notify_change()
        return NewsTaken()

    @AskOutcome.handler
    async def pass_on(self, request: AskOutcome, peer: Peer) -> KnownOutcome:
        """Give a new adder of gossip a result of the one before; see `ScriptAdder._ask_those_ahead`."""
        await self._member.obey(peer)
        known = self.stored.for_straggler(request.place, request.call)
        if known is None:
            return KnownOutcome(None, bulk(b""))
        return KnownOutcome(*packed(known))


def _following(place: ScriptPlace) -> ScriptPlace:
    return replace(place, calls=place.calls + 1)


def _as_result(outcome: CallOutcome, form: FlatTree[Any], *, is_counted: bool) -> LastResult:
    """An outcome in the containers and types of the script's own tree."""
    if not outcome.seats:
        return empty_result(form, is_mean=outcome.call.operation == "average")
    # The adder may have chosen wider types for single numbers, since the sites' types may differ.
    content, fractions = converted(np.frombuffer(outcome.content, np.uint8), outcome.call.layout, form.layout)
    return LastResult(form.with_fractions(fractions), content, outcome.ids, is_counted, fractions)


def _text(flat: FlatTree[Any]) -> str:
    """The layout of a tree, for `PooledCall.leaves`."""
    return flat.layout.encoded.tobytes().decode()
