"""Trains many clients in one batched computation, on the event loop itself."""

import asyncio
from collections.abc import Sequence
from typing import Any

from p2pfl.compute.inline import Inline, outcome, portable
from p2pfl.compute.job import Job
from p2pfl.learn.training.backends import Tiers, fit_all
from p2pfl.learn.training.train import Fit

__all__ = ["CohortCompute", "outcomes"]


class CohortCompute(Inline):
    """Runs all jobs of one turn of the event loop together. Each gives the same result as it would alone.

    The event loop is blocked meanwhile. On a host with links to keep alive, use `Threads`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._asked: list[tuple[Job[Any], asyncio.Future[Any]]] = []  # jobs of this turn
        self._tiers = Tiers()

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        self._refuse_if_closed()
        loop = asyncio.get_running_loop()
        if not self._asked:
            loop.call_soon(self._answer)
        answer: asyncio.Future[ResultT] = loop.create_future()
        self._asked.append((job, answer))
        return await answer

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        self._refuse_if_closed()
        return outcomes(jobs, self._tiers)

    def _answer(self) -> None:
        asked, self._asked = self._asked, []
        wanted = [(job, answer) for job, answer in asked if not answer.done()]
        for (_, answer), found in zip(wanted, outcomes([job for job, _ in wanted], self._tiers), strict=True):
            if isinstance(found, Exception):
                answer.set_exception(found)
            else:
                answer.set_result(found)

    def __repr__(self) -> str:
        return "<Cohort>"


def outcomes(jobs: Sequence[Job[Any]], tiers: Tiers | None = None) -> list[Any]:
    """Run jobs here and now, with all trainings together. Gives the result or the error of each."""
    trained = iter(fit_all([job for job in jobs if isinstance(job, Fit)], tiers))
    found = [next(trained) if isinstance(job, Fit) else outcome(job) for job in jobs]
    return [portable(one) if isinstance(one, Exception) else one for one in found]
