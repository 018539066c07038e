"""The mean of one fragment, which travels while its member trains in the next round.

For the group, it is the last call of its round. So a member is in the next round only once it has ended, and all other
calls of that round wait for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.results import StepResult
from p2pfl.group.loop.program import Program
from p2pfl.sums.trees.fragments import FRAGMENTS, TreeFragment

__all__ = ["TravellingMean"]

Averaging = Callable[[GroupCall], Awaitable[StepResult | None]]


class TravellingMean:
    """Begins at once, as the program's background."""

    def __init__(self, program: Program, call: GroupCall, averaging: Averaging) -> None:
        """`averaging`: makes the call, and gives the common state after it; None if the mean is lost."""
        self.places = TreeFragment(call.layout, call.id.position.round % FRAGMENTS).places
        """The bytes of its fragment in the flat model."""
        self.is_counted = False
        """Whether this member's change is in it."""
        self._program = program
        self._task = asyncio.create_task(self._travel(call, averaging))
        program.background = self._task

    def result(self) -> StepResult | None:
        """That of `averaging`, or its error, once the background has ended."""
        self._program.background = None
        return self._task.result()

    def cancel(self) -> None:
        if not self._task.cancel() and not self._task.cancelled():
            self._task.exception()  # its loop has ended, so nobody needs it

    async def _travel(self, call: GroupCall, averaging: Averaging) -> StepResult | None:
        program = self._program
        position = call.id.position
        with program.turn():
            common = await averaging(call)
        if common is None:
            program.move_to(position.stage, position.round)
            return None
        self.is_counted = call.is_in(common, program.member.node.seat)
        program.history.rounds = position.round + 1
        program.move_to(position.stage, position.round + 1)
        return common
