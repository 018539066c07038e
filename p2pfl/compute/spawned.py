"""Runs jobs in worker processes that share the accelerators of this host.

CUDA cannot be used in a fork of a process that has touched it, and any backward pass does that. So these workers are
new interpreters. Each gets a model or a data set once, through a private pipe. They share frozen weights.

All large tensors of an object go into one nameless file. torch's own way keeps a file open for each tensor, and a
large model has more tensors than a process may have files.
"""

from __future__ import annotations

import io
import mmap
import multiprocessing
import os
import sys
import tempfile
import threading
import weakref
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.reduction import DupFd, ForkingPickler
from pathlib import Path
from typing import IO, Any

import torch
from torch import Tensor, TypedStorage, UntypedStorage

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
from p2pfl.compute.worker_pool import JobFailure, Outcome, Portable, WorkerLost, WorkerPool, WorkersBroken
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ComputeError
from p2pfl.learn.import_path import load_file, named_files
from p2pfl.learn.model import Model
from p2pfl.learn.training.accelerator import DeviceUsage

__all__ = ["DeviceProcesses", "Shipment", "Unsendable"]

_ALIGNED = 64  # bytes, as torch aligns its tensors
_SMALL = 2**16  # bytes of a tensor that goes through the pipe itself
_PROTOCOL = 4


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
        except (WorkerLost, WorkersBroken):
            raise
        except (OSError, MemoryError) as error:
            refusal = WorkerLost.refused(error)
            raise WorkersBroken(f"{refusal}; {refusal.advice}") from error
        except Exception as error:  # an object that cannot be serialised may raise anything
            if str(error).startswith(("OSError", "MemoryError")):  # in the worker
                raise WorkersBroken(f"{what} cannot be sent: {error}; check the free memory and ulimit -n") from error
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
            raise ComputeError(found.text) from found.error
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


class Shipment:
    """A value for any number of workers. They share the pages of its large tensors until they write to them."""

    def __init__(self, value: object) -> None:
        self._value = value
        self._file: IO[bytes] | None = None
        self._offsets: dict[tuple[int, int], tuple[int, UntypedStorage]] = {}  # each storage stays at its address
        self._lock = threading.Lock()

    @property
    def is_large(self) -> bool:
        """Whether a message has needed the file."""
        return self._file is not None

    def message(self, *before: object) -> bytes:
        """The tuple of `before` and the value, for one `Connection.recv` in a child process.

        Raises OSError if the file cannot be written, and any error of an object that cannot be serialised.
        """
        with self._lock:
            stream = io.BytesIO()
            _Packer(stream, self).dump((*before, self._value))
            return stream.getvalue()

    def offset(self, storage: UntypedStorage) -> int:
        """The place of a storage in the file. It is written the first time."""
        if (key := _address(storage)) not in self._offsets:
            file = self._opened()
            file.write(bytes(-file.tell() % _ALIGNED))
            at = file.tell()
            file.write(_bytes(storage))
            file.flush()
            self._offsets[key] = at, storage
        return self._offsets[key][0]

    def _opened(self) -> IO[bytes]:
        if self._file is None:
            self._file = _nameless_file()
            weakref.finalize(self, self._file.close)
        return self._file

    def __reduce__(self) -> tuple[Any, ...]:
        """A worker gets the pages of the file in the place of this object."""
        return _mapped, (DupFd(self._opened().fileno()),)


def _nameless_file() -> IO[bytes]:
    return os.fdopen(os.memfd_create("p2pfl"), "w+b") if sys.platform == "linux" else tempfile.TemporaryFile()


def _address(storage: UntypedStorage) -> tuple[int, int]:
    return storage.data_ptr(), storage.nbytes()


def _bytes(storage: UntypedStorage) -> memoryview:
    return torch.empty(0, dtype=torch.uint8).set_(storage).numpy().data


class _Packer(ForkingPickler):
    """Replaces the way in which torch sends tensors to other processes."""

    def __init__(self, stream: IO[bytes], shipment: Shipment) -> None:
        super().__init__(stream, _PROTOCOL)
        self._shipment = shipment
        self._storages: dict[tuple[int, int], UntypedStorage] = {}  # one object for each, so that views stay views

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, Tensor):
            return obj.__reduce_ex__(_PROTOCOL)  # type: ignore[no-untyped-call]  # in torch
        if isinstance(obj, TypedStorage) and (storage := obj._untyped_storage).device.type == "cpu":
            return _typed, (self._storages.setdefault(_address(storage), storage), obj.dtype)
        if not isinstance(obj, UntypedStorage) or obj.device.type != "cpu":
            return NotImplemented
        if obj.nbytes() <= _SMALL:
            return _copied, (bytes(_bytes(obj)),)
        return _shared, (self._shipment, self._shipment.offset(obj), obj.nbytes())


def _mapped(handle: Any) -> mmap.mmap:
    file = handle.detach()
    try:
        return mmap.mmap(file, 0, access=mmap.ACCESS_COPY)
    finally:
        os.close(file)


def _shared(pages: mmap.mmap, offset: int, size: int) -> TypedStorage:
    return _typed(torch.frombuffer(pages, dtype=torch.uint8, count=size, offset=offset).untyped_storage())


def _copied(content: bytes) -> TypedStorage:
    flat = torch.frombuffer(bytearray(content), dtype=torch.uint8) if content else torch.empty(0, dtype=torch.uint8)
    return _typed(flat.clone().untyped_storage())


def _typed(storage: UntypedStorage | TypedStorage, dtype: torch.dtype = torch.uint8) -> TypedStorage:
    """torch rebuilds tensors from typed storages, so an untyped one arrives as a storage of bytes."""
    raw = storage._untyped_storage if isinstance(storage, TypedStorage) else storage
    return TypedStorage(wrap_storage=raw, dtype=dtype, _internal=True)  # type: ignore[no-untyped-call]  # in torch
