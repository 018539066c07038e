"""`Group.rounds`: a loop in which each round begins with the common state of a model, and ends with the mean.

The script drives the loop from two places. Its `async for` calls `GroupRounds.advance`, which loads the global model
and gives it a round. Its `round.average` calls `GroupRounds.average`, which adds the trained model and loads the mean.
A script may cancel `round.average`, or catch its error, and go on. So the phase is set before each of its waits, and
tells `advance` where to go on from.

phases.py has the phases of the loop, and backend/interface.py what it needs from a topology. Among peers, that is
`LoopCalls`. skips.py decides when a site adds nothing, and how long it pauses if the mean then has to wait for it.
"""

import asyncio
import os
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from p2pfl.errors import SumLost, UserError
from p2pfl.host.monitoring.health import HealthChanged
from p2pfl.node.events import Event, Note
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.peer_protocol.status.notices import RoundAveraged
from p2pfl.script.backend.interface import GlobalModel, LoopBackend, RoundMean, Travelling
from p2pfl.script.backend.noise import GroupNoise
from p2pfl.script.backend.settings import LoopSettings, checked_weight
from p2pfl.script.backend.tree_calls import ReadOnce, copy_tree, read_at_once
from p2pfl.script.local.files import SiteRanks
from p2pfl.script.local.objects import LocalObjects
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.local.unended import RoundStart
from p2pfl.script.loop.best_round import BestObstacles, BestRound
from p2pfl.script.loop.loop_task import LoopTask
from p2pfl.script.loop.phases import (
    FragmentDue,
    LoopClosed,
    LoopEntered,
    LoopOpening,
    LoopPhase,
    LoopUnopened,
    RoundAveraging,
    RoundDeferred,
    RoundLost,
    RoundTraining,
)
from p2pfl.script.loop.script_state import ScriptState
from p2pfl.script.loop.skips import RoundEnd, RoundSkips
from p2pfl.script.stop_checks.dropped_change import FrozenCheck
from p2pfl.script.stop_checks.local_average import LocalAverageCheck
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes

__all__ = ["GroupRound", "GroupRounds"]


_FRAGMENTS_DROPPED = (
    "this loop with overlap was left early, so parts of the model lack up to four rounds of training; to stop early "
    "and keep them, call group.finish() in place of break"
)


class GroupRound[ModelT]:
    """One round of a member. Train the model, and then call `average`."""

    def __init__(self, rounds: GroupRounds[ModelT], number: int) -> None:
        self.number = number
        """Counts the group's rounds from 0. It jumps after missed rounds, and repeats if a round has got no mean."""
        self.counted = False
        """Whether this member's change is in the mean that `average` has loaded, with `overlap` the round before's."""
        self.skipped = False
        """Whether `average` has found this member's update unusable, as with `weight=0`. Drop the rows behind it."""
        self.has_mean = False
        """Whether `average` has loaded this round's mean. It has not if that is lost, or if this site is far behind."""
        self._rounds = rounds

    @property
    def state(self) -> ModelT:
        """The model. For a pytree, assign the trained one before `average`, unless you have changed it in place."""
        return self._rounds.state

    @state.setter
    def state(self, tree: ModelT) -> None:
        self._rounds.state = tree

    async def average(self, weight: float = 1) -> None:
        """Average the members' changes since the round began, and load the new global model.

        With `weight=0`, this member adds nothing. If the others cannot average without it, they wait, and it gets
        the same round again after a pause. A loop with a count raises TooFewMembers after a minute of that, or after
        `patience`. It also raises InvalidTree for a number that is not finite, which an endless loop skips.

        With `overlap`, it loads the fragment of the round before, and this round's leaves when the next round begins.
        """
        end = await self._rounds.average(self, checked_weight(weight))
        self.counted = end.is_counted
        self.skipped = end.is_skipped
        self.has_mean = end.has_mean

    async def keep(self) -> None:
        """Make this round's mean the result of the loop, until a later round is kept. The training goes on as before.

        Call it at all sites, after `average`, if the pooled score is the best so far. A site that has missed a better
        round is overruled. Raises ConfigError if the sites do not get one model in each round, or if `local` has
        personalized layers. Raises SumLost if the mean is lost; see `has_mean`.
        """
        await self._rounds.keep(self)

    def __repr__(self) -> str:
        return f"<Round {self.number}>"


class GroupRounds[ModelT]:
    """The rounds of one model, for `async for`. When the loop ends, it is the last global model, or the kept one."""

    def __init__(
        self,
        begin: Callable[[GroupRounds[Any], LoopSettings], Awaitable[LoopBackend]],
        model: ModelT,
        settings: LoopSettings,
        ranks: SiteRanks | None = None,
    ) -> None:
        """`begin` gives the back end. It is called only when the script begins to iterate, since it may wait."""
        self._begin = begin
        self._given = model
        self._script = ScriptState(model, settings, ranks or SiteRanks(), self._emit)
        self._model = self._script.model
        self._settings = settings
        self._phase: LoopPhase = LoopUnopened()
        self._task = LoopTask()
        self._process = os.getpid()
        self._round: GroupRound[ModelT] | None = None  # the last one that the script has got
        self._noise: GroupNoise | None = None  # from LoopOpening on, at the rank that has the node
        self._frozen: FrozenCheck | None = None  # likewise
        self._averages: LocalAverageCheck | None = None  # likewise
        self._skips: RoundSkips | None = None  # likewise, from LoopEntered on
        self._best: BestRound | None = None  # likewise
        self._loads_kept = True
        """Whether the model ends with the kept round. Lightning's callback leaves its module at the last one."""
        self._is_finished = False  # whether the loop has had its last round, or the script has called `finish`
        self._finishing: int | None = None  # the round in which the script has called `finish`
        self._backend: LoopBackend  # from LoopOpening on
        self._checks: TrainingChecks  # from LoopEntered on
        self._taken: GlobalModel  # from LoopEntered on: the one that was loaded last, whole or in a fragment

    @property
    def state(self) -> ModelT:
        """The model. After the loop, it is the loop's result."""
        model: ModelT = self._model.state
        return model

    @state.setter
    def state(self, tree: ModelT) -> None:
        self._model.state = tree

    def __len__(self) -> int:
        if self._settings.is_endless:
            raise TypeError("a loop without a count has no length")  # progress bars then show no total
        return self._settings.count

    def __bool__(self) -> bool:
        return self._settings.count > 0

    def __iter__(self) -> None:
        raise UserError(
            "these rounds are asynchronous; after `async with`, write `async for round in group.rounds(...)`, and "
            "after `with`, use the group that its `as` gives"
        )

    def __aiter__(self) -> AsyncIterator[GroupRound[ModelT]]:
        self.claim_steps()
        iterator = _Iterator(self, self._task)
        weakref.finalize(iterator, self.drop)  # `break` drops it at once, and would finalise a generator only later
        return iterator

    def claim_steps(self) -> None:
        """Call it in the task or thread that iterates, since a script may make several loops before it runs one."""
        self._model.watch.claim_steps()

    # -- the start of a round ----------------------------------------------------------------------------------------

    async def advance(self) -> GroupRound[ModelT] | None:
        """Begin the next round; None if the loop has ended."""
        async with self._script.taking_over():
            return await self._advance()

    async def _advance(self) -> GroupRound[ModelT] | None:
        # The round before ends only now, since the script may have changed its local state after the mean.
        if self._best is not None:
            await self._best.end_round()
        self._charge_local_state()
        await self._script.end_round()
        self._script.find_optimizers()
        round = await self._next_round()
        # The saved state belongs to one loop and one round, so it can be found only once the loop is open.
        if self._script.needs_restoring:
            await self._restore(round)
        await self._script.end_deferral(self._global_rounds())
        if round is not None:
            self._script.begin_round(round.number)
            if self._averages is not None:
                self._averages.begin_round()
            if self._noise is not None:
                self._noise.begin_round(round.number, self._model)
        return round

    def _charge_local_state(self) -> None:
        """Charge the steps of DP-SGD that outlast this round, in the local state or, with overlap, in the model.

        The local state is saved only after a mean, so only steps since that mean can be uncharged.
        """
        is_kept = self._script.local or self._settings.overlap
        if self._noise is not None and is_kept and not isinstance(self._phase, RoundTraining):
            self._noise.before_save()

    async def _restore(self, round: GroupRound[ModelT] | None) -> None:
        """Load the saved local state, also if the loop has no round left."""
        rounds = self._global_rounds() if round is None else round.number
        place = await self._place()
        # The model is ahead of a round that the site runs only to reach a pooled call after its mean.
        is_ahead = self._global_rounds() > rounds
        is_restored = await self._script.restore(place, rounds, goes_on=round is not None, is_in_vain=is_ahead)
        if is_restored:
            # A local object may hold the model or its master weights, and may have put older ones back.
            await self._script.load(*self._global_model())
        await self._check_restored(goes_on=round is not None)

    async def _check_restored(self, *, goes_on: bool) -> None:
        """Raises PolicyError. It is a coroutine for the same reason as `_place`."""
        if goes_on and self._backend.place.home is not None:
            self._script.check_named(self._backend.gate)
        self._script.check_saved(self._backend.gate)

    async def _place(self) -> LoopPlace:
        """The place of this loop's saved state. It is a coroutine because other ranks have to ask rank 0 for it."""
        return self._backend.place

    async def _next_round(self) -> GroupRound[ModelT] | None:
        if self._round is not None:
            self._script.refuse_edit(self._backend.gate)
        training = await self._next_training()
        if self._best is not None:
            await self._best.catch_up(self._backend.common.rounds if training is None else training.number)
        if training is None:
            await self._backend.stop.confirm()  # before `close`, which would record the loop as finished
            self._is_finished = True
            self.close()
            if self._round is None:  # the script has had no round at all, which its user may not expect
                self._backend.tell_if_finished(is_in_place=self.state is self._given)
            return None
        self._backend.stop.raise_if_stopped()
        self._script.check_saved(self._backend.gate)  # a scheduler may have stepped after the mean
        self._backend.note_training(is_first=self._round is None)
        self._enter(training)
        self._round = GroupRound(self, training.number)
        return self._round

    async def _next_training(self) -> RoundTraining | None:
        """Lead from the present phase to the next training, and load its weights; None if the loop has ended."""
        match self._phase:
            case LoopUnopened():
                await self._open()
                return await self._from_global_model(last=None)
            case LoopOpening() | LoopEntered():
                raise UserError("this loop of rounds is being entered; iterate over it in one task")
            case RoundTraining(number):
                raise UserError(
                    f"round {number + 1} has ended without round.average(); call it in each round, with weight=0 to "
                    "add nothing"
                )
            case RoundAveraging(number, travelling):
                # This is the usual case: the mean is loaded. It is also that of a script that has caught an error of
                # `round.average`, or has cancelled it. Only after a cancellation can a mean still be travelling.
                if travelling is not None:
                    await travelling.wait()
                    travelling.cancel()
                    self._enter(RoundAveraging(number))
                return await self._from_global_model(number)
            case FragmentDue() as due:
                return await self._send(due)
            case RoundLost() as lost:
                return await self._repeat(lost)
            case RoundDeferred(number):
                return await self._pause(number)
            case LoopClosed():
                raise UserError("this loop of rounds has ended; call group.rounds again for another one")

    def _enter(self, phase: LoopPhase) -> None:
        """Set the phase. A loop that was closed during a wait, as when another task leaves the group, stays closed."""
        if not isinstance(self._phase, LoopClosed):
            self._phase = phase

    async def _open(self) -> None:
        """Read and check the model, offer it as the first weights, and get the global model."""
        backend = await self._begin(self, replace(self._settings, has_state=self._script.has_state))
        self._model.share_followers(backend.begun_names())
        async with backend.opening(self._model):
            # From this phase on, `close` tells the back end. So it is entered only after the back end has begun.
            self._backend = backend
            self._enter(LoopOpening())
            form, addend = await copy_tree(await self._read_ahead(self._borrowed), 1.0)
            # The first weights may leave without a mask, so the guard of DP-SGD sees the model before `open` does.
            self._noise = backend.noise
            await self._noise.adopt(self._settings.noise)
            await self._noise.before_loop(self._model, self._settings.local)
            # Frozen parameters can be far larger than the shared ones, and reading them would block the event loop.
            frozen = await asyncio.to_thread(self._frozen_hashes)
            await asyncio.to_thread(self._watch_unshared)
            statistics = self._model.statistics(form.layout)
            meanings = self._model.meanings() | frozen.meanings
            terms = LoopTerms(self._settings.momentum, statistics, frozen.digest, meanings)
            self._checks = TrainingChecks(backend.node, backend.gate, form.layout, is_endless=self._settings.is_endless)
            await backend.open(form, addend, terms, frozen, self._checks)
        self._skips = RoundSkips(backend, self._checks, self._settings)
        self._taken = backend.common
        self._best = BestRound(backend, has_own_layers=self._script.local.has_layers())
        await self._best.open()
        self._enter(LoopEntered())

    def _watch_unshared(self) -> None:
        """Begin to watch the tensors that no mean gets. It blocks."""
        model = self._model
        gate = self._backend.gate
        copies = [] if model.module is None else LocalObjects(self._settings.local).possible_averages()
        self._frozen = FrozenCheck(gate, model.frozen, model.followers, model.adapter_settings)
        self._averages = LocalAverageCheck(gate, copies, model.shared)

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
        assert self._skips is not None, "the loop is open"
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
        travelling = due.fragment.send(self._check_model)
        self._enter(RoundAveraging(due.number))
        if travelling is not None:
            return RoundTraining(due.number + 1, travelling)
        # The loop is about to end, or the group has gone on. There is no training to overlap, so the script waits.
        with self._backend.stop.awaiting(self._backend.stage, due.number + 1, has_update=True):
            common = await due.fragment.mean()
        if common is None:
            return await self._repeat(RoundLost(due.number))
        self._check_model(common)
        return await self._from_global_model(due.number)

    # -- the mean ----------------------------------------------------------------------------------------------------

    async def average(self, round: GroupRound[ModelT], weight: float) -> RoundEnd:
        """See `GroupRound.average`."""
        async with self._script.taking_over():
            return await self._end_training(round, weight)

    async def _end_training(self, round: GroupRound[ModelT], weight: float) -> RoundEnd:
        if round is self._round:  # `_average` refuses any other
            self._script.begin_average(round.number)
        end = await self._average(round, weight)
        if end.is_bad and self.is_open and await self._script.undo_training():
            await self._script.load(*self._global_model())  # see `_restore`
        self._script.end_average(round.number, end)
        if not end.is_deferred:
            self._emit(RoundAveraged(round.number + 1, end.is_counted))
        if self._noise is not None and self._settings.overlap:  # no load will replace what is trained from here on
            self._noise.begin_round(round.number, self._model)
        return end

    async def _average(self, round: GroupRound[ModelT], weight: float) -> RoundEnd:
        """Check the round, take the fragment of the round before if one is travelling, and add this round's change."""
        training = self._phase
        if round is not self._round or not isinstance(training, RoundTraining):
            raise UserError(f"round {round.number + 1} is over; call round.average() once in each round")
        assert self._skips is not None, "the loop is open"
        self._checks.note_training(self._model.watch.end_training())
        self._script.check_saved(self._backend.gate)
        number = training.number
        travelling = training.travelling
        try:
            if weight:
                await self._check_unshared()
            # The guard charges DP-SGD before anything leaves. With a budget that is spent, it makes the weight 0.
            weight = await self._backend.noise.before_mean(self._skips.allowed_weight(weight))
        except asyncio.CancelledError:
            self._enter(RoundAveraging(number, travelling))
            with self._backend.averaging() if travelling is None else nullcontext():  # The mean takes its place.
                raise

        # With overlap, the script trains on while its value is added, so the call needs a copy.
        read = await self._read_ahead(self._flat if self._settings.overlap else self._borrowed)
        if travelling is not None:
            common = await self._arrival(number, travelling)
            if common is None:
                # The group is still in the round before. This one sends nothing, and the model keeps its training.
                self._enter(RoundLost(number - 1))
                return RoundEnd(is_counted=False, is_skipped=not weight)
            read = ReadOnce(await self._load_fragment(read, common, travelling), self._flat)  # it serves the call too

        overlap = self._backend.overlap
        if overlap is None or not overlap.covers(number):
            return await self._average_now(number, read, weight, self._skips)
        # The value is read now, but leaves in `_send`. Otherwise the round's further calls would have to wait for it.
        with overlap.turn():
            self._enter(RoundAveraging(number))
            fragment = await overlap.prepare(read, weight)
            self._enter(FragmentDue(number, fragment))
        return RoundEnd(travelling is not None and travelling.is_counted, is_skipped=not weight)

    async def _read_ahead(self, read: Callable[[], FlatTree[Any]]) -> Callable[[], FlatTree[Any]]:
        """Copy a model from its devices once, on another thread. One in host memory is read when it is needed."""
        devices = self._script.devices
        return await devices.run(partial(read_at_once, read)) if devices else read

    async def _check_unshared(self) -> None:
        """Look for a part of the training that the update lacks. Raises PolicyError and InvalidTree."""
        if self._frozen is None or self._averages is None:  # only the rank that has the node watches them
            return
        self._model.check_whole()
        self._averages.check()
        await self._frozen.check()

    async def _average_now(
        self, number: int, read: Callable[[], FlatTree[Any]], weight: float, skips: RoundSkips
    ) -> RoundEnd:
        """Wait for the mean of the whole model, and load it."""
        assert self._best is not None, "the loop is open"
        awaiting = self._backend.stop.awaiting(self._backend.stage, number + 1, has_update=weight > 0)
        with self._backend.averaging(), awaiting:
            self._enter(RoundAveraging(number))
            self._best.begin_mean(number + 1)
            self._backend.stop.raise_if_stopped()  # a further mean could replace the model before the spoilt one
            is_bad = await skips.is_bad_update(read.peek if isinstance(read, ReadOnce) else read, weight, self._taken)
            if is_bad:
                weight = 0.0
            async with self._script.taking_snapshot():
                mean = await self._backend.round_mean(read, weight)
            skips.note_mean(number, mean)
            if mean.is_deferred:
                self._enter(RoundDeferred(number))
            elif mean.model is None and not weight and self._settings.is_endless:
                self._enter(RoundLost(number))  # its training is dropped, so it repeats the round from the global model
            elif mean.model is None:
                # `_repeat` needs the trained weights, which the rest of the round may change.
                self._enter(RoundLost(number, (await self._script.devices.run(self._flat)).content))
            else:
                self._check_model(mean.model)
        # If the loop was closed during the wait, the model belongs to the script again.
        if not isinstance(self._phase, LoopClosed):
            await self._load_after(mean)
        is_bad = is_bad or mean.is_withdrawn
        has_mean = self._best.note_mean(number + 1, mean)
        return RoundEnd(mean.is_counted, is_bad or not weight, mean.is_deferred, is_bad, has_mean)

    async def _load_after(self, mean: RoundMean) -> None:
        """Give the script its model for the rest of the round.

        After a lost mean, that is its own. The last global model would repeat the pooled loss of the round before, and
        a script could stop on that. But a service publishes the model that it gets, so it always gets a global one.
        """
        is_lost = mean.model is None or mean.is_lost
        own = await self._script.devices.run(self._flat) if is_lost and not self._settings.is_endless else None
        await self._load(mean.model or self._backend.common)
        if own is not None and self.is_open:
            await self._put(own.content)

    def _check_model(self, model: GlobalModel) -> None:
        with self._backend.stop.judging(self._backend.stage, model.rounds):
            self._checks.check_model(model.content)

    def weight_of_call(self, read: Callable[[], FlatTree[Any]], weight: float) -> float:
        """The weight with which the script's pooled value is added, within this loop or after it."""
        if self._skips is None or not self.is_open:
            return weight
        return self._skips.weight_of_call(read, weight)

    async def _arrival(self, number: int, travelling: Travelling) -> GlobalModel | None:
        """Wait for the mean of the round before; None if it is lost."""
        self._enter(RoundAveraging(number, travelling))
        await travelling.wait()  # `close` ends this wait too
        if isinstance(self._phase, LoopClosed):
            raise UserError("the loop of rounds has ended during round.average(); await it within the loop")
        self._enter(RoundAveraging(number))
        return travelling.result()

    async def _load_fragment(
        self, read: Callable[[], FlatTree[Any]], common: GlobalModel, travelling: Travelling
    ) -> FlatTree[Any]:
        """Load the fragment that has arrived, and keep the training of the others. Returns a copy of the model."""
        travelling.check_rest(self._taken, common)
        self._taken = common
        own = read()
        if own.layout.digest == self._backend.form.layout.digest:  # otherwise the next mean names the difference
            own.content[travelling.places] = common.content[travelling.places]
            await self._put(own.content)
        return own

    async def _load(self, common: GlobalModel) -> None:
        self._take(common)
        await self._put(common.content)

    def _take(self, common: GlobalModel) -> None:
        self._taken = common
        self._backend.note_loaded(common)

    async def keep(self, round: GroupRound[ModelT]) -> None:
        """See `GroupRound.keep`."""
        if round is not self._round or not self.is_open:
            raise UserError(f"round {round.number + 1} is over; call round.keep() within its round")
        try:
            await self._keep(round.number + 1)
        except SumLost:
            self._script.distrust_round()  # its local state may have a best score that no global model has
            raise

    async def _keep(self, rounds: int) -> None:
        assert self._best is not None, "the loop is open"
        await self._best.keep(rounds, is_averaged=not isinstance(self._phase, RoundTraining))

    async def obstacles(self) -> BestObstacles:
        """The obstacles to a trainer's decisions. It is a coroutine for the same reason as `_place`."""
        assert self._best is not None, "the loop is open"
        return BestObstacles(self._backend.why_no_global_model, self._best.obstacle)

    # -- the end -----------------------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """See `Group.finish`."""
        if self._phase in (LoopUnopened(), LoopOpening(), LoopClosed(was_entered=False)):
            raise UserError("finish ends a loop of rounds, and none has begun; call it within group.rounds")
        # Outside of a round there is none to complete, so the loop ends with the rounds that are committed.
        if self._round is None or isinstance(self._phase, LoopClosed | RoundDeferred):
            await self._backend.finish(None)
        else:
            self._finishing = self._round.number
            await self._backend.finish(self._round.number + 1)
        self._is_finished = True
        self.stop_watching_task()

    def stop_watching_task(self) -> None:
        """From now on, /healthz does not fail when the task of this loop ends."""
        self._task.stop_watching()

    @property
    def last_begun(self) -> int:
        """The last round that the script has got, from 1; 0 before."""
        return 0 if self._round is None else self._round.number + 1

    def drop(self) -> None:
        """The iterator is gone. A forked child that exits has only a copy of it, and the loop goes on in the parent."""
        if os.getpid() == self._process:
            self.close()

    def close(self) -> None:
        """End the loop, and load the last common state."""
        # This runs when `break` drops the iterator, so it cannot wait. It also runs again at the end of the group.
        self._model.watch.close()
        if self._averages is not None:
            self._averages.close()
        if self.is_open:
            self._charge_local_state()  # before `leave` saves that state
        self._script.leave()
        phase = self._phase
        if isinstance(phase, LoopUnopened | LoopClosed):
            return
        was_entered = not isinstance(phase, LoopOpening)
        self._enter(LoopClosed(was_entered=was_entered))
        self._task.note_end()
        self._backend.close(was_entered=was_entered)
        if self._settings.is_endless and not self._is_finished:
            # Here, an error looks like `break`. A task that goes on has other work, such as an evaluation.
            self._task.watch(lambda: self._emit(HealthChanged("the loop of rounds has ended before its run")))
        if was_entered:  # otherwise there is no global model, and the script keeps its own
            self._tell_counts()
            self._load_last_model(phase)
            self._load_best_model()

    def _tell_counts(self) -> None:
        """Say who was in how many means, unless all were in all, or the sites are meant to come and go."""
        counts = None if self._settings.is_endless else self._backend.counts()
        if counts is not None and not counts.is_complete:
            self._emit(counts)

    def _load_last_model(self, left: LoopPhase) -> None:
        """Give the script the global model with which its loop ends. `left`: the phase in which it has ended."""
        travelling = left.travelling if isinstance(left, RoundTraining | RoundAveraging) else None
        has_fragments = isinstance(left, FragmentDue | RoundLost) and self._settings.overlap
        if has_fragments or travelling is not None:
            self._emit(Note(_FRAGMENTS_DROPPED))
        if travelling is None:
            self._take(self._backend.common)
        else:
            # That mean may have reached some members, and not yet others that leave at the same line. All of them have
            # taken the model before it, so they end with that one.
            travelling.cancel()
            self._take(self._taken)
        self._put_last(self._taken.content)

    def _load_best_model(self) -> None:
        assert self._best is not None, "the loop was entered"
        content = self._best.content()
        self._best.leave()
        if content is not None and self._loads_kept:
            self._taken = RoundStart(content, self._taken.rounds)  # the local state still is that of the last round
            self._put_last(content)

    def tell_of_dropped(self) -> None:
        """See `ScriptState.tell_of_dropped`."""
        self._script.tell_of_dropped()

    async def has_changed_model(self) -> bool:
        """Whether the loop has ended, and the script has changed the shared weights since."""
        if self._phase != LoopClosed(was_entered=True):
            return False
        return await self._script.has_other_model(*self._global_model())

    def _emit(self, event: Event) -> None:
        self._backend.node.emit(event)

    @property
    def is_open(self) -> bool:
        """Whether the loop has begun, and has not ended."""
        return not isinstance(self._phase, LoopUnopened | LoopClosed)

    @property
    def failure(self) -> BaseException | None:
        """The error that has ended the loop's task. Once it is read here, asyncio no longer reports it."""
        return self._task.failure

    @property
    def is_interrupted(self) -> bool:
        """Whether the loop's task has failed, or the caller has cut it off, as a service does when it is stopped.

        A task that handles its error or cancellation, as by `asyncio.timeout`, has ended its loop as by `break`.
        """
        return self._task.is_interrupted(is_loop_open=self.is_open)

    # -- the model, which a site with several ranks reads and writes in another way ------------------------------------

    def _flat(self) -> FlatTree[Any]:
        return FlatTree.of(self._model.tree())

    def _borrowed(self) -> FlatTree[Any]:
        """The model's own memory in place of a copy, for a call during which the program does not train."""
        return FlatTree.borrowed(self._model.tree())

    def _frozen_hashes(self) -> FrozenHashes:
        return FrozenHashes(self._model.frozen().items(), self._model.unused())

    async def _put(self, content: TreeBytes) -> None:
        await self._script.load(self._backend.form, content)

    def _put_last(self, content: TreeBytes) -> None:
        self._script.load_last(self._backend.form, content)

    def _global_model(self) -> tuple[FlatTree[Any], TreeBytes]:
        """This rank's share of the last global model. With `overlap`, the callbacks put it into checkpoints."""
        return self._backend.form, self._taken.content

    def _global_rounds(self) -> int:
        """The number of rounds that have led to that model."""
        return self._taken.rounds


class _Iterator[ModelT]:
    """The iterator of a loop. Only the `async for` statement holds it, so its end shows that the script has left."""

    def __init__(self, rounds: GroupRounds[ModelT], task: LoopTask) -> None:
        self._rounds = rounds
        self._task = task

    def __aiter__(self) -> _Iterator[ModelT]:
        return self

    async def __anext__(self) -> GroupRound[ModelT]:
        self._task.note_current()
        try:
            round = await self._rounds.advance()
        except BaseException:
            self._rounds.close()  # the error's traceback holds this iterator, so its finalizer would come too late
            raise
        if round is None:
            raise StopAsyncIteration
        return round
