"""Trains many clients in one batched computation, on the event loop itself."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, TypeVar, cast

from p2pfl.compute.inline import outcome, portable
from p2pfl.compute.job import Job
from p2pfl.learn.training.backends import Tiers, fit_all
from p2pfl.learn.training.train import Fit

__all__ = ["CohortCompute"]

ResultT = TypeVar("ResultT")


class CohortCompute:
    """Runs all jobs of one turn of the event loop together. Each gives the same result as it would alone.

    The event loop is blocked meanwhile. On a host with links to keep alive, use `Threads`.
    """

    parallel = 1
    examples_per_second = None  # unknown before it is measured

    def __init__(self) -> None:
        self._asked: list[tuple[Job[Any], asyncio.Future[Any]]] = []  # jobs of this turn
        self._tiers = Tiers()
        self._closed = False

    async def run(self, job: Job[ResultT]) -> ResultT:
        self._refuse_if_closed()
        loop = asyncio.get_running_loop()
        if not self._asked:
            loop.call_soon(self._answer)
        answer: asyncio.Future[ResultT] = loop.create_future()
        self._asked.append((job, answer))
        return await answer

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        self._refuse_if_closed()
        return self._outcomes(jobs)

    async def close(self) -> None:
        self._closed = True

    def _refuse_if_closed(self) -> None:
        if self._closed:
            raise RuntimeError("this compute has been closed")

    def _answer(self) -> None:
        asked, self._asked = self._asked, []
        wanted = [(job, answer) for job, answer in asked if not answer.done()]
        for (_, answer), found in zip(wanted, self._outcomes([job for job, _ in wanted]), strict=True):
            if isinstance(found, Exception):
                answer.set_exception(found)
            else:
                answer.set_result(found)

    def _outcomes(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        """The result or the error of each job."""
        trained = iter(fit_all([job for job in jobs if isinstance(job, Fit)], self._tiers))
        found = [next(trained) if isinstance(job, Fit) else outcome(job) for job in jobs]
        portables = [portable(one) if isinstance(one, Exception) else one for one in found]
        return cast("list[ResultT | Exception]", portables)  # the result of a FitJob is a FitResult

    def __repr__(self) -> str:
        return "<Cohort>"
