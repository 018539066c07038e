"""Runs jobs on the event loop itself. This is the simplest way, and blocks the loop."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2pfl.compute.job import Job

__all__ = ["Inline", "ListCompute", "outcome", "portable"]


class ListCompute(ABC):
    """A compute that runs a single job as a list of one."""

    examples_per_second = None  # unknown before it is measured

    async def run[ResultT](self, job: Job[ResultT]) -> ResultT:
        (found,) = await self.run_all((job,))
        if isinstance(found, Exception):
            raise found
        return found

    @abstractmethod
    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        """See `Compute.run_all`."""


class Inline(ListCompute):
    """Runs jobs at once, one after the other. On a host with links to keep alive, use `Threads`."""

    parallel = 1

    def __init__(self) -> None:
        self._closed = False

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        self._refuse_if_closed()
        return [outcome(job) for job in jobs]

    async def close(self) -> None:
        self._closed = True

    def _refuse_if_closed(self) -> None:
        if self._closed:
            raise RuntimeError("this compute has been closed")

    def __repr__(self) -> str:
        return "<Inline>"


def outcome[ResultT](job: Job[ResultT]) -> ResultT | Exception:
    """Run a job here and now. Gives its result or its error."""
    try:
        return job()
    except Exception as error:  # noqa: BLE001 - passed on to the caller that awaits the job
        return portable(error)


def portable(error: Exception) -> Exception:
    """Convert an error for a future, which cannot have a StopIteration. Coroutines convert it in the same way."""
    if not isinstance(error, StopIteration):
        return error
    stopped = RuntimeError("the job raised StopIteration")
    stopped.__cause__ = error
    return stopped
