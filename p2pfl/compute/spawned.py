"""Runs jobs in worker processes that share the accelerators of this host.

CUDA cannot be used in a fork of a process that has touched it, and any backward pass does that. So these workers are
new interpreters. Each gets a model or a data set once, through a private pipe. They share frozen weights.
"""

import multiprocessing
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from p2pfl.compute.daemons import Daemons, allow_children, spawning
from p2pfl.compute.remote import (
    DeviceShare,
    RemoteWorker,
    opened,
    orders_of,
    packed_dataset,
    packed_model,
    users_modules,
)
from p2pfl.compute.shipment import Shipment
from p2pfl.compute.worker_pool import JobFailure, Outcome, Portable, WorkerLost, WorkerPool, WorkersBroken
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ComputeError
from p2pfl.learn.import_path import load_file, named_files
from p2pfl.learn.model import Model
from p2pfl.learn.training.accelerator import DeviceUsage

__all__ = ["DeviceProcesses", "Unsendable"]


class _WorkerShort(ComputeError):
    """The system has refused memory or a file to the worker process."""


class Unsendable(WorkersBroken):
    """A new interpreter cannot get the model or the data of a job."""


class DeviceProcesses(WorkerPool["_Spawned"]):
    """Trains and evaluates in processes, which take the devices in turn. Other jobs run on the local event loop.

    The workers of a device get equal shares of its memory. If a process dies, another one repeats its jobs.
    """

    def __init__(self, devices: Sequence[str], workers: int = 0, least: int = 0) -> None:
        """`workers`: 0 means one per device. `least`: see `accelerated.assigned`."""
        taken = self._devices = [devices[at % len(devices)] for at in range(workers or len(devices))]
        self._models = _Models()
        spawned = [_Spawned(DeviceShare(device, taken.count(device), least), self._models) for device in taken]
        super().__init__(spawned, self._end, batched=True)

    @property
    def usages(self) -> list[DeviceUsage]:
        """The use that the workers have made of their devices."""
        return [worker.usage for worker in self._workers if worker.usage is not None]

    def _end(self) -> None:
        for worker in self._workers:
            worker.end()
        self._models.clear()

    def __repr__(self) -> str:
        return f"<Processes {len(self._workers)} on {', '.join(dict.fromkeys(self._devices))}>"


class _Models:
    """Packs models for the workers. One with large frozen weights is packed once, so that all workers share them."""

    def __init__(self) -> None:
        self._large: dict[Model, Shipment] = {}
        self._lock = threading.Lock()

    def message(self, number: int, model: Model, dataset: Dataset) -> bytes:
        """The call that makes a model known to a worker."""
        with self._lock:
            shipment = self._large.get(model) or Shipment(packed_model(model, dataset))
            message = shipment.message(RemoteWorker.know_model, number)
            if shipment.is_large:
                self._large[model] = shipment
            return message

    def clear(self) -> None:
        self._large.clear()


class _Spawned:
    """Controls a worker process from a thread. The process starts when it is needed, and again if it has died."""

    def __init__(self, share: DeviceShare, models: _Models) -> None:
        self.usage: DeviceUsage | None = None
        self._share = share
        self._models = models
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
        with self._sending("the settings"):
            message = _message(RemoteWorker.run, orders, *(vector.detach().numpy() for vector in vectors))
        answers, self.usage = self._call(message)
        return [opened(answer) for answer in answers]

    def _number(self, thing: Model | Dataset, dataset: Dataset) -> int:
        if thing not in self._numbers:
            number = len(self._numbers)
            if isinstance(thing, Model):
                with self._sending("the model"):
                    message = self._models.message(number, thing, dataset)  # first: it may fail without a process
                    self._call(_message(_load_code, sys.path, named_files(users_modules(thing))))
                    self._call(message)
            else:
                with self._sending("the data"):
                    self._call(_message(RemoteWorker.know_dataset, number, packed_dataset(thing)))
            self._numbers[thing] = number
        return self._numbers[thing]

    @contextmanager
    def _sending(self, what: str) -> Iterator[None]:
        """Explain why the block could not pack an object, or why the worker could not unpack it."""
        try:
            yield
        except WorkerLost, WorkersBroken:
            raise
        except (OSError, MemoryError) as error:
            refusal = WorkerLost.refused(error)
            raise WorkersBroken(f"{refusal}; {refusal.advice}") from error
        except _WorkerShort as error:
            raise WorkersBroken(f"{what} cannot be sent: {error}; check the free memory and ulimit -n") from error
        except Exception as error:  # an object that cannot be serialised may raise anything
            raise Unsendable(
                f"{what} cannot be sent to the worker on {self._share.device} ({error}); define its classes and "
                "functions at the top level of a file, start a script under `if __name__ == '__main__':`, or leave "
                "--compute processes out"
            ) from error

    def _call(self, message: bytes) -> Any:
        """Send a call to the process, and return its result. Raises ComputeError."""
        try:
            pipe = self._pipe()
            pipe.send_bytes(message)
            found = pipe.recv()
        except (EOFError, OSError) as error:
            code = self._forget()
            if isinstance(error, OSError) and error.errno and not isinstance(error, ConnectionError):
                raise WorkerLost.refused(error) from error
            raise WorkerLost.ended(f"the worker process on {self._share.device}", code) from error
        if isinstance(found, JobFailure):
            raise (_WorkerShort if found.is_shortage else ComputeError)(found.text) from found.error
        return found

    def _pipe(self) -> Connection[Any, Any]:
        with self._lock:
            if self._ended:
                raise EOFError
            if self._running is None:
                near, far = multiprocessing.Pipe()
                with far, spawning() as spawn, ExitStack() as on_failure:
                    on_failure.enter_context(near)
                    process = spawn.Process(target=_serve, args=(far, self._share), daemon=True)
                    process.start()
                    on_failure.pop_all()
                self._running = process, near
            return self._running[1]

    def _forget(self) -> int | None:
        """Kill the process, if there is one. Returns its exit code."""
        with self._lock:
            running, self._running, self._numbers = self._running, None, {}
            if running is None:
                return None
            process, pipe = running
            process.kill()
            process.join()
            pipe.close()
            return process.exitcode


def _message(*call: object) -> bytes:
    """A function that takes the worker, and its other arguments."""
    return Shipment(call[-1]).message(*call[:-1])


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
                method, *arguments = pipe.recv()
                found = method(worker, *arguments)
            except EOFError:
                return
            except Exception as error:  # noqa: BLE001 - raised in the parent
                found = JobFailure.of(error)
            pipe.send(found)
