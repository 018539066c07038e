"""A forked worker process.

Models and data are in memory at the time of the fork, so the process shares their pages, and they are never sent. A
pipe transfers numbers and features. Models' vectors and row numbers are in shared memory. Nothing is pickled.
"""

import asyncio
import gc
import multiprocessing
import signal
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from p2pfl.compute.cohort import outcomes
from p2pfl.compute.daemons import allow_children
from p2pfl.compute.fork_safety import limit_openmp, unused
from p2pfl.compute.job import FitJob, Job
from p2pfl.compute.remote import JobOrders, orders_of
from p2pfl.compute.shared_memory import SharedMemoryPool
from p2pfl.compute.worker_pool import (
    Outcome,
    Portable,
    SentOutcome,
    WorkerLost,
    received,
    sendable,
)
from p2pfl.data.dataset import Dataset
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.learn.model import Model
from p2pfl.learn.params import is_finite
from p2pfl.learn.training.optimizers import memory_numel
from p2pfl.learn.training.train import FitResult
from p2pfl.system.inherited import InheritedDescriptors

__all__ = ["Forked", "JobBatch", "Known", "settle"]

Thing = Model | Dataset


class Known:
    """The models and data sets that worker processes have from the time of their fork."""

    def __init__(self) -> None:
        self.things: dict[Thing, None] = {}
        self._lasting: dict[Thing, None] = {}
        self._used: dict[Thing, None] = {}  # since the last new object

    def keep(self, things: Iterable[Thing]) -> None:
        """Add models and data sets that are never forgotten."""
        self._lasting |= dict.fromkeys(things)
        self.things |= self._lasting

    def meet(self, jobs: Iterable[Job[Any]]) -> None:
        """Add the models and data sets of these jobs.

        New ones need a new fork. Then those that were not used since the last fork are forgotten.
        """
        needed = dict.fromkeys(_things(jobs))
        if needed.keys() - self.things.keys():
            self.things = self._lasting | self._used | needed
            self._used = {}
        self._used |= needed


def _things(jobs: Iterable[Job[Any]]) -> set[Thing]:
    return {thing for job in jobs if isinstance(job, Portable) for thing in (job.model, job.shard.dataset)}


class _Result(NamedTuple):
    """The memory for the result of a training."""

    params: Tensor
    memory: Tensor | None


@dataclass(slots=True, eq=False)
class JobBatch:
    """Jobs that are sent together. Their vectors live as long as this object."""

    jobs: Sequence[Portable]
    future: Future[list[Outcome]]
    results: list[_Result | None] = field(default_factory=list)  # one for each job; None if it is no training
    others: list[Tensor] = field(default_factory=list)


class Forked:
    """Controls a worker process. It is forked when needed, and again if it lacks data or has died.

    It uses one event loop at a time and no threads, because forking with threads is not safe.
    """

    def __init__(self, known: Known, arena: SharedMemoryPool, queue: deque[JobBatch]) -> None:
        """`queue`: parcels that no process has started.

        All processes share it, and each takes the next parcel when it is free.
        """
        self._known = known
        self._arena = arena
        self._queue = queue
        self._parcel: JobBatch | None = None  # the parcel in progress
        self._process: multiprocessing.process.BaseProcess | None = None
        self._pipe: Connection[Any, Any] | None = None
        self._numbers: dict[Thing, int] = {}  # numbers of the objects that the process knows
        self._loop: asyncio.AbstractEventLoop | None = None  # the event loop that watches the pipe

    @property
    def pending(self) -> int:
        """See `worker_pool.Worker`."""
        return int(self._parcel is not None)

    @property
    def pid(self) -> int | None:
        """The id of the process, if there is one."""
        return None if self._process is None else self._process.pid

    def start(self) -> None:
        """Fork the process, with all models and data known now."""
        inherited = InheritedDescriptors()
        near, far = multiprocessing.Pipe()
        things = tuple(self._known.things)
        fork = multiprocessing.get_context("fork")
        with far, unused(things) as held, ExitStack() as on_failure:
            process = fork.Process(target=_serve, args=(far, near, held, inherited, self._arena, things), daemon=True)
            on_failure.enter_context(near)
            process.start()
            on_failure.pop_all()
        self._process, self._pipe = process, near
        self._numbers = {thing: number for number, thing in enumerate(things)}

    def begin(self, jobs: Sequence[Portable]) -> Future[list[Outcome]]:
        """See `worker_pool.Worker`."""
        parcel = JobBatch(jobs, Future())
        parcel.future.set_running_or_notify_cancel()  # the process continues even if the caller gives up
        self._queue.append(parcel)
        self.listen()
        self._go_on()
        return parcel.future

    def listen(self) -> None:
        """Receive answers on the current event loop. The process may still work on jobs from an earlier loop."""
        if self._pipe is not None and (loop := asyncio.get_running_loop()) is not self._loop:
            self._unwatch(self._pipe)
            loop.add_reader(self._pipe.fileno(), self._receive)
            self._loop = loop

    def end(self) -> int | None:
        """End the process, if there is one, and return its exit code. A busy process is killed."""
        if self._process is None or self._pipe is None:
            return None
        self._unwatch(self._pipe)
        if self._parcel is not None:
            self._process.kill()
            self._parcel = None
        with suppress(OSError):  # the process may have ended
            self._pipe.send_bytes(b"")
        self._pipe.close()
        self._process.join()
        code = self._process.exitcode
        self._process.close()
        self._process = self._pipe = None
        return code

    def _go_on(self) -> None:
        """Send the next parcel to the process, if there is one."""
        while self._queue and self._parcel is None:
            parcel = self._queue.popleft()
            try:
                pipe = self._ready_for(parcel)
                pipe.send_bytes(msgspec.msgpack.encode(_order(parcel, self._numbers, self._arena)))
            except (OSError, MemoryError) as error:
                self.end()
                parcel.future.set_exception(WorkerLost.refused(error))
            else:
                self.listen()
                self._parcel = parcel

    def _ready_for(self, parcel: JobBatch) -> Connection[Any, Any]:
        """The pipe of a running process that knows the models and data of this parcel. Forks a new one if necessary."""
        alive = self._process is not None and self._process.is_alive()
        if not alive or not _things(parcel.jobs) <= self._numbers.keys():
            self.end()
            self._known.meet(parcel.jobs)  # they may have been forgotten since they were added
            self.start()
        assert self._pipe is not None, "the process was started"
        return self._pipe

    def _receive(self) -> None:
        """Read an answer from the pipe, which has data or was closed."""
        assert self._pipe is not None, "the pipe is watched"
        pid, parcel = self.pid, self._parcel
        try:
            body = self._pipe.recv_bytes()
        except EOFError, OSError:
            code = self.end()
            if parcel is not None:
                parcel.future.set_exception(WorkerLost.ended(f"worker process {pid}", code))
        else:
            assert parcel is not None, "the process answers only parcels"
            self._parcel = None
            answers = msgspec.msgpack.decode(body, type=list[_Answer])
            parcel.future.set_result([_opened(*one) for one in zip(answers, parcel.jobs, parcel.results, strict=True)])
        self._go_on()

    def _unwatch(self, pipe: Connection[Any, Any]) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(pipe.fileno())
        self._loop = None


# -- what goes over the pipe -------------------------------------------------------------------------------------------


_Span = tuple[int, int]  # of a vector in shared memory: its offset and its length


class _Order(msgspec.Struct, array_like=True):
    jobs: JobOrders
    vectors: list[_Span]
    results: list[tuple[_Span, int | None] | None]  # the room for each trained model, and the offset for its memory


class _Trained(msgspec.Struct, array_like=True, tag=True):
    num_examples: int | float  # with `float` alone, a count would be decoded as a float
    loss: float
    steps: Any  # a fraction if they were measured in steps of another length
    sound: bool  # all weights are finite; checked here because they are in this process's cache
    remembers: bool  # whether there was a step, so that there is a memory
    state: bytes


_Answer = _Trained | SentOutcome


def _order(parcel: JobBatch, numbers: Mapping[Thing, int], arena: SharedMemoryPool) -> _Order:
    """Put the data of the jobs into shared memory, and describe where it is."""

    def span(vector: Tensor) -> _Span:
        return arena.offset(vector), len(vector)

    def room(job: FitJob) -> _Result:
        memory = None if job.memory is None else arena.empty(memory_numel(job.model.layout, job.spec))
        return _Result(arena.empty(job.params.numel()), memory)

    orders, vectors = orders_of(parcel.jobs, lambda thing, _: numbers[thing], local=True)
    parcel.others = [arena.copy(vector) for vector in vectors]
    parcel.results = [room(job) if isinstance(job, FitJob) else None for job in parcel.jobs]
    results = [
        each and (span(each.params), None if each.memory is None else arena.offset(each.memory))
        for each in parcel.results
    ]
    return _Order(orders, [*map(span, parcel.others)], results)


def _opened(answer: _Answer, job: Portable, result: _Result | None) -> Outcome:
    if not isinstance(answer, _Trained):
        return received(answer)
    assert result is not None, "only trainings give this answer"
    if answer.sound:
        job.model.found_sound(result.params)
    memory = result.memory if result.memory is None or answer.remembers else result.memory[:0]
    return FitResult(result.params, answer.num_examples, answer.loss, answer.steps, memory, answer.state)


# -- in the process ----------------------------------------------------------------------------------------------------


def settle() -> None:
    """Prepare a worker process: it ignores signals for its parent, and does not copy shared memory."""
    signal.set_wakeup_fd(-1)  # it would wake the event loop of the parent
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends it to all processes; the parent ends this one
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    allow_children()
    gc.freeze()  # garbage collection would write to all objects of the parent, and so copy their pages
    make_reproducible()


def _serve(
    pipe: Connection[Any, Any],
    near: Connection[Any, Any],
    held: ExitStack,
    inherited: InheritedDescriptors,
    arena: SharedMemoryPool,
    things: Sequence[Thing],
) -> None:
    """Run jobs until the parent asks to stop, or is gone."""
    near.close()  # otherwise the pipe would not close with the parent
    held.close()
    inherited.separate()
    limit_openmp()
    settle()
    orders = msgspec.msgpack.Decoder(_Order)
    with suppress(EOFError, ConnectionError):
        while body := pipe.recv_bytes():
            order = orders.decode(body)
            rows, *others = order.vectors
            vectors = [arena.view(*rows, torch.int64), *(arena.view(*span) for span in others)]
            places = [None if result is None else arena.view(*result[0]) for result in order.results]
            for place in places:
                if place is not None:
                    arena.prepare(place)
            found = outcomes(order.jobs.jobs(things, vectors, places))
            answers = [_sealed(*pair, arena) for pair in zip(found, order.results, strict=True)]
            pipe.send_bytes(msgspec.msgpack.encode(answers))


def _sealed(found: Outcome, result: tuple[_Span, int | None] | None, arena: SharedMemoryPool) -> _Answer:
    if not isinstance(found, FitResult):
        return sendable(found)
    assert result is not None, "only trainings give this result"
    place, memory = arena.view(*result[0]), result[1]
    if found.params.data_ptr() != place.data_ptr():
        place.copy_(found.params)
    remembers = found.memory is not None and len(found.memory) > 0
    if found.memory is not None and remembers:
        assert memory is not None, "a memory was requested"
        arena.view(memory, len(found.memory)).copy_(found.memory)
    return _Trained(found.num_examples, found.loss, found.steps, is_finite(place), remembers, found.state)
