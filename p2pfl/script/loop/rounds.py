"""`Group.rounds`: a loop in which each round begins with the common state of a model, and ends with the mean.

The script drives the loop from two places. Its `async for` calls `GroupRounds.advance`, which loads the global model
and gives it a round. Its `round.average` calls `GroupRounds.average`, which adds the trained model and loads the mean.

This file has the part that every rank of a site runs, and opens the loop. open_loop.py has the rounds themselves.
"""

import asyncio
import os
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

from p2pfl.errors import SumLost, UserError
from p2pfl.host.monitoring.health import HealthChanged
from p2pfl.node.events import Event
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.peer_protocol.status.notices import RoundAveraged
from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.interface import LoopOpener
from p2pfl.script.backend.settings import LoopSettings, checked_weight
from p2pfl.script.backend.tree_calls import copy_tree
from p2pfl.script.local.files import SiteRanks
from p2pfl.script.local.objects import LocalObjects
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.loop.best_round import BestObstacles
from p2pfl.script.loop.loop_task import LoopTask
from p2pfl.script.loop.open_loop import BEING_ENTERED, LOOP_ENDED, ModelAccess, OpenLoop, round_is_over
from p2pfl.script.loop.script_state import ScriptState
from p2pfl.script.loop.skips import RoundEnd
from p2pfl.script.stop_checks.dropped_change import FrozenCheck
from p2pfl.script.stop_checks.local_average import LocalAverageCheck
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes

__all__ = ["GroupRound", "GroupRounds"]


@dataclass(frozen=True, slots=True)
class _Unopened:
    """The script has not begun to iterate. A rank without the node stays in this state."""


@dataclass(frozen=True, slots=True)
class _Opening:
    """The site waits for the global model."""

    opener: LoopOpener


@dataclass(frozen=True, slots=True)
class _Abandoned:
    """The loop has failed to open."""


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
        begin: Callable[[GroupRounds[Any], LoopSettings], Awaitable[LoopOpener]],
        emit: Callable[[Event], None],
        model: ModelT,
        settings: LoopSettings,
        ranks: SiteRanks | None = None,
    ) -> None:
        """`begin` is called only when the script begins to iterate, since it may wait."""
        self._begin = begin
        self._emit = emit
        self._given = model
        self._script = ScriptState(model, settings, ranks or SiteRanks(), emit)
        self._model = self._script.model
        self._settings = settings
        self._life: _Unopened | _Opening | _Abandoned | OpenLoop = _Unopened()
        self._task = LoopTask()
        self._process = os.getpid()
        self._round: GroupRound[ModelT] | None = None  # the last one that the script has got
        self._loads_kept = True
        """Whether the model ends with the kept round. Lightning's callback leaves its module at the last one."""
        self._is_finished = False  # whether the loop has had its last round, or the script has called `finish`

    @property
    def _loop(self) -> OpenLoop:
        """The loop, also once it has ended. Raises UserError unless it has been opened."""
        if isinstance(self._life, OpenLoop):
            return self._life
        raise UserError(LOOP_ENDED if isinstance(self._life, _Abandoned) else BEING_ENTERED)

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
        if isinstance(self._life, OpenLoop):
            await self._life.end_round()
        await self._script.end_round()
        self._script.find_optimizers()
        round = await self._next_round()
        # The saved state belongs to one loop and one round, so it can be found only once the loop is open.
        if self._script.needs_restoring:
            await self._restore(round)
        await self._script.end_deferral(self._global_rounds())
        if round is not None:
            self._script.begin_round(round.number)
            if isinstance(self._life, OpenLoop):
                self._life.begin_round(round.number)
        return round

    async def _restore(self, round: GroupRound[ModelT] | None) -> None:
        """Load the saved local state, also if the loop has no round left."""
        rounds = self._global_rounds() if round is None else round.number
        place = await self._place()
        # The model is ahead of a round that the site runs only to reach a pooled call after its mean.
        is_ahead = self._global_rounds() > rounds
        is_restored = await self._script.restore(place, rounds, goes_on=round is not None, is_discarded=is_ahead)
        if is_restored:
            # A local object may hold the model or its master weights, and may have put older ones back.
            await self._script.load(*self._global_model())
        await self._check_restored(goes_on=round is not None)

    async def _check_restored(self, *, goes_on: bool) -> None:
        """Raises PolicyError. It is a coroutine for the same reason as `_place`."""
        self._loop.check_restored(goes_on=goes_on)

    async def _place(self) -> LoopPlace:
        """The place of this loop's saved state. It is a coroutine because other ranks have to ask rank 0 for it."""
        return self._loop.place

    async def _next_round(self) -> GroupRound[ModelT] | None:
        is_first = isinstance(self._life, _Unopened)
        if is_first:
            await self._open()
        number = await self._loop.next_round(is_first=is_first)
        if number is None:
            self._is_finished = True
            self.close()
            if is_first:  # the script has had no round at all, which its user may not expect
                self._loop.tell_if_finished(is_in_place=self.state is self._given)
            return None
        self._round = GroupRound(self, number)
        return self._round

    async def _open(self) -> None:
        """Read and check the model, offer it as the first weights, and get the global model."""
        model = self._model
        access = ModelAccess(self._flat, self._borrowed, self._put, self._put_last)
        opener = await self._begin(self, replace(self._settings, has_state=self._script.has_state))
        model.share_followers(opener.begun_names())
        with ExitStack() as on_failure:
            async with opener.opening(model):
                # From now on, `close` tells the opener. So this state is entered only after the opener has begun.
                self._life = _Opening(opener)
                form, addend = await copy_tree(await self._script.read_ahead(self._borrowed), 1.0)
                # The first weights may leave without a mask, so the guard of DP-SGD sees the model before `open` does.
                await opener.noise.adopt(self._settings.noise)
                await opener.noise.before_loop(model, self._settings.local)
                # Frozen parameters can be far larger than the shared ones, and reading them would block the event loop.
                frozen = await asyncio.to_thread(self._frozen_hashes)
                frozen_check, averages = await asyncio.to_thread(self._watch_unshared, opener.noise.gate)
                on_failure.callback(averages.close)
                statistics = model.statistics(form.layout)
                meanings = model.meanings() | frozen.meanings
                terms = LoopTerms(self._settings.momentum, statistics, frozen.digest, meanings)
                backend = await opener.open(model, form, addend, terms, frozen)
            loop = OpenLoop(backend, self._script, self._settings, access, frozen_check, averages)
            await loop.best.open()
            if not isinstance(self._life, _Opening):  # That task has left the group, or has entered this loop too.
                raise UserError("another task has ended this loop of rounds before its first round; use it in one task")
            self._life = loop
            on_failure.pop_all()

    def _watch_unshared(self, gate: Gate) -> tuple[FrozenCheck, LocalAverageCheck]:
        """Begin to watch the tensors that no mean gets. It blocks."""
        model = self._model
        copies = [] if model.module is None else LocalObjects(self._settings.local).possible_averages()
        frozen = FrozenCheck(gate, model.frozen, model.followers, model.adapter_settings)
        return frozen, LocalAverageCheck(gate, copies, model.shared)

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
        if isinstance(self._life, OpenLoop):
            self._life.end_average(round.number)
        return end

    async def _average(self, round: GroupRound[ModelT], weight: float) -> RoundEnd:
        if round is not self._round:
            raise round_is_over(round.number)
        return await self._loop.average(round.number, weight)

    def weight_of_call(self, read: Callable[[], FlatTree[Any]], weight: float) -> float:
        """The weight with which the script's pooled value is added, within this loop or after it."""
        if isinstance(self._life, OpenLoop) and self.is_open:
            return self._life.weight_of_call(read, weight)
        return weight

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
        await self._loop.keep(rounds)

    async def obstacles(self) -> BestObstacles:
        """The obstacles to a trainer's decisions. It is a coroutine for the same reason as `_place`."""
        return self._loop.obstacles

    # -- the end -----------------------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """See `Group.finish`."""
        if not isinstance(self._life, OpenLoop):
            raise UserError("finish ends a loop of rounds, and none has begun; call it within group.rounds")
        await self._life.finish(None if self._round is None else self._round.number)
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
        life = self._life
        if isinstance(life, OpenLoop):
            life.before_leaving()
        self._script.leave()
        if isinstance(life, _Opening):  # there is no global model, so the script keeps its own
            self._life = _Abandoned()
            self._note_end()
            life.opener.abandon()
        elif isinstance(life, OpenLoop) and not life.is_closed:
            self._note_end()
            life.close(loads_kept=self._loads_kept)

    def _note_end(self) -> None:
        self._task.note_end()
        if self._settings.is_endless and not self._is_finished:
            # Here, an error looks like `break`. A task that goes on has other work, such as an evaluation.
            self._task.watch(lambda: self._emit(HealthChanged("the loop of rounds has ended before its run")))

    def tell_of_dropped(self) -> None:
        """See `ScriptState.tell_of_dropped`."""
        self._script.tell_of_dropped()

    async def has_changed_model(self) -> bool:
        """Whether the loop has ended, and the script has changed the shared weights since."""
        if not (isinstance(self._life, OpenLoop) and self._life.is_closed):
            return False
        return await self._script.has_other_model(*self._global_model())

    @property
    def is_open(self) -> bool:
        """Whether the loop has begun, and has not ended."""
        if isinstance(self._life, OpenLoop):
            return not self._life.is_closed
        return isinstance(self._life, _Opening)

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

    async def _put(self, form: FlatTree[Any], content: TreeBytes) -> None:
        await self._script.load(form, content)

    def _put_last(self, form: FlatTree[Any], content: TreeBytes) -> None:
        self._script.load_last(form, content)

    def _global_model(self) -> tuple[FlatTree[Any], TreeBytes]:
        """This rank's share of the last global model. With `overlap`, the callbacks put it into checkpoints."""
        return self._loop.form, self._loop.taken.content

    def _global_rounds(self) -> int:
        """The number of rounds that have led to that model."""
        return self._loop.taken.rounds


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
