"""The consensus of an elected course, which can go on after the last round."""

import asyncio
from functools import cached_property

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.node.node import Node

__all__ = ["CourseConsensus"]


class CourseConsensus(ConsensusDriver):
    """Ends with its course, unless `outlasts_course` is set. Whoever sets that must call `adjourn`.

    `run` returns at the end of the course in both cases, because `Node.run` waits for it.
    """

    outlasts_course = False

    @cached_property
    def _course_ended(self) -> asyncio.Future[None]:
        return asyncio.get_running_loop().create_future()

    async def run(self, node: Node) -> None:
        """See ConsensusDriver."""
        if not self.outlasts_course:
            await super().run(node)
            return
        voting = asyncio.create_task(super().run(node))
        try:
            await asyncio.wait((voting, self._course_ended), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            voting.cancel()
            raise
        if voting.done():
            voting.result()
        else:
            node.spawn(_joined(voting))

    def end_course(self) -> None:
        """Let `run` return, because the last round is committed and its end is told."""
        if self.outlasts_course:
            self._course_ended.set_result(None)
        else:
            self.adjourn()


async def _joined(task: asyncio.Task[None]) -> None:
    await task
