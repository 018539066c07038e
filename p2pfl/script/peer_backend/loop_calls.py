"""The calls that an open loop of rounds makes to its group. They see the model only as flat bytes.

    join           gets the round with which to go on, at the start and after missed rounds
    round.average  adds this member's model to the mean of a round
    finish         ends the loop for all members

opening.py makes the calls before these. Each waits in `Program.ask`. The global model is not kept here, but read from
the committed state. So `common` may be another one after any wait, also while the script trains.
"""

import asyncio
import hashlib
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from p2pfl.errors import InvalidTree, SumLost, TooFewMembers, UserError
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.calls.call import GroupCall, OutlierTest
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.peer_protocol.calls.history import CallSkipped, MeanPassed, abandoned
from p2pfl.peer_protocol.calls.identity import SKIP, CallId, Position
from p2pfl.peer_protocol.calls.results import Loop, LoopEnd, StepResult
from p2pfl.peer_protocol.calls.step_messages import ABSENCES
from p2pfl.peer_protocol.member.member import GroupMember
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.peer_protocol.status.notices import MeanLost
from p2pfl.peer_protocol.status.run_notes import finished_note, joined_note
from p2pfl.script.backend.interface import GlobalModel, RoundMean, StartJudge, require_same_layout
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.backend.tree_calls import copy_tree
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.local.unended import RoundStart, StartFile
from p2pfl.script.peer_backend.outlier_scale import OutlierScale
from p2pfl.script.peer_backend.overlap import PeerOverlap
from p2pfl.script.peer_backend.program import Program
from p2pfl.script.stop_checks.large_update import MeanShare
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.absences.notices import QuietSiteAwaited
from p2pfl.sums.outliers import Excess
from p2pfl.sums.trees.changes import ChangeMeter
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.fragments import has_fragments
from p2pfl.sums.trees.layout import TreeBytes
from p2pfl.sums.trees.values import check_values
from p2pfl.sums.vectors import Vector
from p2pfl.system.offload import offload

__all__ = ["LoopCalls", "committed_model"]

_LONGEST_CHANGE = 1e29  # a sum refuses twice that as infinite


def committed_model(member: GroupMember, stage: int) -> StepResult:
    """The global model of the loop in this stage. Raises UserError."""
    common = member.state.common(stage)
    if common is None:
        raise UserError("the group no longer has this loop of rounds; give each loop a run of its own with run=")
    return common


class LoopCalls:
    """The `LoopBackend` among peers: one loop, as the next stage of a member's program."""

    def __init__(
        self,
        program: Program,
        settings: LoopSettings,
        starts: StartJudge | None,
        stage: int,
        form: FlatTree[Any],
        checks: TrainingChecks,
    ) -> None:
        """The group must have committed the start of the loop in this `stage`."""
        self.program = program
        self.node = program.member.node
        self.gate = program.noise.gate
        self.noise = program.noise
        self.stop = program.stop
        self.best = program.best
        self.stage = stage
        self.form = form
        self.checks = checks
        self.replayed: RoundStart | None = None
        """The start of the present round, if a restart runs that again for the local state; see unended.py."""
        self._settings = settings
        self._starts = starts
        self._member = program.member
        self._history = program.history
        self._lost_means = 0  # whose trainings are still in the model
        self._own_weight = 0.0  # of the last call for a mean, whose value the sum frees
        self._is_training_dropped = False
        self._deferred_since = math.inf  # on the event loop's clock, while the present round is deferred
        self._has_told_of_consent = False
        run = self._member.site.run
        self._meter = ChangeMeter(form.layout, self._facts.terms.statistics)
        self._scale = OutlierScale(run.journal_of_pledges(""), f"{self._facts.origin} {stage}")
        self._start_file: StartFile | None = None
        # With overlap, a round begins from the site's own training, which no global model brings back.
        if run.home is not None and not settings.overlap:
            self._start_file = StartFile(run.home, self.place, form.layout)

    # -- what the group has committed --------------------------------------------------------------------------------

    @property
    def common(self) -> StepResult:
        """The global model."""
        return committed_model(self._member, self.stage)

    @property
    def _facts(self) -> Loop:
        """The committed facts of this loop, which may stem from another member or from before a restart."""
        loop = self.common.loop
        assert loop is not None, "a common state has a loop"
        return loop

    @property
    def place(self) -> LoopPlace:
        home = self._member.site.run.home
        # The tally has only the number of this member's means, so the last of them was in that round or a later one.
        counted = self._own_means
        if counted and self.node.seat in self.common.seats:
            counted = self.common.rounds
        folder = None if home is None else str(home)
        is_replay = self.replayed is not None
        return LoopPlace(folder, self.stage, self._facts.origin, is_replay=is_replay, last_counted=counted)

    @property
    def round_start(self) -> GlobalModel:
        return self.replayed or self.common

    @property
    def overlap(self) -> PeerOverlap | None:
        return PeerOverlap(self) if self._settings.overlap else None

    @property
    def patience(self) -> float:
        return self._member.caller.steps.patience

    @property
    def why_no_global_model(self) -> str:
        return "with overlap, the sites have one model only at the end" if self._settings.overlap else ""

    @property
    def packed_size(self) -> int:
        return self.form.layout.nbytes

    def packed(self, content: TreeBytes) -> Vector:
        return self.form.layout.joined(content)

    def unpacked(self, packed: Vector) -> TreeBytes:
        return packed

    @property
    def _end(self) -> int:
        """The number of rounds after which the loop ends."""
        finish = self._history.finish_of(self.common)
        return self._settings.count if finish is None else min(self._settings.count, finish.rounds)

    @property
    def _is_over(self) -> bool:
        """Whether no further mean will be made: too few members are left, or the last one is committed."""
        return self._history.shortage is not None or self.common.rounds >= self._end

    def is_present(self, number: int) -> bool:
        """Whether the group's next mean is that of this round."""
        return number == self.common.rounds and not self._is_over

    def is_followed(self, number: int) -> bool:
        """Whether this is the present round, and another one follows."""
        return self.is_present(number) and number + 1 < self._end

    def is_overlapped(self, number: int) -> bool:
        """Whether a round's mean waits for the next round. The last one adds all, and so does one that is late."""
        if not self.is_present(number):
            return False
        return number + 1 < self._settings.count and has_fragments(self.form.layout)

    # -- calls -------------------------------------------------------------------------------------------------------

    async def round_after(self, last: int | None) -> int | None:
        self.replayed = None
        if last is None:
            number = await self._first_number()
        else:
            number = await self._number_after(last)
        if number is not None:
            self._lost_means = 0
            self.program.move_to(self.stage, number)
        else:  # a script that has caught the error of its mean must not come to a normal end either
            self._raise_if_abandoned()
        if last is None and self._starts is not None:
            self._starts.open_loop(number, self.common.rounds)
        return number

    def _raise_if_abandoned(self) -> None:
        """Raise RoundsAbandoned, unless the others have ended the run by `break`, and this member has its model."""
        shortage = self._history.shortage
        if shortage is not None and not (self._member.is_left_behind or self.noise.is_spent):
            raise abandoned(self.common.rounds, self._settings.count, shortage) from None

    async def _first_number(self) -> int | None:
        """The first round of this process, if any. After a restart, that may be one that has its mean."""
        # A program that has come to its end has left no round half done.
        is_resuming = self._former_end is None and not self._member.is_new and self.common.rounds > 0
        exchange = exchange_of(self.node)
        is_needed = exchange is not None and not exchange.rule.has_consented
        number = None
        # After the last mean, the others may still wait for this site in a pooled call of that round.
        if not self._is_over or (is_resuming and is_needed):
            number = await self._join()
        has_been_left = number is None and not self._is_over  # the others have left the loop early
        if is_resuming and self._start_file is not None and not has_been_left and self._history.shortage is None:
            self.replayed = self._start_file.read(self.common.rounds - 1)
        return number if self.replayed is None else self.replayed.rounds

    async def _number_after(self, last: int) -> int | None:
        """The next round, if any. A member that has had the group's last one goes on; any other asks the leader."""
        if self._start_file is not None:  # the local state has just been saved
            self._start_file.forget()
        if self._is_over:
            return None
        # The group is one round further if the mean of `last` is its latest. It is still in that round if this member's
        # call has failed or was cancelled. In both cases the member knows where the others are.
        if self.common.rounds - last in (0, 1):
            return self.common.rounds
        return await self._join()

    async def _join(self) -> int | None:
        """Ask the leader for the next round; None if the loop is over. `GroupCaller.run_round` takes the answer.

        The state does not tell it: the others may have left the loop, or need this member for a call after their mean.
        """
        identity = CallId("join", position=Position(self.stage))
        call = GroupCall(identity, has_ended=self._has_ended_before, has_abandoned=self._has_abandoned_before)
        if self._is_over:
            call.has_ended = True
            call.has_abandoned = False
            call.is_after_end = True
        try:
            with self.program.turn():
                self.program.move_to(self.stage)  # it is in no round now, so `LoopEntry` goes by the others' rounds
                await self.program.ask(call)
        except TooFewMembers:
            self._history.abandon_loop(call.shortage or "left")
            if call.shortage in ABSENCES:
                raise
        # The others may have a larger count than this script.
        if call.next_round is None or call.next_round >= self._end:
            return None
        return call.next_round

    def repeat_round(self, number: int) -> bool:
        if not self.is_present(number):  # the others have made it without this member
            return False
        self._lost_means += 1
        self.program.move_to(self.stage, number)
        return True

    async def pause(self, seconds: float) -> None:
        # A committed mean or `finish` ends this wait early, since the others then wait for this member.
        await wait_while(self.node, partial(self.is_present, self.program.position.round), seconds)

    def note_loaded(self, model: GlobalModel) -> None:
        self._history.note_model(model.rounds)
        if isinstance(model, StepResult):  # and not the start of a replayed round
            self._history.models.note(model)

    def note_training(self, *, is_first: bool) -> None:
        if is_first:
            self._tell_late_start()
        self.program.begin_round()

    @contextmanager
    def averaging(self) -> Iterator[None]:
        with self.program.turn(), self.program.taking_place():
            yield

    async def round_mean(self, read: Callable[[], FlatTree[Any]], weight: float) -> RoundMean:
        if self.replayed is not None:  # its mean is made, and the checks would compare the update with that
            return await self._replayed_mean(read, self.replayed.rounds)
        common = self.common
        is_present = common.rounds == self.program.position.round
        if self._start_file is not None and is_present and self._settings.has_state():
            await self._start_file.keep(RoundStart(common.content, common.rounds))
        call = await self.mean_call(read, weight, is_overlapped=False)
        call.may_skip = self._may_defer(weight)
        means_before = self._own_means  # for a member that is cut off during the wait; see below
        try:
            mean = await self.mean(call)
        except CallSkipped:
            self._note_deferral()
            return RoundMean(common, is_counted=False, is_deferred=True, is_withdrawn=weight > 0)
        self._deferred_since = math.inf
        if weight and call.is_watching:
            return RoundMean(mean, is_counted=False, is_withdrawn=True)
        if mean is None or call.given_at is None:
            return RoundMean(mean, is_counted=False)
        # A member that was cut off after it had added may get a later model. Only the tally then tells of its mean.
        is_tallied = 0 <= call.given_at < mean.version - 1 and self._own_means > means_before
        return RoundMean(mean, is_tallied or call.is_in(mean, self.node.seat))

    def _may_defer(self, weight: float) -> bool:
        """Whether this round may be run again for a value. In an endless loop, an outlier may withdraw its value."""
        # A spent budget never gives a weight again, and with overlap the script is a round ahead of its mean.
        if self.noise.is_spent or self._settings.overlap:
            return False
        return not weight or self._settings.is_endless

    def _note_deferral(self) -> None:
        self._deferred_since = min(self._deferred_since, asyncio.get_running_loop().time())
        planner = self._member.caller.planner
        if planner.is_needed(self.node.id) and not self._has_told_of_consent:
            self._has_told_of_consent = True
            self.node.emit(QuietSiteAwaited(planner.shown_folder))

    async def _replayed_mean(self, read: Callable[[], FlatTree[Any]], round: int) -> RoundMean:
        """The stored mean of a round, which may have the update from before the restart."""
        mean = await self.mean(await self.mean_call(read, 0, is_overlapped=False))
        return RoundMean(mean, mean is not None and mean.rounds == round + 1 and self.node.seat in mean.seats)

    @property
    def _own_means(self) -> int:
        """The number of this loop's committed means that include this member."""
        tally = self._member.state.tally
        return tally.count_of(self.node.id) if tally.stage == self.stage else 0

    def drop_training(self) -> None:
        """Add nothing in this round, since the global model replaces its training. The mean would get only zeros."""
        self._is_training_dropped = True

    async def mean_call(self, read: Callable[[], FlatTree[Any]], weight: float, *, is_overlapped: bool) -> GroupCall:
        """The call for this round's mean, with a value that is read and checked. Raises InvalidTree."""
        position = self.program.position
        skips = self._settings.outliers == "skip"
        # The weight 0 turns off the check of the numbers. With "skip", invalid ones make the member sit out and raise
        # nothing, so `_prepare_outlier_test` checks them instead.
        form, addend = await copy_tree(read, 0 if skips else weight)
        require_same_layout(form.layout, self.form.layout)
        name = SKIP if skips else ""
        call = GroupCall(
            CallId("round.average", form.layout.digest, name, position, 0, self._settings.bits, is_overlapped),
            form.layout,
            addend._replace(weight=weight),
            basis=self._basis_at(position),
            is_watching=not weight,
        )
        self._own_weight = weight
        is_dropped = self._is_training_dropped
        self._is_training_dropped = False
        if weight and is_dropped:
            call.withdraw()
        elif weight and skips:
            await self._prepare_outlier_test(call)
        if not call.is_watching:  # either branch above may have withdrawn the value
            await self._check_update(call)
        return call

    def _basis_at(self, position: Position) -> str:
        """The name that keeps a round's update out of a second sum, also after a restart; see sums/masked/pledges.py.

        After a lost mean, the member trains further under the same round number. That update is another one, so the
        number of lost means is part of the name. A restart loses this training, and that number with it.
        """
        basis = f"{self._facts.origin} {position.stage} {position.round} {self._lost_means}"
        return hashlib.blake2b(basis.encode(), digest_size=8).hexdigest()

    async def _prepare_outlier_test(self, call: GroupCall) -> None:
        """Measure the change that `CallVector.excess` judges. A member whose numbers cannot be added sits out now."""
        numel = call.layout.numel
        with suppress(InvalidTree):
            await offload(numel, check_values, call.layout, call.addend)
            norms = await offload(numel, self._meter.norms, call.addend.content, self.common.content)
            if sum(norms) < _LONGEST_CHANGE:
                call.outlier_test = OutlierTest(norms, self._scale.for_skipping.of())
                return
        self._member.caller.sit_out(call, Excess("numbers"))

    async def _check_update(self, call: GroupCall) -> None:
        """Show the trained model to the checks. Raises PolicyError."""
        await self.checks.check_update(
            call.addend.content,
            self.common.content,
            call.id.position.round,
            skips_outliers=call.id.skips_outliers,
        )

    async def mean(self, call: GroupCall) -> StepResult | None:
        """The global model after a round's mean; None if that is lost. Call it within the program's turn."""
        weight = self._own_weight
        try:
            common = await self.program.ask(call, self.form)
        except MeanPassed:  # they wait for this member in their next call, so that one must not get an old result
            return None
        except SumLost:
            self.node.emit(MeanLost(call.id.position.round))
            self._history.lose_mean()
            return None
        except TooFewMembers:
            self._history.abandon_loop(call.shortage or "left")
            if call.shortage in ABSENCES:  # the sites are enough and want to train, so their operators must decide
                raise
            self._raise_if_abandoned()
            return self.common
        self._lost_means = 0
        is_counted = call.is_in(common, self.node.seat)
        if is_counted:  # otherwise the last attempt may have had an outlier
            self._scale.for_skipping.note(call.outlier_test.others)
            await self._scale.save()
        if is_counted and weight and common.rounds == call.id.position.round + 1:  # a late member gets a later model
            # Without masks, or if it has fetched the result, a member does not know the total weight.
            total = self._member.commits.total_weight(common) or weight * len(common.seats)
            own = MeanShare(len(common.seats), weight / total, self._settings.momentum)
            with self.stop.judging(self.stage, common.rounds):
                self.checks.check_share(common.content, own)
        return common

    async def finish(self, rounds: int | None) -> None:
        await self.program.await_background()  # a pending mean has the program's turn
        if rounds is None:
            rounds = self.common.rounds
        last = LoopEnd(rounds, self._settings.count)
        with self.program.turn():
            await self.program.ask(GroupCall(CallId("finish", position=Position(self.stage)), finish=last))

    def close(self) -> None:
        end = LoopEnd(self.common.rounds, self._settings.count)
        if self._starts is not None and not self.stop.is_stopped:  # accepting the stop may need an edit of the script
            self._starts.end_loop(end.rounds, is_over=end.rounds >= self._end)
        deferred_seconds = asyncio.get_running_loop().time() - self._deferred_since
        if deferred_seconds >= GRACE_SECONDS and not (self._settings.is_endless or self._is_over):
            self._history.abandon_loop("weights")  # the loop has given up, and a restart must not take that for `break`
        # `_is_over` holds for each of the first three endings, so it means `finish` only after the other two.
        shortage = self._history.shortage
        if shortage is not None:
            # If the others have ended the run by `break`, a restart must not wait for them to continue it.
            self.program.end_loop(self.stage, end, "break" if self._member.is_left_behind else shortage)
        elif end.rounds >= end.count:
            self.program.end_loop(self.stage, end, "count")
        elif self._is_over:
            self.program.end_loop(self.stage, end, "finish")
        else:
            self.program.end_loop(self.stage, end, "break")

    def counts(self) -> MeansCounted | None:
        return self._member.counts_of(self.stage)

    # -- before a restart --------------------------------------------------------------------------------------------

    @property
    def _former_end(self) -> LoopEnd | None:
        """The point at which the program left this loop, if it had come to its end before this start."""
        program_end = self._member.program_end
        return None if program_end is None else program_end.loops.get(self.stage)

    @property
    def _has_ended_before(self) -> bool:
        """Whether this member's program has left the loop in its present round, as by `break`."""
        ended = self._former_end
        if self._settings.is_endless:  # only `finish` ends it
            return False
        return ended is not None and ended.rounds == self.common.rounds and self._settings.count <= ended.count

    @property
    def _has_abandoned_before(self) -> bool:
        """Whether its program has ended in that round without ending the loop, since too few members were left."""
        program_end = self._member.program_end
        return program_end is not None and program_end.version >= self.common.version and self._former_end is None

    @property
    def _number(self) -> int:
        """The number of this loop in the script, from 1. Loops have the odd stages."""
        return (self.stage + 1) // 2

    @property
    def _has_later_loop(self) -> bool:
        return any(each.call.position.stage > self.stage for each in self._member.state.loops)

    def _tell_late_start(self) -> None:
        """Say that the run is under way, in case the user has meant to begin a new one.

        A member that has crashed, or has a larger count, expects the rounds before, and is not told.
        """
        ended = self._former_end
        is_expected = not self._member.is_new and (ended is None or self._settings.count > ended.count)
        if self.common.rounds and not (is_expected or self._settings.is_endless):
            self.node.emit(joined_note(str(self._member.site.run), f"round {self.common.rounds + 1}"))
        if self._has_later_loop and ended is not None and self._settings.count > ended.count:
            cause = f"loop {self._number} has a larger count, but a later loop has begun, and would lack those rounds"
            self.gate.stop("changed_run", cause, "begin a new run with another name in run=")

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        if self.common.rounds and self._history.shortage is None and not self._has_later_loop:
            run = str(self._member.site.run)
            if self._number != 1:
                run = f"loop {self._number} of {run}"
            count = self._settings.count
            self.node.emit(finished_note(run, self.common.rounds, count, is_in_place=is_in_place, can_grow=True))
