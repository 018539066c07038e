"""Runs jobs in threads, so that the event loop stays free for links."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import asyncio
from collections.abc import Sequence
from contextvars import copy_context
from typing import TYPE_CHECKING

from p2pfl.compute.daemons import Daemons
from p2pfl.compute.inline import ListCompute, outcome

if TYPE_CHECKING:
    from p2pfl.compute.job import Job

__all__ = ["Threads"]


class Threads(ListCompute):
    """A fixed number of worker threads, which run the jobs in order.

    Jobs with the same `Model` cannot run at the same time, so more workers help only with several models.
    """

    def __init__(self, workers: int = 1) -> None:
        self._workers = Daemons(workers)

    @property
    def parallel(self) -> int:
        return len(self._workers.threads)

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        # run_in_executor, because event loops with a virtual clock wait for it.
        loop = asyncio.get_running_loop()
        # The context has the functions that a program has given to `simulate`.
        futures = [loop.run_in_executor(self._workers, copy_context().run, outcome, job) for job in jobs]
        return [await future for future in futures]

    async def close(self) -> None:
        self._workers.shutdown(wait=False)

    def __repr__(self) -> str:
        return f"<Threads {len(self._workers.threads)}>"
