"""The calls that a loop of rounds makes to its group. They see the model only as flat bytes."""

from __future__ import annotations

import hashlib
import math
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from p2pfl.errors import InvalidTree, SumLost, TooFewMembers, UserError
from p2pfl.group.calls.call import GroupCall, OutlierTest
from p2pfl.group.calls.history import SHORTAGE_WORDS
from p2pfl.group.calls.identity import SKIP, CallId, Position
from p2pfl.group.calls.results import Loop, LoopEnd, LoopTerms, StepResult
from p2pfl.group.local.state import LoopPlace
from p2pfl.group.loop.accidents import JudgedMean, OwnSample
from p2pfl.group.loop.backend import GlobalModel, RoundMean, require_same_layout
from p2pfl.group.loop.first_buffers import FirstBuffers
from p2pfl.group.loop.models import SharedModel
from p2pfl.group.loop.outlier_scale import OutlierScale
from p2pfl.group.loop.program import Program, copy_tree
from p2pfl.group.loop.settings import LoopSettings
from p2pfl.group.loop.training_checks import TrainingChecks
from p2pfl.group.loop.update_checks import VarianceCheck
from p2pfl.group.status.notices import (
    BuffersAveraged,
    LaterLoopBegun,
    MeanLost,
    ModelShared,
    RoundsAbandoned,
    RunFinished,
    RunJoined,
)
from p2pfl.offload import offload
from p2pfl.sums.outliers import Excess
from p2pfl.sums.trees.changes import ChangeMeter
from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.fragments import FRAGMENTS, has_fragments
from p2pfl.sums.trees.values import TreeAddend, check_values
from p2pfl.sums.vectors import hash_of
from p2pfl.text import joined

__all__ = ["LoopCalls"]

_WORD_BYTES = 4
_LONGEST_CHANGE = 1e29  # a sum refuses twice that as infinite


class LoopCalls:
    """The `LoopBackend` among peers: one loop, as the next stage of a member's program."""

    def __init__(self, program: Program, settings: LoopSettings) -> None:
        self.program = program
        self.node = program.member.node
        self.noise = program.noise
        self.stage = 0  # until `opening`
        self.form: FlatTree[Any]
        self._settings = settings
        self._member = program.member
        self._history = program.history
        self._lost_means = 0  # whose trainings are still in the model
        self._checks: TrainingChecks  # once the loop is open, like the next two
        self._scale: OutlierScale
        self._meter: ChangeMeter
        self._own_sample: OwnSample | None = None  # of the last call for a mean
        self._is_training_dropped = False

    # -- what the group has committed --------------------------------------------------------------------------------

    @property
    def common(self) -> StepResult:
        """The global model."""
        common = self._member.state.common(self.stage)
        if common is None:
            raise UserError("the group no longer has this loop of rounds; give each loop a run of its own with run=")
        return common

    @property
    def _facts(self) -> Loop:
        loop = self.common.loop
        assert loop is not None, "a common state has a loop"
        return loop

    @property
    def place(self) -> LoopPlace:
        home = self._member.site.run.home
        return LoopPlace(None if home is None else str(home), self.stage, self._facts.origin)

    @property
    def _end(self) -> int:
        """The number of rounds after which the loop ends."""
        finish = self._history.finish_of(self.common)
        return self._settings.count if finish is None else min(self._settings.count, finish.rounds)

    @property
    def _is_over(self) -> bool:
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

    @asynccontextmanager
    async def opening(self, model: SharedModel) -> AsyncIterator[None]:
        await self.program.await_background()
        with self.program.turn():
            model.is_former = self.program.resumes_former_loop
            self.stage = self.program.begin_loop(self._settings.count)
            yield
            self._tell_what_is_shared(len(model.frozen()))

    async def open(self, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms, checks: TrainingChecks) -> None:
        """Get the global model, which a new loop takes from the lowest seat."""
        name = hashlib.blake2b(msgspec.json.encode(terms), digest_size=12).hexdigest()
        identity = CallId("rounds", form.layout.digest, name, Position(self.stage))
        first = FirstBuffers(form.layout, addend.content, terms.statistics)
        await first.agree(self.program, self.stage)
        has_begun = self._member.state.common(self.stage) is not None  # then no leader gets this member's weights
        call = GroupCall(identity, form.layout, None if has_begun else TreeAddend(first.content, 1.0), terms=terms)
        own = await offload(form.layout.numel, form.layout.hash, first.content)
        try:
            common = await self.program.ask(call, form)
        finally:
            if first.exposure is not None and call.given_at is not None and self._member.commits.is_masked:
                self.node.emit(first.exposure)
        self.form = form
        statistics = self._facts.terms.statistics
        checking = partial(VarianceCheck, form.layout, first.content, statistics, self._settings.bits)
        variances = await offload(form.layout.numel, checking, overshoots=self._settings.momentum > 0)
        self._meter = ChangeMeter(form.layout, statistics)
        run = self._member.site.run
        self._scale = OutlierScale(run.journal_of_pledges(""), f"{self._facts.origin} {self.stage}")
        run.report_damage()
        self._checks = checks
        checks.begin(statistics, variances, self._scale)
        finish = self._facts.finish
        is_outdated = finish is not None and (self._settings.count > finish.count or common.rounds > finish.rounds)
        self._history.begin_loop(finish if is_outdated else None)
        await self._tell_of_replaced(own, common, first)

    async def _tell_of_replaced(self, own: str, common: StepResult, first: FirstBuffers) -> None:
        """`own`: the hash of the weights that this member has offered."""
        is_discarded = own != self._facts.first and own != await hash_of(common.content)
        if is_discarded and await self._member.site.run.note_discarded(self.stage):
            is_resuming = common.rounds > 0 and not self._member.is_new and self._former_end is None
            self._checks.note_replaced(first, common.content, is_resuming=is_resuming)
        if averaged := first.averaged_in(common.content):
            self.node.emit(BuffersAveraged(joined(averaged)))
            await self._member.site.run.note_discarded(self.stage)  # a restart needs no second warning

    def _tell_what_is_shared(self, frozen_tensors: int) -> None:
        layout = self.form.layout
        statistics = self._facts.terms.statistics
        buffers = sum(math.prod(leaf.shape) for at, leaf in enumerate(layout.leaves) if at in statistics)
        size = layout.nbytes
        if self._member.commits.is_masked:
            encoding = TreeEncoding(layout, True, True, self._settings.bits, statistics, is_model=True)
            size = _WORD_BYTES * encoding.planned().words
        if self._settings.overlap and has_fragments(layout):
            size //= FRAGMENTS
        self.node.emit(ModelShared(layout.numel - buffers, buffers, frozen_tensors, size))

    async def round_after(self, last: int | None) -> int | None:
        if (number := await self._number_after(last)) is not None:
            self.begin_round(number, is_repeated=False)
        return number

    async def _number_after(self, last: int | None) -> int | None:
        """The next round, if any. A member that has had the group's last one goes on; any other asks the leader."""
        if self._is_over:
            return None
        if last is not None and self.common.rounds - last in (0, 1):
            return self.common.rounds
        identity = CallId("join", position=Position(self.stage))
        call = GroupCall(identity, has_ended=self._has_ended_before, has_abandoned=self._has_abandoned_before)
        try:
            with self.program.turn():
                self.program.move_to(self.stage)
                await self.program.ask(call)
        except TooFewMembers:
            self._history.abandon_loop(call.shortage or "left")
        if call.next_round is None or call.next_round >= self._settings.count:
            return None
        return call.next_round

    def begin_round(self, number: int, *, is_repeated: bool) -> None:
        """`is_repeated`: whether the model still has the training of this round, whose mean was lost."""
        self._lost_means = self._lost_means + 1 if is_repeated else 0
        self.program.move_to(self.stage, number)

    def note_loaded(self, model: GlobalModel) -> None:
        assert isinstance(model, StepResult), "this back end has given it"
        self._history.note_model(model.rounds)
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
        call = await self.mean_call(read, weight, is_overlapped=False)
        means_before = self._own_means
        common = await self.mean(call)
        if common is None or call.given_at is None:
            return RoundMean(common, is_counted=False)
        # A member that was cut off after it had added may get a later model. Only the tally then tells of its mean.
        is_tallied = 0 <= call.given_at < common.version - 1 and self._own_means > means_before
        return RoundMean(common, is_tallied or call.is_in(common, self.node.seat))

    @property
    def _own_means(self) -> int:
        """The number of this loop's committed means that include this member."""
        tally = self._member.state.tally
        return tally.count_of(self.node.id) if tally is not None and tally.stage == self.stage else 0

    def drop_training(self) -> None:
        """Add nothing in this round, since the global model replaces its training. The mean would get only zeros."""
        self._is_training_dropped = True

    async def mean_call(self, read: Callable[[], FlatTree[Any]], weight: float, *, is_overlapped: bool) -> GroupCall:
        """The call for this round's mean. Raises InvalidTree."""
        position = self.program.position
        skips = self._settings.outliers == "skip"
        form, addend = await copy_tree(read, 0 if skips else weight)  # an outlier's numbers are checked below
        require_same_layout(form.layout, self.form.layout)
        # The basis keeps the same update out of a second sum, also after a restart.
        basis = f"{self._facts.origin} {position.stage} {position.round} {self._lost_means}"
        name = SKIP if skips else ""
        call = GroupCall(
            CallId("round.average", form.layout.digest, name, position, 0, self._settings.bits, is_overlapped),
            form.layout,
            addend._replace(weight=weight),
            basis=hashlib.blake2b(basis.encode(), digest_size=8).hexdigest(),
            is_watching=not weight,
        )
        self._own_sample = None
        is_dropped, self._is_training_dropped = self._is_training_dropped, False
        if weight and is_dropped:
            call.withdraw()
        elif weight and skips:
            await self._prepare_outlier_test(call)
        if not call.is_watching:
            await self._check_update(call)
        return call

    async def _prepare_outlier_test(self, call: GroupCall) -> None:
        """A member whose numbers cannot be added needs no test to sit out."""
        numel = call.layout.numel
        with suppress(InvalidTree):
            await offload(numel, check_values, call.layout, call.addend)
            norms = await offload(numel, self._meter.norms, call.addend.content, self.common.content)
            if sum(norms) < _LONGEST_CHANGE:
                call.outlier_test = OutlierTest(norms, self._scale.for_skipping.of())
                return
        self._member.caller.sit_out(call, Excess("numbers"))

    async def _check_update(self, call: GroupCall) -> None:
        start = self.common.content
        is_masked = self._member.commits.is_masked
        await self._checks.check_update(call.addend.content, start, call.id.position.round, relies_on_masks=is_masked)
        if is_masked:  # without masks, the leader looks for outliers
            self._own_sample = await self._checks.sample(call.addend, start, _fragment_of(call))

    async def mean(self, call: GroupCall) -> StepResult | None:
        """The global model after a round's mean; None if that is lost. Call it within the program's turn."""
        before = self.common  # the loop keeps it for as long anyway
        own, self._own_sample = self._own_sample, None
        try:
            common = await self.program.ask(call, self.form)
        except SumLost:
            self.node.emit(MeanLost(call.id.position.round))
            self._history.lose_mean()
            return None
        except TooFewMembers:
            self._history.abandon_loop(call.shortage or "left")
            return self.common
        self._lost_means = 0
        is_counted = call.is_in(common, self.node.seat)
        if is_counted:  # otherwise the last attempt may have had an outlier
            self._scale.for_skipping.note(call.outlier_test.others)
        if self._member.commits.is_masked and common.rounds == before.rounds + 1 == call.id.position.round + 1:
            await self._check_mean(call, before, common, own if is_counted else None)
        return common

    async def _check_mean(self, call: GroupCall, before: StepResult, after: StepResult, own: OwnSample | None) -> None:
        weight = self._member.commits.total_weight(after)
        members = len(after.seats)
        mean = JudgedMean(before.rounds, before.content, after.content, members, weight, _fragment_of(call), after)
        if (warning := await self._checks.find_outlier(mean, own if weight else None)) is not None:
            warning = replace(warning, is_skipping=call.id.skips_outliers)
            self._member.caller.episodes.warn_of_mean(warning, call.id.position, before)

    async def finish(self, rounds: int | None) -> None:
        await self.program.await_background()
        last = LoopEnd(self.common.rounds if rounds is None else rounds, self._settings.count)
        with self.program.turn():
            await self.program.ask(GroupCall(CallId("finish", position=Position(self.stage)), finish=last))

    def close(self, *, was_entered: bool) -> None:
        if not was_entered:
            self.program.move_to(self.stage - 1)
            return
        end = LoopEnd(self.common.rounds, self._settings.count)
        if (shortage := self._history.shortage) is not None:
            self.node.emit(RoundsAbandoned(end.rounds, end.count, *SHORTAGE_WORDS[shortage]))
            self.program.end_loop(self.stage, end, shortage)
        elif end.rounds >= end.count:
            self.program.end_loop(self.stage, end, "count")
        else:
            self.program.end_loop(self.stage, end, "finish" if self._is_over else "break")

    # -- before a restart --------------------------------------------------------------------------------------------

    @property
    def _former_end(self) -> LoopEnd | None:
        program_end = self._member.program_end
        return None if program_end is None else program_end.loops.get(self.stage)

    @property
    def _has_ended_before(self) -> bool:
        """Whether this member's program has left the loop in its present round, as by `break`."""
        ended = self._former_end
        return ended is not None and ended.rounds == self.common.rounds and self._settings.count <= ended.count

    @property
    def _has_abandoned_before(self) -> bool:
        """Whether its program has ended in that round without ending the loop, since too few members were left."""
        program_end = self._member.program_end
        return program_end is not None and program_end.version >= self.common.version and self._former_end is None

    @property
    def _number(self) -> int:
        """That of this loop in the script, from 1."""
        return (self.stage + 1) // 2

    @property
    def _has_later_loop(self) -> bool:
        return any(each.call.position.stage > self.stage for each in self._member.state.loops)

    def _tell_late_start(self) -> None:
        """A member that has crashed, or has a larger count, expects the rounds before. Any other may mean a new run."""
        ended = self._former_end
        is_expected = not self._member.is_new and (ended is None or self._settings.count > ended.count)
        if self.common.rounds and not is_expected:
            self.node.emit(RunJoined(str(self._member.site.run), f"round {self.common.rounds + 1}"))
        if self._has_later_loop:
            self.node.emit(LaterLoopBegun(self._number))

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        if self.common.rounds and self._history.shortage is None and not self._has_later_loop:
            run = str(self._member.site.run)
            run = run if self._number == 1 else f"loop {self._number} of {run}"
            self.node.emit(RunFinished(run, self.common.rounds, self._settings.count, is_in_place).as_told())


def _fragment_of(call: GroupCall) -> int | None:
    return call.id.position.round % FRAGMENTS if call.id.is_overlapped else None
