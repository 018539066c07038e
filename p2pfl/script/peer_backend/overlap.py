"""The mean of one fragment, which travels while its member trains in the next round.

For the group, it is the last call of its round. So a member is in the next round only once it has ended, and all other
calls of that round wait for it.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Protocol

import numpy as np

from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.results import StepResult
from p2pfl.script.backend.interface import GlobalModel
from p2pfl.script.peer_backend.program import Program
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.fragments import FRAGMENTS, TreeFragment
from p2pfl.system.cores import sparing_cores

__all__ = ["BackgroundMean", "PeerOverlap"]

_SHARE_OF_CORES = 0.5  # the training runs meanwhile, and needs cores even to feed an accelerator


class _Means(Protocol):
    """The part of `LoopCalls` that makes the means."""

    program: Program

    def is_present(self, number: int) -> bool: ...

    def is_followed(self, number: int) -> bool: ...

    def is_overlapped(self, number: int) -> bool: ...

    def drop_training(self) -> None: ...

    async def mean_call(
        self, read: Callable[[], FlatTree[Any]], weight: float, *, is_overlapped: bool
    ) -> GroupCall: ...

    async def mean(self, call: GroupCall) -> StepResult | None: ...


class PeerOverlap:
    """The `LoopOverlap` among peers."""

    def __init__(self, calls: _Means) -> None:
        self._calls = calls

    def covers(self, number: int) -> bool:
        return self._calls.is_overlapped(number)

    def turn(self) -> AbstractContextManager[None]:
        return self._calls.program.turn()

    async def prepare(self, read: Callable[[], FlatTree[Any]], weight: float) -> _PreparedCall:
        return _PreparedCall(self._calls, await self._calls.mean_call(read, weight, is_overlapped=True))


class _PreparedCall:
    """The `DueFragment` among peers."""

    def __init__(self, calls: _Means, call: GroupCall) -> None:
        self._calls = calls
        self._call = call

    def send(self, check: Callable[[GlobalModel], None]) -> BackgroundMean | None:
        # The call takes its place only now, after all other calls of its round.
        position = self._calls.program.move_to_mean()
        self._call = replace(self._call, id=replace(self._call.id, position=position))
        if not self._calls.is_followed(position.round):
            return None
        return BackgroundMean(self._calls, self._call, check)

    async def mean(self) -> StepResult | None:
        with self._calls.program.turn():
            return await self._calls.mean(self._call)


class BackgroundMean:
    """The `PendingMean` among peers. It begins at once, as the program's background."""

    def __init__(self, calls: _Means, call: GroupCall, check: Callable[[StepResult], None]) -> None:
        """`check` judges the mean as soon as it is there, since the script may leave its loop without loading it."""
        self.places = TreeFragment(call.layout, call.id.position.round % FRAGMENTS).places
        self.is_counted = False
        self._calls = calls
        self._check = check
        self._task = calls.program.in_background(self._travel(calls, call))

    async def wait(self) -> None:
        await self._calls.program.await_background()

    def result(self) -> StepResult | None:
        return self._task.result()

    def check_rest(self, before: GlobalModel, common: GlobalModel) -> None:
        """The member loads only this fragment. If the rest has changed too, it has other weights than the group.

        A member that is counted has made the result itself. One that is further behind, or at the end, loads all.
        """
        if self.is_counted or common.rounds != before.rounds + 1 or not self._calls.is_present(common.rounds):
            return
        rest = slice(self.places.start), slice(self.places.stop, None)
        if not all(np.array_equal(before.content[part], common.content[part]) for part in rest):
            self._calls.program.history.models.note_forgery()

    def cancel(self) -> None:
        if not self._task.cancel() and not self._task.cancelled():
            self._task.exception()  # its loop has ended, so nobody needs it

    async def _travel(self, calls: _Means, call: GroupCall) -> StepResult | None:
        program = calls.program
        position = call.id.position
        with program.turn(), sparing_cores(_SHARE_OF_CORES):
            common = await calls.mean(call)
        if common is None:
            program.history.void_round()
            program.move_to(position.stage, position.round)
            return None
        if call.excess is not None:  # its other fragments have had the same accident, and would spoil this one again
            self.places = slice(0, call.layout.nbytes)
            calls.drop_training()
        self.is_counted = call.is_in(common, program.member.node.seat)
        program.history.note_model(position.round + 1)
        program.move_to(position.stage, position.round + 1)
        self._check(common)
        return common
