"""`Group.rounds`: a loop in which each round begins with the common state of a model, and ends with the mean."""

from __future__ import annotations

import asyncio
import hashlib
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any, Generic, TypeVar

import msgspec
import numpy as np

from p2pfl.errors import InvalidTree, SumLost, TooFewMembers, UserError
from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.identity import CallId, Position
from p2pfl.group.calls.results import Loop, LoopEnd, LoopTerms, StepResult
from p2pfl.group.loop.models import frozen_digest, shared_model
from p2pfl.group.loop.overlap import TravellingMean
from p2pfl.group.loop.program import Program, checked_weight
from p2pfl.group.loop.settings import LoopSettings
from p2pfl.group.status.notices import (
    FragmentsDropped,
    MeanLost,
    RoundsAbandoned,
    RunFinished,
    RunJoined,
    WeightsDiscarded,
    ZeroUpdate,
)
from p2pfl.offload import offload
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.fragments import has_fragments
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout, chunks_of
from p2pfl.sums.vectors import Vector, hash_of

__all__ = ["GroupRound", "GroupRounds"]

ModelT = TypeVar("ModelT")


class GroupRound(Generic[ModelT]):
    """One round of a member. Train the model, and then call `average`."""

    def __init__(self, rounds: GroupRounds[ModelT], number: int) -> None:
        self.number = number
        """Counts the group's rounds from 0. It jumps after missed rounds, and repeats if the mean of one is lost."""
        self.counted = False
        """Whether this member's change is in the mean that `average` has loaded, with `overlap` the round before's."""
        self._rounds = rounds

    @property
    def state(self) -> ModelT:
        """The model. For a tree, assign the trained one before `average`, unless you have changed it in place."""
        return self._rounds.state

    @state.setter
    def state(self, tree: ModelT) -> None:
        self._rounds.state = tree

    async def average(self, weight: float = 1) -> None:
        """Average the members' changes since the round began, and load the new common state.

        With `weight=0`, this member adds nothing. Raises InvalidTree for a number that is not finite.

        With `overlap`, it loads the fragment of the round before, and this round's leaves when the next round begins.
        """
        self.counted = await self._rounds.average(self, checked_weight(weight))

    def __repr__(self) -> str:
        return f"<Round {self.number}>"


class GroupRounds(Generic[ModelT]):
    """The rounds of one model, for `async for`. When the loop ends, the model has the last common state."""

    def __init__(
        self, begin: Callable[[GroupRounds[Any]], Awaitable[Program]], model: ModelT, settings: LoopSettings
    ) -> None:
        """`begin`: is called before the first round."""
        self._begin = begin
        self._given = model
        self._model = shared_model(model)
        self._settings = settings
        self._count = settings.count
        self._program: Program
        self._form: FlatTree[Any] | None = None  # once the loop has its common state
        self._stage: int | None = None  # once it has begun
        self._is_closed = False
        self._task: asyncio.Task[Any] | None = None  # that runs `async for`
        self._was_cancelled = False  # that task, when the loop closed
        self._round: GroupRound[ModelT] | None = None
        self._has_averaged = False  # in this round
        self._unsent: Vector | None = None  # this member's weights, if the mean of this round is lost
        self._has_told_of_zero = False
        self._trainings = 0  # that are in the model beyond its common state, and whose means were lost
        self._taken: StepResult  # the common state that the model has got last, whole or in its newest fragment
        self._due: GroupCall | None = None  # with overlap, the mean of this round, until the next round begins
        self._travelling: TravellingMean | None = None  # that of the round before

    @property
    def state(self) -> ModelT:
        """The model; after the loop, with the last common state."""
        model: ModelT = self._model.state
        return model

    @state.setter
    def state(self, tree: ModelT) -> None:
        self._model.state = tree

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> None:
        raise UserError("this group was entered by `async with`; write `async for round in group.rounds(...)`")

    def __aiter__(self) -> AsyncIterator[GroupRound[ModelT]]:
        iterator = _Iterator(self)
        weakref.finalize(iterator, self.close)  # `break` drops it at once, and would finalise a generator only later
        return iterator

    # -- the loop ----------------------------------------------------------------------------------------------------

    async def advance(self) -> GroupRound[ModelT] | None:
        """Begin the next round; None if the loop has ended."""
        if self._is_closed:
            raise UserError("this loop of rounds has ended; call group.rounds again for another one")
        if self._stage is None:
            await self._open()
        if self._round is not None and not self._has_averaged:
            raise UserError(
                f"round {self._round.number} has ended without round.average(); call it in each round, with weight=0 "
                "to add nothing"
            )
        if self._travelling is not None:  # the program has cancelled `round.average`
            await self._program.await_background()
            self._drop_travelling()
        if self._due is not None and (following := await self._send(self._due)) is not None:
            return self._new_round(following)
        number = await self._next_number()
        if number is None:
            self.close()
            self._tell_end()
            return None
        if self._round is None:
            self._tell_late_start()
        is_repeated = self._round is not None and self._round.number == number == self._common.rounds
        if is_repeated and self._unsent is not None:
            self._put(self._unsent)
            self._trainings += 1  # the same change must not enter a second sum
        else:
            self._load(self._common)
            self._trainings = 0
        self._program.move_to(self._position.stage, number)
        return self._new_round(number)

    def _new_round(self, number: int) -> GroupRound[ModelT]:
        self._round = GroupRound(self, number)
        self._has_averaged = False
        self._unsent = None
        self._program.history.is_mean_lost = False
        return self._round

    async def _open(self) -> None:
        """Get the common state. In a new loop, that is the model of the member with the lowest seat."""
        self._program = program = await self._begin(self)
        await program.await_background()
        with program.turn():
            self._stage = program.position.stage + 1
            program.move_to(self._stage)
            program.member.program.begin_loop(self._stage, self._count)
            form, addend = await program.copy(self._borrowed, 1.0)
            frozen = await asyncio.to_thread(self._frozen_digest)
            terms = LoopTerms(self._settings.momentum, self._model.statistics(form.layout), frozen)
            name = hashlib.blake2b(msgspec.json.encode(terms), digest_size=12).hexdigest()
            identity = CallId("rounds", form.layout.digest, name, self._position)
            own = await offload(form.layout.numel, form.layout.hash, addend.content)
            common = await program.ask(GroupCall(identity, form.layout, addend, terms=terms), form)
        self._form = form
        self._taken = common
        finish = self._loop.finish
        is_outdated = finish is not None and (self._count > finish.count or common.rounds > finish.rounds)
        program.history.outdated_finish = finish if is_outdated else None
        program.history.is_loop_abandoned = False
        is_discarded = own != self._loop.first and own != await hash_of(common.content)
        if is_discarded and await program.member.site.run.note_discarded(self._stage):
            is_resuming = common.rounds > 0 and not program.member.is_new and self._former_end is None
            program.member.node.emit(WeightsDiscarded(is_resuming))

    async def _next_number(self) -> int | None:
        """A member that has had the last round goes on by itself. Any other asks the leader."""
        rounds = self._common.rounds
        is_in_step = self._round is not None and rounds - self._round.number in (0, 1)
        if self._is_over:
            return None
        if is_in_step:
            return rounds
        program = self._program
        call = GroupCall(CallId("join", position=self._position), has_ended=self._has_ended_before)
        try:
            with program.turn():
                program.move_to(self._position.stage)
                await program.ask(call)
        except TooFewMembers:
            program.history.is_loop_abandoned = True
        if call.next_round is None or call.next_round >= self._count:
            return None
        return call.next_round

    @property
    def _is_over(self) -> bool:
        return self._program.history.is_loop_abandoned or self._common.rounds >= self._end

    @property
    def _end(self) -> int:
        """The number of rounds after which the loop ends."""
        finish = self._program.history.finish_of(self._common)
        return self._count if finish is None else min(self._count, finish.rounds)

    @property
    def _former_end(self) -> LoopEnd | None:
        program_end = self._program.member.program_end
        return None if program_end is None else program_end.loops.get(self._position.stage)

    @property
    def _has_ended_before(self) -> bool:
        """Whether this member's program has left the loop in its present round, as by `break`, before a restart."""
        ended = self._former_end
        return ended is not None and ended.rounds == self._common.rounds and self._count <= ended.count

    def _tell_late_start(self) -> None:
        """A member that has crashed, or has a larger count, expects the rounds before. Any other may mean a new run."""
        member = self._program.member
        ended = self._former_end
        is_expected = not member.is_new and (ended is None or self._count > ended.count)
        if self._common.rounds and not is_expected:
            member.node.emit(RunJoined(str(member.site.run), f"round {self._common.rounds}"))

    def _tell_end(self) -> None:
        member = self._program.member
        if self._program.history.is_loop_abandoned:
            member.node.emit(RoundsAbandoned(self._common.rounds, self._count))
        elif self._round is None and self._common.rounds:
            is_in_place = self.state is self._given
            member.node.emit(RunFinished(str(member.site.run), self._common.rounds, self._count, is_in_place))

    def close(self) -> None:
        """End the loop, and load the last common state."""
        if self._is_closed or self._stage is None:
            return
        self._is_closed = True
        self._note_cancellation()
        if self._form is None:  # it has failed to begin, and may be tried again
            self._program.move_to(self._stage - 1)
            return
        self._program.move_to(self._stage + 1)
        self._program.member.program.has_ended_loop = True
        if not self._program.history.is_loop_abandoned:
            self._program.ended_loops[self._stage] = LoopEnd(self._common.rounds, self._count)
        if self._due is not None or self._travelling is not None:
            self._program.member.node.emit(FragmentsDropped())
        self._due = None
        if self._drop_travelling():  # it may have reached some members, and not yet others that leave at the same line
            self._load(self._taken)
        else:
            self._load(self._common)

    def _note_cancellation(self) -> None:
        self._was_cancelled = self._task is not None and self._task.cancelling() > 0

    @property
    def is_open(self) -> bool:
        """Whether the loop has begun, and has not ended."""
        return self._stage is not None and not self._is_closed

    @property
    def failure(self) -> BaseException | None:
        """The error that has ended the loop's task. Once it is read here, asyncio no longer reports it."""
        task = self._task
        return task.exception() if task is not None and task.done() and not task.cancelled() else None

    @property
    def is_interrupted(self) -> bool:
        """Whether the loop's task has failed, or the caller has cut it off, as a service does when it is stopped.

        A task that handles its error or cancellation, as by `asyncio.timeout`, has ended its loop as by `break`.
        """
        task = self._task
        if task is None or task is asyncio.current_task():
            return False
        if task.done() and not task.cancelled():
            return self.failure is not None
        return self.is_open or self._was_cancelled

    # -- the calls of a round ----------------------------------------------------------------------------------------

    async def average(self, round: GroupRound[ModelT], weight: float) -> bool:
        """See `GroupRound.average`. Returns whether this member's change is in the mean."""
        if round is not self._round or self._is_closed or self._has_averaged:
            raise UserError(f"round {round.number} is over; call round.average() once in each round")
        program = self._program
        read = self._flat if self._settings.overlap else self._borrowed
        if (arrived := self._travelling) is not None:
            self._has_averaged = True
            read = await self._receive(arrived)
        if self._is_overlapped:
            with program.turn():
                self._has_averaged = True
                self._due = await self._mean_call(read, weight, is_overlapped=True)
            return arrived is not None and arrived.is_counted
        with program.turn(), program.taking_place():
            self._has_averaged = True
            call = await self._mean_call(read, weight, is_overlapped=False)
            if (common := await self._mean(call)) is None:
                self._unsent = self._flat().content
                program.history.is_mean_lost = True
        if not self._is_closed:
            self._load(common or self._common)
        return common is not None and call.is_in(common, program.member.node.seat)

    async def _mean(self, call: GroupCall) -> StepResult | None:
        """The common state after a round's mean; None if that is lost. Call it within the program's turn."""
        try:
            return await self._program.ask(call, self._known_form)
        except SumLost:
            self._program.member.node.emit(MeanLost(call.id.position.round))
            return None
        except TooFewMembers:
            self._program.history.is_loop_abandoned = True
            return self._common

    async def _mean_call(self, read: Callable[[], FlatTree[Any]], weight: float, *, is_overlapped: bool) -> GroupCall:
        position = self._program.position
        form, addend = await self._program.copy(read, weight)
        if form.layout.digest != self._layout.digest:
            difference = form.layout.difference(self._layout, "at the start of the loop")
            raise InvalidTree(f"{difference}; start with the tensors and types that training gives, in a new run")
        if weight and not self._has_told_of_zero and self._is_unchanged(addend.content):
            self._has_told_of_zero = True
            self._program.member.node.emit(ZeroUpdate(position.round))
        basis = f"{self._loop.origin} {position.stage} {position.round} {self._trainings}"
        bits = self._settings.bits
        return GroupCall(
            CallId("round.average", form.layout.digest, position=position, bits=bits, is_overlapped=is_overlapped),
            form.layout,
            addend,
            basis=hashlib.blake2b(basis.encode(), digest_size=8).hexdigest(),
            is_watching=not weight,
        )

    def _is_unchanged(self, content: TreeBytes) -> bool:
        """Whether all trained leaves are those of the common state. After a training, the first chunk tells."""
        layout = self._layout
        statistics = set(self._model.statistics(layout))
        leaves = zip(layout.views(content), layout.views(self._common.content), strict=True)
        trained = [(own, common) for at, ((_, own), (_, common)) in enumerate(leaves) if at not in statistics]
        chunks = ((own[chunk], common[chunk]) for own, common in trained for chunk in chunks_of(len(own)))
        return bool(trained) and all(np.array_equal(*pair) for pair in chunks)

    async def finish(self) -> None:
        """See `Group.finish`."""
        if self._form is None:
            raise UserError("finish ends a loop of rounds, and none has begun; call it within group.rounds")
        await self._program.await_background()
        last = LoopEnd(self._common.rounds, self._count)
        if self._round is not None and not self._is_closed:
            last = replace(last, rounds=self._round.number + 1)
        with self._program.turn():
            await self._program.ask(GroupCall(CallId("finish", position=self._position), finish=last))

    # -- overlap -----------------------------------------------------------------------------------------------------

    @property
    def _is_overlapped(self) -> bool:
        """Whether this round's mean waits for the next round. The last one adds all, and so does one that is late."""
        number = self._program.position.round
        is_in_step = number == self._common.rounds and not self._is_over
        return self._settings.overlap and is_in_step and number + 1 < self._count and has_fragments(self._layout)

    async def _send(self, due: GroupCall) -> int | None:
        """Make the mean of a round as its last call. Returns the next round, if the model goes into it as it is."""
        program = self._program
        self._due = None
        due.id = replace(due.id, position=program.position)
        number = program.position.round
        if number == self._common.rounds and number + 1 < self._end and not self._is_over:
            self._travelling = TravellingMean(program, due, self._mean)
            return number + 1
        with program.turn():
            if await self._mean(due) is not None:
                return None
        self._trainings += 1
        program.move_to(self._position.stage, number)
        return number

    async def _receive(self, travelling: TravellingMean) -> Callable[[], FlatTree[Any]]:
        """Wait for the mean of the round before, and load its fragment. Returns a way to read the model, once."""
        await self._program.await_background()
        if self._is_closed:
            raise UserError("the loop of rounds has ended during round.average(); await it within the loop")
        self._travelling = None
        if (common := travelling.result()) is None:
            self._trainings += 1
            return self._flat
        self._trainings = 0
        self._taken = common
        own = self._flat()
        if own.layout.digest == self._layout.digest:  # otherwise the next mean names the difference
            own.content[travelling.places] = common.content[travelling.places]
            self._put(own.content)
        return [own].pop

    def _drop_travelling(self) -> bool:
        """Give up the mean of the round before. Returns whether there was one."""
        travelling = self._travelling
        self._travelling = None
        if travelling is not None:
            travelling.cancel()
        return travelling is not None

    # -- the common state --------------------------------------------------------------------------------------------

    @property
    def _position(self) -> Position:
        assert self._stage is not None, "the loop has begun"
        return Position(self._stage)

    @property
    def _common(self) -> StepResult:
        common = self._program.member.state.common(self._position.stage)
        if common is None:
            raise UserError("the group no longer has this loop of rounds; give each loop a run of its own with run=")
        return common

    @property
    def _loop(self) -> Loop:
        loop = self._common.loop
        assert loop is not None, "a common state has a loop"
        return loop

    @property
    def _known_form(self) -> FlatTree[Any]:
        assert self._form is not None, "the loop has its common state"
        return self._form

    @property
    def _layout(self) -> TreeLayout:
        return self._known_form.layout

    def _load(self, common: StepResult) -> None:
        self._taken = common
        self._put(common.content)
        self._program.history.rounds = common.rounds

    # -- the model, which a site with several ranks reads and writes in another way ------------------------------------

    def _flat(self) -> FlatTree[Any]:
        return FlatTree.of(self._model.tree())

    def _borrowed(self) -> FlatTree[Any]:
        """For a call during which the program does not train."""
        return FlatTree.borrowed(self._model.tree())

    def _frozen_digest(self) -> str:
        return frozen_digest(self._model.frozen().items())

    def _put(self, content: Vector) -> None:
        self._model.load(self._known_form, content)


class _Iterator(Generic[ModelT]):
    """Only the `async for` statement holds it."""

    def __init__(self, rounds: GroupRounds[ModelT]) -> None:
        self._rounds = rounds

    def __aiter__(self) -> _Iterator[ModelT]:
        return self

    async def __anext__(self) -> GroupRound[ModelT]:
        self._rounds._task = asyncio.current_task()
        try:
            round = await self._rounds.advance()
        except BaseException:
            self._rounds.close()  # the error's traceback holds this iterator
            raise
        if round is None:
            raise StopAsyncIteration
        return round
