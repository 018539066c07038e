"""Runs jobs in worker processes that share the accelerators of this host.

CUDA cannot be used in a fork of a process that has touched it, and any backward pass does that. So these workers are
new interpreters. Each gets a model or a data set once, through a private pipe.
"""

from __future__ import annotations

import multiprocessing
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from p2pfl.compute.daemons import Daemons, allow_children
from p2pfl.compute.job import Job, alone
from p2pfl.compute.remote import (
    DeviceShare,
    RemoteWorker,
    opened,
    orders_of,
    packed_dataset,
    packed_model,
    users_modules,
)
from p2pfl.compute.worker_pool import JobFailure, Outcome, Portable, WorkerLost, WorkerPool
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ComputeError
from p2pfl.learn.import_path import load_file, named_files
from p2pfl.learn.model import Model
from p2pfl.learn.training.accelerator import DeviceUsage

__all__ = ["DeviceProcesses"]

ResultT = TypeVar("ResultT")


class DeviceProcesses:
    """Trains and evaluates in processes, which take the devices in turn. Other jobs run on the local event loop.

    The workers of a device get equal shares of its memory. If a process dies, another one repeats its jobs.
    """

    examples_per_second = None  # unknown before it is measured

    def __init__(self, devices: Sequence[str], workers: int = 0, least: int = 0) -> None:
        """`workers`: 0 means one per device. `least`: see `accelerated.assigned`."""
        taken = self._devices = [devices[at % len(devices)] for at in range(workers or len(devices))]
        self._workers = [_Spawned(DeviceShare(device, taken.count(device), least)) for device in taken]
        self._pool = WorkerPool(self._workers, self._end, batched=True)

    @property
    def parallel(self) -> int:
        return len(self._workers)

    @property
    def usages(self) -> list[DeviceUsage]:
        """The use that the workers have made of their devices."""
        return [worker.usage for worker in self._workers if worker.usage is not None]

    async def run(self, job: Job[ResultT]) -> ResultT:
        return await alone(self, job)

    async def run_all(self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        with self._pool.open():
            return await self._pool.run_all(jobs)

    async def close(self) -> None:
        self._pool.close()

    def _end(self) -> None:
        for worker in self._workers:
            worker.end()

    def __repr__(self) -> str:
        return f"<Processes {len(self._workers)} on {', '.join(dict.fromkeys(self._devices))}>"


class _Spawned:
    """Controls a worker process from a thread. The process starts when it is needed, and again if it has died."""

    def __init__(self, share: DeviceShare) -> None:
        self.usage: DeviceUsage | None = None
        self._share = share
        self._thread = Daemons(1)
        self._parcels: set[Future[list[Outcome]]] = set()
        self._numbers: dict[Model | Dataset, int] = {}  # numbers of the objects that the process knows
        self._running: tuple[multiprocessing.process.BaseProcess, Connection[Any, Any]] | None = None
        self._ended = False
        self._lock = threading.Lock()  # for starting and ending the process

    @property
    def pending(self) -> int:
        """See `worker_pool.Worker`."""
        return len(self._parcels)

    def begin(self, jobs: Sequence[Portable]) -> Future[list[Outcome]]:
        """See `worker_pool.Worker`."""
        future = self._thread.submit(self._run, jobs)
        self._parcels.add(future)
        future.add_done_callback(self._parcels.discard)
        return future

    def end(self) -> None:
        """End the process for good, even if it is busy."""
        with self._lock:
            if self._ended:
                return
            self._ended = True
            if self._running is not None:
                self._running[0].kill()
        self._thread.submit(self._forget)
        self._thread.shutdown()

    def _run(self, jobs: Sequence[Portable]) -> list[Outcome]:
        orders, vectors = orders_of(jobs, self._number, local=True)
        answers, self.usage = self._call(RemoteWorker.run, orders, *(vector.detach().numpy() for vector in vectors))
        return [opened(answer) for answer in answers]

    def _number(self, thing: Model | Dataset, dataset: Dataset) -> int:
        if thing not in self._numbers:
            number = len(self._numbers)
            if isinstance(thing, Model):
                files = named_files(users_modules(thing))
                self._call(_load_code, sys.path, files)
                self._call(RemoteWorker.know_model, number, packed_model(thing, dataset))
            else:
                self._call(RemoteWorker.know_dataset, number, packed_dataset(thing))
            self._numbers[thing] = number
        return self._numbers[thing]

    def _call(self, method: Callable[..., Any], *arguments: object) -> Any:
        """Call a method of the worker in the process. Raises ComputeError."""
        try:
            pipe = self._pipe()
            pipe.send((method, arguments))
            found = pipe.recv()
        except (EOFError, OSError) as error:
            self._forget()
            raise WorkerLost(f"the worker process on {self._share.device} has died") from error
        except Exception as error:  # an object that cannot be serialised may raise anything
            raise ComputeError(
                f"the model cannot be sent to the worker on {self._share.device} ({error}); define its classes and "
                "functions at the top level of a file, or leave --compute processes out"
            ) from error
        if isinstance(found, JobFailure):
            raise ComputeError(found.text) from found.error
        return found

    def _pipe(self) -> Connection[Any, Any]:
        with self._lock:
            if self._ended:
                raise EOFError
            if self._running is None:
                # A terminal sends Ctrl-C to all processes. The worker inherits this thread's mask, and never sees it.
                resource_tracker.ensure_running()  # its start would change the mask
                signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
                near, far = multiprocessing.Pipe()
                spawn = multiprocessing.get_context("spawn")
                process = spawn.Process(target=_serve, args=(far, self._share), daemon=True)
                with far:
                    process.start()
                self._running = process, near
            return self._running[1]

    def _forget(self) -> None:
        with self._lock:
            if self._running is not None:
                process, pipe = self._running
                process.kill()
                process.join()
                pipe.close()
            self._running, self._numbers = None, {}


def _load_code(_: RemoteWorker, path: list[str], files: Sequence[str]) -> None:
    """Make the user's code available that the parent has loaded: a model refers to its classes by name."""
    sys.path[:] = path
    for file in files:
        load_file("model.name", Path(file))


def _serve(pipe: Connection[Any, Any], share: DeviceShare) -> None:
    """Answer calls until the parent is gone."""
    allow_children()
    multiprocessing.set_start_method(None, force=True)  # the platform's, as in the user's own program
    worker = RemoteWorker(share)
    with suppress(ConnectionError):
        while True:
            try:
                method, arguments = pipe.recv()
                found = method(worker, *arguments)
            except EOFError:
                return
            except Exception as error:  # noqa: BLE001 - raised in the parent
                found = JobFailure.of(error)
            pipe.send(found)
