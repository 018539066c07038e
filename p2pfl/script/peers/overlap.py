"""The mean of one fragment, which travels while its member trains in the next round.

For the group, it is the last call of its round. So a member is in the next round only once it has ended, and all other
calls of that round wait for it.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.results import StepResult
from p2pfl.script.backend.interface import GlobalModel
from p2pfl.script.peers.loop_calls import LoopCalls
from p2pfl.sums.trees.fragments import FRAGMENTS, TreeFragment
from p2pfl.system.cores import sparing_cores

__all__ = ["TravellingMean"]

_SHARE_OF_CORES = 0.5  # the training runs meanwhile, and needs cores even to feed an accelerator


class TravellingMean:
    """Begins at once, as the program's background."""

    def __init__(self, calls: LoopCalls, call: GroupCall, check: Callable[[StepResult], None]) -> None:
        """`check` judges the mean as soon as it is there, since the script may leave its loop without loading it."""
        self.places = TreeFragment(call.layout, call.id.position.round % FRAGMENTS).places
        """The bytes of the flat model that the member loads: this fragment, or all if it sits out as an outlier."""
        self.is_counted = False
        """Whether this member's change is in it."""
        self._calls = calls
        self._check = check
        self._task = calls.program.in_background(self._travel(calls, call))

    def result(self) -> StepResult | None:
        """The result or the error of `LoopCalls.mean`, once the background has ended."""
        return self._task.result()

    def check_rest(self, before: GlobalModel, common: StepResult) -> None:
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

    async def _travel(self, calls: LoopCalls, call: GroupCall) -> StepResult | None:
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
