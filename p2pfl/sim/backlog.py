"""Queues the jobs of simulated devices, and computes them as late as possible, in large batches."""

import asyncio
import heapq
from collections import deque
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from p2pfl.sim.loop import VirtualLoop

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute, Job

__all__ = ["Backlog", "DeviceJob"]

_AHEAD_BYTES = 96 * 2**20  # memory for results that are computed before they are due


@dataclass(slots=True, eq=False)
class DeviceJob:
    """A job that a device has begun. `answer` gets its outcome when the simulated device has finished it."""

    job: Job[Any]
    due_at: float  # seconds of virtual time
    number: int  # counts all jobs in the order of their start
    answer: asyncio.Future[Any]
    result_bytes: int
    outcome: tuple[Any] | None = None  # None: not computed yet


class Backlog:
    """The jobs of all devices in a world, which share one compute backend.

    A result is not needed before the simulated device has finished the job. When a job is due and the loop is idle, the
    unfinished jobs of all other devices are computed together with it. Jobs that are cancelled earlier are never
    computed.
    """

    def __init__(self, compute: Compute) -> None:
        self._compute = compute
        self._count = 0
        self._begun: dict[DeviceJob, None] = {}  # not computed yet
        self._agenda: list[tuple[float, int, DeviceJob]] = []  # a heap of jobs that are not due yet: time, number, job
        self._alarm: asyncio.TimerHandle | None = None  # for the first of them
        self._due: deque[DeviceJob] = deque()  # due jobs without an answer, in the order in which they became due
        self._computing = 0  # jobs that the backend is computing
        self._woken = False  # a call of `_hand_over` is scheduled for when the loop is idle

    @property
    def busy(self) -> bool:
        """Whether any device has an unfinished job."""
        return bool(self._agenda or self._due)

    def begin(self, job: Job[Any], seconds: float) -> DeviceJob:
        """Begin a job that the device finishes after so many virtual seconds. Use `drop` to cancel it."""
        loop = _loop()
        self._count += 1
        begun = DeviceJob(job, loop.time() + seconds, self._count, loop.create_future(), job.result_bytes)
        self._begun[begun] = None
        heapq.heappush(self._agenda, (begun.due_at, begun.number, begun))
        if self._agenda[0][2] is begun:
            self._set_alarm()
        return begun

    def drop(self, begun: DeviceJob) -> None:
        """Cancel a job, or forget a finished one."""
        self._begun.pop(begun, None)
        if self._agenda and self._agenda[0][2] is begun:
            self._set_alarm()

    def _set_alarm(self) -> None:
        while self._agenda and self._agenda[0][2].answer.done():  # it was cancelled
            heapq.heappop(self._agenda)
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = _loop().call_at(self._agenda[0][0], self._ring) if self._agenda else None

    def _ring(self) -> None:
        self._alarm, first = None, self._agenda[0][0]
        while self._agenda and self._agenda[0][0] <= first:
            begun = heapq.heappop(self._agenda)[2]
            if not begun.answer.done():
                self._due.append(begun)
        self._set_alarm()
        self._answer()
        self._wake()

    def _wake(self) -> None:
        if self._due and not self._computing and not self._woken:
            self._woken = True
            _loop().when_idle(self._hand_over)

    def _hand_over(self) -> None:
        """If a job is due, send jobs to the backend: as many as fit into memory, and enough for all workers.

        With several workers, each gets a second job in advance, so that no worker waits while answers are used in
        order.
        """
        self._woken = False
        if not any(begun in self._begun for begun in self._due):
            return
        enough = 2 * self._compute.parallel if self._compute.parallel > 1 else 1
        while self._begun and self._computing < enough:
            batch, loop = self._batch(), _loop()
            self._computing += len(batch)
            work = loop.create_task(self._compute.run_all([begun.job for begun in batch]))
            loop.in_turn(work).add_done_callback(partial(self._computed, batch))

    def _computed(self, batch: list[DeviceJob], found: asyncio.Future[list[Any]]) -> None:
        self._computing -= len(batch)
        if found.cancelled():
            return  # the loop ends
        error = found.exception()  # the backend itself failed: every device gets the error
        for begun, outcome in zip(batch, [error] * len(batch) if error else found.result(), strict=True):
            begun.outcome = (outcome,)
        if self._compute.parallel > 1:
            self._hand_over()
        self._answer()
        self._wake()  # for the remaining jobs, after the nodes have used the answers and freed their memory

    def _batch(self) -> list[DeviceJob]:
        """Choose the due jobs and, as far as memory allows, those that are due next."""
        waiting = [begun for begun in self._due if begun in self._begun]
        later = self._begun.keys() - set(waiting)
        batch: list[DeviceJob] = []
        room = _AHEAD_BYTES
        for begun in (*waiting, *sorted(later, key=attrgetter("due_at", "number"))):
            room -= begun.result_bytes
            if room < 0 and batch:
                break
            batch.append(begun)
            del self._begun[begun]
        return batch

    def _answer(self) -> None:
        """Give devices their results in the order in which jobs became due, so that threads do not affect the order."""
        while self._due and (self._due[0].outcome is not None or self._due[0].answer.done()):
            begun = self._due.popleft()
            if begun.outcome is not None and not begun.answer.done():
                begun.answer.set_result(begun.outcome[0])

    def __repr__(self) -> str:
        return f"<Backlog of {len(self._begun)} before {self._compute!r}>"


def _loop() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop), "devices are simulated on a VirtualLoop"
    return loop
