"""An accelerator, such as a GPU, and the copies of models and examples that stay on it between trainings."""

import gc
import logging
import math
import threading
import time
import traceback
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from p2pfl.data.dataset import Dataset, Shard, widened
from p2pfl.errors import ComputeError, ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.tasks.task import Task
from p2pfl.learn.training.transfers import upload
from p2pfl.modules.internals import internal

__all__ = ["Accelerator", "Cause", "DeviceUsage", "devices_of", "is_out_of_memory", "parse_device"]

log = logging.getLogger("p2pfl.compute")

_TYPES = ("cuda", "xpu", "mps")
_SHARE = 0.5  # of the free memory: examples that need more stay in host memory
_CONTEXT_BYTES = 2**29  # that CUDA's driver and libraries take in each process, besides its tensors; an estimate
_SPARED = 0.5  # of a process's memory: up to here, results may stay; the rest is for trainings that are yet to come
_DIVIDED = 0.9  # of a device's memory is divided among its workers; the driver needs some for each process
_reported: MutableMapping[nn.Module, set[tuple[str, str]]] = WeakIdKeyDictionary()  # see `Cause.report`


def parse_device(name: str, field: str = "--compute.device") -> torch.device:
    """The device with this name, on any host. Raises ConfigError for an unknown name."""
    try:
        return torch.device(name)
    except RuntimeError as error:
        raise ConfigError(f"{field} is {name!r}; it must be auto, cpu, cuda, cuda:1, xpu or mps") from error


def devices_of(name: str, field: str = "--compute.device") -> list[torch.device]:
    """The accelerators that the option `field` names: all of a type, unless the name has a number.

    There are none for `cpu`, and for `auto` on a host without one. Raises ConfigError for an unknown name, and for a
    device that this host does not have.
    """
    device = parse_device(next(filter(_count, _TYPES), "cpu") if name == "auto" else name, field)
    if device.type == "cpu":
        return []
    found = [torch.device(device.type, at) for at in range(_count(device.type)) if device.index in (None, at)]
    if not found:
        present = [f"{kind}:{at}" for kind in _TYPES for at in range(_count(kind))]
        has = f"torch finds only {', '.join(present)} here" if present else "torch finds no accelerator here"
        raise ConfigError(f"{field} is {name}, but {has}; set it to {present[0] if present else 'cpu'}")
    return found


def is_out_of_memory(error: Exception) -> bool:
    """Whether a device's memory was full. mps and the libraries of CUDA say so only in the text of a RuntimeError."""
    return isinstance(error, torch.OutOfMemoryError) or "out of memory" in str(error) or "_ALLOC_FAILED" in str(error)


@dataclass(frozen=True, slots=True)
class Cause:
    """The error for which a slower method takes over. It has no traceback, and so keeps no tensors alive."""

    kind: str
    text: str
    is_memory: bool

    @classmethod
    def of(cls, error: Exception) -> Cause:
        """The type and the first line of an error."""
        full = isinstance(error, RuntimeError) and is_out_of_memory(error)
        return cls(type(error).__name__, str(error).partition("\n")[0], full)

    def report(self, module: nn.Module, failed: str, instead: str, level: int = logging.WARNING) -> None:
        """Log the failure, once for each module, method and type of error."""
        known = _reported.setdefault(module, set())
        if (failed, self.kind) not in known:
            known.add((failed, self.kind))
            log.log(level, "%s (%s: %r), so %s", failed, self.kind, self.text, instead)


def _count(kind: str) -> int:
    """The number of usable devices of a type."""
    backend = getattr(torch, kind, None)
    if backend is None or not hasattr(backend, "is_available") or not backend.is_available():
        return 0
    return int(backend.device_count())


@dataclass(frozen=True, slots=True)
class DeviceUsage:
    """The use that one process has made of a device."""

    device: str
    name: str  # of the hardware
    busy_seconds: float  # with a job under way
    peak_bytes: int | None  # of tensors; None if torch does not count them
    memory_bytes: int | None  # that the process may use; None if unknown
    batch_parts: int  # the most parts into which a batch was divided for lack of memory


class Accelerator:
    """Keeps one copy of each model and data set on a device, as long as the original exists."""

    def __init__(self, device: torch.device, workers: int = 1) -> None:
        """`workers`: the number of processes that share the device. Each is limited to its share of the memory."""
        self.device = device
        self._backend: Any = getattr(torch, device.type)
        if device.type == "mps":
            torch.mps.get_rng_state()  # `seeded` leaves out a generator that nobody has used
        if device.type == "cuda":
            torch.backends.cudnn.deterministic = True  # for convolutions; other operations may still vary
        self._fraction = 1.0 if workers == 1 else _DIVIDED / workers
        if workers > 1:
            self._backend.set_per_process_memory_fraction(self._fraction, *(() if device.type == "mps" else (device,)))
        self._busy_seconds = 0.0
        # By the original object, which they do not keep alive.
        self._models: MutableMapping[nn.Module, tuple[Task, Model]] = WeakIdKeyDictionary()
        self._latest: MutableMapping[Tensor, tuple[tuple[int, int], Tensor]] = WeakIdKeyDictionary()  # see `params`
        self._inputs: MutableMapping[Tensor, Tensor] = WeakIdKeyDictionary()
        self._datasets: MutableMapping[Tensor, tuple[ref[Tensor], Dataset]] = WeakIdKeyDictionary()  # by y; with x
        self._pieces: MutableMapping[nn.Module, int] = WeakIdKeyDictionary()
        self.evaluated: MutableMapping[nn.Module, int] = WeakIdKeyDictionary()
        """The batch sizes for evaluations of models for which the usual one was too large."""
        self.cohorts: MutableMapping[nn.Module, int] = WeakIdKeyDictionary()
        """The numbers of clients that train at once, for models with which the estimate was too large."""
        self._lock = threading.RLock()

    @property
    def name(self) -> str:
        """The name of the hardware; empty if torch does not know it."""
        named = getattr(self._backend, "get_device_name", None)
        return "" if named is None else str(named(self.device))

    @property
    def usage(self) -> DeviceUsage | None:
        """The use of the device so far; None before the end of its first job."""
        if not self._busy_seconds:
            return None
        memory = self._memory()
        total, parts = None if memory is None else memory[1], max(self._pieces.values(), default=1)
        return DeviceUsage(str(self.device), self.name, self._busy_seconds, self._peak_bytes, total, parts)

    @property
    def _peak_bytes(self) -> int | None:
        counted = getattr(self._backend, "max_memory_allocated", None)
        return None if counted is None else int(counted(self.device))

    def can_spare(self, size: int) -> bool:
        """Whether so many bytes may stay on the device, and still leave the trainings all that they need."""
        if (memory := self._memory()) is None:
            return False
        free, share = memory
        return max(share - free, self._peak_bytes or 0) + size <= _SPARED * share

    def divided(self, most: int) -> tuple[int, int]:
        """Divide the free memory among at most so many new processes, which need as much as this one has needed.

        Returns their number, and the `workers` by which the `Accelerator` of each stays within its part.
        """
        self.tidy()
        if (memory := self._memory()) is None:
            return 0, 1
        free, total = memory
        needed = (self._peak_bytes or 0) / _SPARED + _CONTEXT_BYTES
        count = min(most, math.ceil(free / needed) - 1)
        if count < 1:
            return 0, 1
        return count, math.ceil(total / (free / count - _CONTEXT_BYTES))

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Use the device for a job, one thread at a time. Code that says only "cuda" then means this device.

        An error of the job loses its local variables: they would occupy the device for as long as the error is kept.
        """
        with self._lock, getattr(self._backend, "device", nullcontext)(self.device):
            started = time.perf_counter()
            try:
                yield
            except Exception as error:
                for each in filter(None, (error, error.__cause__)):
                    traceback.clear_frames(each.__traceback__)
                raise
            finally:
                self._busy_seconds += time.perf_counter() - started

    def params(self, vector: Tensor, round: int) -> Tensor:
        """A copy of a vector on this device, for reading. The latest is kept: the clients of a round share it."""
        kept = self._latest.get(vector)
        if kept is None or kept[0] != (round, internal(vector, "_version")):
            self._latest.clear()
            kept = self._latest[vector] = (round, internal(vector, "_version")), upload(vector, self.device)
        return kept[1]

    def model(self, model: Model) -> Model:
        """The copy of a model on this device.

        Its `initial` has arbitrary content: jobs compute in that vector, so the device holds the weights only once.
        """
        with self._lock:
            kept = self._models.get(model.module)
            if kept is None or kept[1].layout is not model.layout or kept[0] is not model.task:
                kept = self._models[model.module] = model.task, model.copy(self.device)
            return kept[1]

    def shard(self, shard: Shard) -> Shard:
        """The same examples, read from a copy of their data set on this device. Row numbers stay in host memory."""
        if shard.shift is not None:  # applied on the host, and perhaps different in each round
            shard = shard.shifted()
            return replace(shard, dataset=self._placed(shard.dataset))
        dataset = shard.dataset
        with self._lock:
            kept = self._datasets.get(dataset.y)
            if kept is None or kept[0]() is not dataset.x or kept[1].store is not dataset.store:
                kept = self._datasets[dataset.y] = ref(dataset.x), self._placed(dataset)
            return replace(shard, dataset=kept[1])

    def _placed(self, dataset: Dataset) -> Dataset:
        x = self._inputs.get(dataset.x, dataset.x)
        if x is dataset.x and dataset.store is None and not dataset.on_disk and x.nbytes <= _SHARE * self.free_bytes:
            x = self._inputs[dataset.x] = upload(x, self.device)
        values = {name: getattr(dataset, name) for name in Dataset.__dataclass_fields__ if name != "_"}
        return _Placed(**{**values, "x": x, "y": upload(dataset.y, self.device)})

    @property
    def free_bytes(self) -> float:
        """The memory that new tensors of this process can take; infinite if it is unknown."""
        memory = self._memory()
        return float("inf") if memory is None else memory[0]

    def _memory(self) -> tuple[int, int] | None:
        """The free and the total bytes of this process's share; None if torch does not know them."""
        backend = self._backend
        if self.device.type == "mps":
            share = int(self._fraction * backend.recommended_max_memory())
            return share - backend.current_allocated_memory(), share
        try:
            free, total = backend.mem_get_info(self.device)
        except AttributeError, RuntimeError:  # some of Intel's GPUs cannot be asked
            return None
        share, used = int(self._fraction * total), backend.memory_allocated(self.device)
        # The driver counts the memory that torch keeps for reuse as taken.
        return min(share, free + backend.memory_reserved(self.device)) - used, share

    def pieces(self, module: nn.Module) -> int:
        """The number of parts in which each batch of this module fits into memory, as far as is known."""
        return self._pieces.get(module, 1)

    def split(self, module: nn.Module, batch_size: int, error: Exception) -> int:
        """Double the number of parts, after the memory did not suffice. Raises ComputeError if that is impossible."""
        pieces = 2 * self.pieces(module)
        if any(isinstance(layer, internal(nn.modules.batchnorm, "_BatchNorm")) for layer in module.modules()):
            raise self.full(
                "batches cannot be divided because of batch normalisation; lower train.batch_size"
            ) from error
        if pieces >= 2 * batch_size:
            raise self.full(
                "even a single example needs more; choose a smaller model, or --compute.device cpu"
            ) from error
        if pieces == 2:
            log.warning(
                "%s has too little memory for batches of %d: each is divided, and the gradients are added up, which "
                "gives the same result up to rounding; a lower train.batch_size avoids this", self.device, batch_size,
            )  # fmt: skip
        self._pieces[module] = pieces
        return pieces

    def full(self, advice: str) -> ComputeError:
        """The error for a computation that does not fit into memory."""
        return ComputeError(f"the memory of {self.device} is full: {advice}")

    def tidy(self) -> None:
        """Free the memory that a failed computation has left to torch."""
        gc.collect()  # its tensors may be in a cycle with its error
        if hasattr(self._backend, "empty_cache"):
            self._backend.empty_cache()

    def __repr__(self) -> str:
        return f"{self.device} ({self.name})" if self.name else str(self.device)


class _Placed(Dataset):
    """A data set with its targets on a device, and its inputs if they fit."""

    __slots__ = ()

    def batch(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        self.require_plain("this algorithm", "choose another")
        device = self.y.device
        there = upload(rows, device)
        x = upload(self.x.index_select(0, rows if self.x.is_cpu else there), device)
        y = self.y.index_select(0, there)
        return widened(x), widened(y)
