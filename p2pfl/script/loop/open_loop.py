"""The rounds of a loop that has its global model, at the rank that has the node. `GroupRounds` drives them.

A script may cancel `round.average`, or catch its error, and go on. So the phase is set before each of its waits, and
tells `next_round` where to go on from.

phases.py has the phases of the loop, and backend/interface.py what it needs from a topology. skips.py decides when a
site adds nothing, and how long it pauses if the mean then has to wait for it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

from p2pfl.errors import UserError
from p2pfl.node.events import Note
from p2pfl.script.backend.interface import GlobalModel, LoopBackend, PendingMean, RoundMean
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.backend.tree_calls import ReadOnce
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.local.unended import RoundStart
from p2pfl.script.loop.best_round import BestObstacles, BestRound
from p2pfl.script.loop.phases import (
    FragmentDue,
    LoopClosed,
    LoopEntered,
    LoopPhase,
    RoundAveraging,
    RoundDeferred,
    RoundLost,
    RoundTraining,
)
from p2pfl.script.loop.script_state import ScriptState
from p2pfl.script.loop.skips import RoundEnd, RoundSkips
from p2pfl.script.stop_checks.dropped_change import FrozenCheck
from p2pfl.script.stop_checks.local_average import LocalAverageCheck
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes

__all__ = ["BEING_ENTERED", "LOOP_ENDED", "ModelAccess", "OpenLoop", "round_is_over"]

BEING_ENTERED = "this loop of rounds is being entered; iterate over it in one task"
LOOP_ENDED = "this loop of rounds has ended; call group.rounds again for another one"
_FRAGMENTS_DROPPED = (
    "this loop with overlap was left early, so parts of the model lack up to four rounds of training; to stop early "
    "and keep them, call group.finish() in place of break"
)


def round_is_over(number: int) -> UserError:
    return UserError(f"round {number + 1} is over; call round.average() once in each round")


class ModelAccess(NamedTuple):
    """Reads and writes the site's whole model, which may be spread over several ranks."""

    copy: Callable[[], FlatTree[Any]]
    borrow: Callable[[], FlatTree[Any]]
    put: Callable[[FlatTree[Any], TreeBytes], Awaitable[None]]
    put_last: Callable[[FlatTree[Any], TreeBytes], None]


class OpenLoop:
    """Rounds count from 0."""

    def __init__(
        self,
        backend: LoopBackend,
        script: ScriptState,
        settings: LoopSettings,
        access: ModelAccess,
        frozen: FrozenCheck,
        averages: LocalAverageCheck,
    ) -> None:
        self.form = backend.form
        self.taken = backend.common
        """The global model that was loaded last, whole or in a fragment."""
        self._skips = RoundSkips(backend, settings)
        self.best = BestRound(backend, has_own_layers=script.local.has_layers())
        self._backend = backend
        self._script = script
        self._settings = settings
        self._access = access
        self._frozen = frozen
        self._averages = averages
        self._model = script.model
        self._checks = backend.checks
        self._noise = backend.noise
        self._phase: LoopPhase = LoopEntered()
        self._finishing: int | None = None  # the round in which the script has called `finish`

    @property
    def is_closed(self) -> bool:
        return isinstance(self._phase, LoopClosed)

    @property
    def place(self) -> LoopPlace:
        return self._backend.place

    @property
    def obstacles(self) -> BestObstacles:
        return BestObstacles(self._backend.why_no_global_model, self.best.obstacle)

    # -- the start of a round ----------------------------------------------------------------------------------------

    async def end_round(self) -> None:
        """Call it before the local state is saved."""
        await self.best.end_round()
        self._charge_local_state()

    def _charge_local_state(self) -> None:
        """Charge the steps of DP-SGD that outlast this round, in the local state or, with overlap, in the model.

        The local state is saved only after a mean, so only steps since that mean can be uncharged.
        """
        is_kept = self._script.local or self._settings.overlap
        if is_kept and not isinstance(self._phase, RoundTraining):
            self._noise.before_save()

    async def next_round(self, *, is_first: bool) -> int | None:
        """Load the weights of the next round, and return its number; None if the loop has ended."""
        backend = self._backend
        self._script.refuse_edit(backend.gate)
        training = await (self._from_global_model(last=None) if is_first else self._next_training())
        await self.best.catch_up(backend.common.rounds if training is None else training.number)
        if training is None:
            await backend.stop.confirm()  # before `close`, which would record the loop as finished
            return None
        backend.stop.raise_if_stopped()
        self._script.check_saved(backend.gate)  # a scheduler may have stepped after the mean
        backend.note_training(is_first=is_first)
        self._enter(training)
        return training.number

    def check_restored(self, *, goes_on: bool) -> None:
        """Judge the local state that a restart has loaded. Raises PolicyError."""
        if goes_on and self.place.home is not None:
            self._script.check_named(self._backend.gate)
        self._script.check_saved(self._backend.gate)

    def begin_round(self, number: int) -> None:
        """The script has its weights and its local state, and trains from now on."""
        self._averages.begin_round()
        self._noise.begin_round(number, self._model)

    async def _next_training(self) -> RoundTraining | None:
        """Lead from the present phase to the next training, and load its weights; None if the loop has ended."""
        match self._phase:
            case LoopEntered():
                raise UserError(BEING_ENTERED)
            case RoundTraining(number):
                raise UserError(
                    f"round {number + 1} has ended without round.average(); call it in each round, with weight=0 to "
                    "add nothing"
                )
            case RoundAveraging(number, pending):
                # This is the usual case: the mean is loaded. It is also that of a script that has caught an error of
                # `round.average`, or has cancelled it. Only after a cancellation can a mean still be pending.
                if pending is not None:
                    await pending.wait()
                    pending.cancel()
                    self._enter(RoundAveraging(number))
                return await self._from_global_model(number)
            case FragmentDue() as due:
                return await self._send(due)
            case RoundLost() as lost:
                return await self._repeat(lost)
            case RoundDeferred(number):
                return await self._pause(number)
            case LoopClosed():
                raise UserError(LOOP_ENDED)

    def _enter(self, phase: LoopPhase) -> None:
        """Set the phase. A loop that was closed during a wait, as when another task leaves the group, stays closed."""
        if not self.is_closed:
            self._phase = phase

    async def _from_global_model(self, last: int | None) -> RoundTraining | None:
        """Begin the round after `last`, or the one that the group has reached, from the global model."""
        number = await self._backend.round_after(last)
        if number is None:
            return None
        # It is loaded even if `average` has done so: the group may have gone on, or the script may have changed it.
        await self._load(self._backend.round_start)
        return RoundTraining(number)

    async def _pause(self, deferred: int) -> RoundTraining | None:
        """Go on after a round whose mean has waited for this member."""
        if self._finishing == deferred:  # rows for that round may never come, so the loop ends without it
            await self._backend.finish(None)
        else:
            await self._skips.pause(deferred)
        self._enter(RoundAveraging(deferred))
        return await self._next_training()  # the loop may have been closed during the wait

    async def _repeat(self, lost: RoundLost) -> RoundTraining | None:
        """Begin a round again whose mean is lost.

        The member trains further from its own weights. From the global model it would make nearly the same update, and
        a leader that has seen the lost sum could subtract the two.
        """
        if lost.weights is not None:
            await self._put(lost.weights)
        if not self._backend.repeat_round(lost.number):
            return await self._from_global_model(lost.number)
        return RoundTraining(lost.number)

    async def _send(self, due: FragmentDue) -> RoundTraining | None:
        """Make the mean of a round as its last call, and if possible beside the next training."""
        pending = due.fragment.send(self._check_model)
        self._enter(RoundAveraging(due.number))
        if pending is not None:
            return RoundTraining(due.number + 1, pending)
        # The loop is about to end, or the group has gone on. There is no training to overlap, so the script waits.
        with self._backend.stop.awaiting(self._backend.stage, due.number + 1, has_update=True):
            common = await due.fragment.mean()
        if common is None:
            return await self._repeat(RoundLost(due.number))
        self._check_model(common)
        return await self._from_global_model(due.number)

    # -- the mean ----------------------------------------------------------------------------------------------------

    async def average(self, number: int, weight: float) -> RoundEnd:
        """Check the round, take the fragment of the round before if one is pending, and add this round's change."""
        training = self._phase
        if not isinstance(training, RoundTraining):
            raise round_is_over(number)
        self._checks.note_training(self._model.watch.end_training())
        self._script.check_saved(self._backend.gate)
        pending = training.pending
        try:
            if weight:
                await self._check_unshared()
            # The guard charges DP-SGD before anything leaves. With a budget that is spent, it makes the weight 0.
            weight = await self._noise.before_mean(self._skips.allowed_weight(weight))
        except asyncio.CancelledError:
            self._enter(RoundAveraging(number, pending))
            with self._backend.averaging() if pending is None else nullcontext():  # The mean takes its place.
                raise

        # With overlap, the script trains on while its value is added, so the call needs a copy.
        read = await self._script.read_ahead(self._access.copy if self._settings.overlap else self._access.borrow)
        if pending is not None:
            common = await self._arrival(number, pending)
            if common is None:
                # The group is still in the round before. This one sends nothing, and the model keeps its training.
                self._enter(RoundLost(number - 1))
                return RoundEnd(is_counted=False, is_skipped=not weight)
            read = ReadOnce(
                await self._load_fragment(read, common, pending), self._access.copy
            )  # it serves the call too

        overlap = self._backend.overlap
        if overlap is None or not overlap.covers(number):
            return await self._average_now(number, read, weight)
        # The value is read now, but leaves in `_send`. Otherwise the round's further calls would have to wait for it.
        with overlap.turn():
            self._enter(RoundAveraging(number))
            fragment = await overlap.prepare(read, weight)
            self._enter(FragmentDue(number, fragment))
        return RoundEnd(pending is not None and pending.is_counted, is_skipped=not weight)

    async def _check_unshared(self) -> None:
        """Look for a part of the training that the update lacks. Raises PolicyError and InvalidTree."""
        self._model.check_whole()
        self._averages.check()
        await self._frozen.check()

    async def _average_now(self, number: int, read: Callable[[], FlatTree[Any]], weight: float) -> RoundEnd:
        """Wait for the mean of the whole model, and load it."""
        awaiting = self._backend.stop.awaiting(self._backend.stage, number + 1, has_update=weight > 0)
        with self._backend.averaging(), awaiting:
            self._enter(RoundAveraging(number))
            self.best.begin_mean(number + 1)
            self._backend.stop.raise_if_stopped()  # a further mean could replace the model before the spoilt one
            is_bad = await self._skips.is_bad_update(
                read.peek if isinstance(read, ReadOnce) else read, weight, self.taken
            )
            if is_bad:
                weight = 0.0
            async with self._script.taking_snapshot():
                mean = await self._backend.round_mean(read, weight)
            self._skips.note_mean(number, mean)
            if mean.is_deferred:
                self._enter(RoundDeferred(number))
            elif mean.model is None and not weight and self._settings.is_endless:
                self._enter(RoundLost(number))  # its training is dropped, so it repeats the round from the global model
            elif mean.model is None:
                # `_repeat` needs the trained weights, which the rest of the round may change.
                self._enter(RoundLost(number, (await self._script.devices.run(self._access.copy)).content))
            else:
                self._check_model(mean.model)
        # If the loop was closed during the wait, the model belongs to the script again.
        if not self.is_closed:
            await self._load_after(mean)
        is_bad = is_bad or mean.is_withdrawn
        has_mean = self.best.note_mean(number + 1, mean)
        return RoundEnd(mean.is_counted, is_bad or not weight, mean.is_deferred, is_bad, has_mean)

    async def _load_after(self, mean: RoundMean) -> None:
        """Give the script its model for the rest of the round.

        After a lost mean, that is its own. The last global model would repeat the pooled loss of the round before, and
        a script could stop on that. But a service publishes the model that it gets, so it always gets a global one.
        """
        is_lost = mean.model is None or mean.is_lost
        own = await self._script.devices.run(self._access.copy) if is_lost and not self._settings.is_endless else None
        await self._load(mean.model or self._backend.common)
        if own is not None and not self.is_closed:
            await self._put(own.content)

    def _check_model(self, model: GlobalModel) -> None:
        with self._backend.stop.judging(self._backend.stage, model.rounds):
            self._checks.check_model(model.content)

    def weight_of_call(self, read: Callable[[], FlatTree[Any]], weight: float) -> float:
        """The weight with which the script's pooled value is added."""
        return self._skips.weight_of_call(read, weight)

    async def _arrival(self, number: int, pending: PendingMean) -> GlobalModel | None:
        """Wait for the mean of the round before; None if it is lost."""
        self._enter(RoundAveraging(number, pending))
        await pending.wait()  # `close` ends this wait too
        if self.is_closed:
            raise UserError("the loop of rounds has ended during round.average(); await it within the loop")
        self._enter(RoundAveraging(number))
        return pending.result()

    async def _load_fragment(
        self, read: Callable[[], FlatTree[Any]], common: GlobalModel, pending: PendingMean
    ) -> FlatTree[Any]:
        """Load the fragment that has arrived, and keep the training of the others. Returns a copy of the model."""
        pending.check_rest(self.taken, common)
        self.taken = common
        own = read()
        if own.layout.digest == self.form.layout.digest:  # otherwise the next mean names the difference
            own.content[pending.places] = common.content[pending.places]
            await self._put(own.content)
        return own

    async def _load(self, common: GlobalModel) -> None:
        self._take(common)
        await self._put(common.content)

    def _take(self, common: GlobalModel) -> None:
        self.taken = common
        self._backend.note_loaded(common)

    def end_average(self, number: int) -> None:
        if self._settings.overlap:  # no load will replace what is trained from here on
            self._noise.begin_round(number, self._model)

    async def _put(self, content: TreeBytes) -> None:
        await self._access.put(self.form, content)

    async def keep(self, rounds: int) -> None:
        await self.best.keep(rounds, is_averaged=not isinstance(self._phase, RoundTraining))

    # -- the end -----------------------------------------------------------------------------------------------------

    async def finish(self, number: int | None) -> None:
        """`number`: the last round that the script has got, if any."""
        # Outside of a round there is none to complete, so the loop ends with the rounds that are committed.
        if number is None or isinstance(self._phase, LoopClosed | RoundDeferred):
            await self._backend.finish(None)
        else:
            self._finishing = number
            await self._backend.finish(number + 1)

    def before_leaving(self) -> None:
        """Call it before `ScriptState.leave`, which saves the local state."""
        self._averages.close()
        if not self.is_closed:
            self._charge_local_state()

    def close(self, *, loads_kept: bool) -> None:
        """End the loop, and load its last global model, or the kept one."""
        left = self._phase
        self._enter(LoopClosed())
        self._backend.close()
        self._tell_counts()
        self._load_last_model(left)
        self._load_best_model(loads_kept=loads_kept)

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        self._backend.tell_if_finished(is_in_place=is_in_place)

    def _tell_counts(self) -> None:
        """Say who was in how many means, unless all were in all, or the sites are meant to come and go."""
        counts = None if self._settings.is_endless else self._backend.counts()
        if counts is not None and not counts.is_complete:
            self._backend.node.emit(counts)

    def _load_last_model(self, left: LoopPhase) -> None:
        """Give the script the global model with which its loop ends. `left`: the phase in which it has ended."""
        pending = left.pending if isinstance(left, RoundTraining | RoundAveraging) else None
        has_fragments = isinstance(left, FragmentDue | RoundLost) and self._settings.overlap
        if has_fragments or pending is not None:
            self._backend.node.emit(Note(_FRAGMENTS_DROPPED))
        if pending is None:
            self._take(self._backend.common)
        else:
            # That mean may have reached some members, and not yet others that leave at the same line. All of them have
            # taken the model before it, so they end with that one.
            pending.cancel()
            self._take(self.taken)
        self._access.put_last(self.form, self.taken.content)

    def _load_best_model(self, *, loads_kept: bool) -> None:
        content = self.best.content()
        self.best.leave()
        if content is not None and loads_kept:
            self.taken = RoundStart(content, self.taken.rounds)  # the local state still is that of the last round
            self._access.put_last(self.form, content)
