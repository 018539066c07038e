"""A device for tests, named `pretend`: it computes on the CPU, and refuses what CUDA or mps would refuse.

Importing this module registers it with torch, once in a process. There are two of them. They count how often the host
would have to wait for a real device, the copies from and to the host, and the memory that tensors take. A copy through
pinned memory that does not block is made as late as a real device could make it.
test_pretend_device.py has an example of each rule.
"""

import gc
import os
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._mode_utils import no_dispatch
from torch.utils.backend_registration import _DummyBackendModule, _setup_privateuseone_for_python_backend

__all__ = ["BACKEND", "DEVICE", "PretendTensor", "peak_memory", "plug_in"]

aten = torch.ops.aten
_CROSSING = {aten._to_copy.default, aten.copy_.default}  # operations between devices
_ALLOCATING = {aten.new_empty.default, aten.empty_like.default}  # they read no numbers, also for another device
_READING = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}  # the host needs a value, or a size
_INDEXED = {aten.index, aten.index_put_, aten.index_put, aten._index_put_impl_}  # CUDA takes indices from the CPU here
_RESHAPING = {aten.squeeze_, aten.unsqueeze_, aten.t_, aten.transpose_}  # in place
_FILLING = {"fill", "masked_fill", "index_fill", "index_put", "_index_put_impl", "_foreach_mul", "_foreach_div"}


class PretendStream:
    """A stream, and its events. All work is done at once, except for `Backend.pending` and `Backend.elsewhere`."""

    def __init__(self, device: object = None) -> None:
        self._copy: object = None  # the last one that was pending before this event

    def record_event(self) -> PretendStream:
        event = PretendStream()
        if BACKEND.pending:
            event._copy = BACKEND.pending[-1]
        else:
            BACKEND.events.append("given")
        return event

    def synchronize(self) -> None:
        if self._copy is None:
            BACKEND.events.append("fetched")
        else:
            BACKEND.waits += not BACKEND.aside
            BACKEND.finish_copies(self._copy)


class Crossing(NamedTuple):
    """A copy between the host and a device."""

    nbytes: int
    is_pinned: bool
    thread: int


class _Pending(threading.local):
    """Each thread has its own, so that none completes the copies for which another has failed to wait."""

    def __init__(self) -> None:
        self.copies: deque[Callable[[], object]] = deque()


class Backend(_DummyBackendModule):
    """What torch expects at `torch.pretend`."""

    present = False  # other libraries would use a device that they find
    operations = 0  # so far
    largest = 0  # bytes of a tensor
    allocated = 0  # bytes of all tensors that exist; views count once
    peak = 0  # the most of `allocated`; see `peak_memory`
    waits = 0  # operations so far that make the host wait for all the work that the device was given
    total = 10**9  # bytes of memory
    fraction = 1.0  # of them, which a tensor may have
    aside = False  # whether another stream is in use than the one that computes
    float64 = False  # whether it has this type, as CUDA does and mps does not
    started = False  # whether this process has asked for the device, used it, or differentiated in its presence
    forked = False  # from a process that had started it
    Stream = PretendStream

    def __init__(self) -> None:
        self.events: list[str] = []
        self.crossings: deque[Crossing] = deque(maxlen=100_000)
        self.pinned: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self.elsewhere: list[Callable[[], object]] = []  # work on a script's own stream, which lags until a wait
        self._pending = _Pending()
        self._counted: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    @property
    def pending(self) -> deque[Callable[[], object]]:
        return self._pending.copies

    def finish_copies(self, last: object = None) -> None:
        """Make the pending copies, up to this one if it is given."""
        while self.pending and (last is None or last in self.pending):
            self.pending.popleft()()

    def synchronize(self, device: object = None) -> None:
        self.waits += 1
        self.finish_copies()
        while self.elsewhere:
            self.elsewhere.pop(0)()

    def count(self, storage: torch.UntypedStorage) -> None:
        """Count this memory as allocated until its last tensor is gone."""
        if storage not in self._counted:
            self._counted.add(storage)
            self.allocated += storage.nbytes()
            self.peak = max(self.peak, self.allocated)
            weakref.finalize(storage, self._release, storage.nbytes())

    def _release(self, size: int) -> None:
        self.allocated -= size

    def device_count(self) -> int:
        return 2

    def current_stream(self, device: object = None) -> PretendStream:
        return PretendStream()

    @contextmanager
    def stream(self, stream: PretendStream) -> Iterator[None]:
        before, self.aside = self.aside, True
        try:
            yield
        finally:
            self.aside = before

    def mem_get_info(self, device: object = None) -> tuple[int, int]:
        return self.total, self.total

    def memory_allocated(self, device: object = None) -> int:
        return 0

    memory_reserved = memory_allocated

    def set_per_process_memory_fraction(self, fraction: float, device: object = None) -> None:
        self.fraction = fraction

    def is_available(self) -> bool:
        self.started |= self.present
        return self.present

    def use(self) -> None:
        if self.forked:
            raise RuntimeError("Cannot re-initialize the pretend device in forked subprocess")
        self.started |= self.present

    def note_fork(self) -> None:
        self.forked = self.present and self.started

    def get_device_name(self, device: object = None) -> str:
        return "Pretend 1"

    def max_memory_allocated(self, device: object = None) -> int:
        return self.largest

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16]


class PretendTensor(torch.Tensor):
    """A tensor with its numbers in `inner`, on the CPU."""

    inner: Tensor
    unrecorded = False  # made on another stream, which may reuse its memory too early
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, inner: Tensor, device: torch.device) -> PretendTensor:
        made = torch.Tensor._make_wrapper_subclass(
            cls, inner.size(), strides=inner.stride(), storage_offset=inner.storage_offset(), dtype=inner.dtype,
            device=device,
        )  # fmt: skip
        made.inner = inner.detach()
        made.unrecorded = BACKEND.aside
        return made

    def record_stream(self, stream: object) -> None:
        self.unrecorded = False

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: object, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        return _compute(func, args, kwargs or {})

    @property
    def data(self) -> Tensor:
        return self.detach()

    @data.setter
    def data(self, value: PretendTensor) -> None:
        if not isinstance(value, PretendTensor):
            raise RuntimeError(f"incompatible tensor type: {value.device} instead of {DEVICE}")
        self.inner = value.inner
        torch.Tensor.data.__set__(self, value)

    def numpy(self, *, force: bool = False) -> Any:
        if not force:
            raise TypeError(f"can't convert {self.device} device type tensor to numpy. Use Tensor.cpu() first.")
        return self.detach().cpu().numpy()

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def __dlpack__(self, **_: object) -> Any:
        raise BufferError(f"the memory of {self.device} cannot be read by the host")

    def __format__(self, spec: str) -> str:
        return format(self.detach().cpu(), spec)

    def __repr__(self) -> str:
        return f"<on {self.device}: {self.inner}>"


def _compute(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    BACKEND.use()
    BACKEND.operations += 1
    if func in _ALLOCATING and kwargs.get("device") == torch.device("cpu"):
        return _host_memory(func, args, kwargs)
    if func is aten.copy_.default and _is_put_off(*args):
        return args[0]
    if not func.is_view:
        BACKEND.finish_copies()  # a stream keeps its order
    return _compute_now(func, args, kwargs)


def _host_memory(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor:
    made = func(*_mapped(_inner, args), **kwargs | {"pin_memory": False})
    if kwargs.get("pin_memory"):
        BACKEND.pinned.add(made.untyped_storage())
    return made


def _compute_now(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    flat = _leaves((*args, *kwargs.values()))
    here = [each for each in flat if isinstance(each, PretendTensor)]
    device = kwargs.get("device") or here[0].device
    hosts = device.type == "cpu" or any(type(each) is Tensor and each.dim() > 0 for each in flat)
    BACKEND.waits += not BACKEND.aside and (hosts or _reads(func, args, kwargs))
    assert BACKEND.aside or not any(each.unrecorded for each in here), f"{func} got a tensor of another stream"
    if func not in _CROSSING:
        _check_devices(func, args, kwargs, here)
    elif hosts:
        BACKEND.crossings.append(Crossing(here[0].inner.nbytes, False, threading.get_ident()))
    if func is aten.copy_.default:
        _inner(args[0]).copy_(_inner(args[1]))
        return args[0]
    found = func(*_mapped(_inner, args), **{key: _mapped(_inner, value) for key, value in kwargs.items()})
    if func.overloadpacket in _RESHAPING:
        with no_dispatch():
            func(*args, **kwargs)  # changes only the shape of the wrapper
    assert all(each.shape == each.inner.shape for each in here), f"{func} resizes; add it to those made on the host"
    if device.type == "cpu":
        return found
    given = {id(each.inner): each for each in here}  # in-place operations return it

    def wrapped(each: Any) -> Any:
        if not isinstance(each, Tensor):
            return each
        return given[id(each)] if id(each) in given else _placed(each, device)

    return _mapped(wrapped, found)


def _is_put_off(target: Tensor, source: Tensor, non_blocking: bool = False) -> bool:
    """Queue a copy if it would not block. It reads its source only when somebody waits for it."""
    host = target if target.is_cpu else source
    if not (non_blocking and host.is_cpu and host.untyped_storage() in BACKEND.pinned):
        return False
    BACKEND.crossings.append(Crossing(host.nbytes, True, threading.get_ident()))
    BACKEND.pending.append(lambda: _inner(target).copy_(_inner(source)))
    return True


def _leaves(value: Any) -> list[Any]:
    """The values in nested lists and tuples. This and `_mapped` are much faster than torch's pytree."""
    return [leaf for each in value for leaf in _leaves(each)] if type(value) in (list, tuple) else [value]


def _mapped(change: Callable[[Any], Any], value: Any) -> Any:
    return type(value)([_mapped(change, each) for each in value]) if type(value) in (list, tuple) else change(value)


@cache
def _tags(func: Any) -> frozenset[torch.Tag]:
    return frozenset(func.tags)


@cache
def _is_written(func: Any) -> dict[str, bool]:
    """For each argument of an operation, in their order."""
    return {each.name: each.alias_info is not None and each.alias_info.is_write for each in func._schema.arguments}


def _reads(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether the host must read from the device to finish an operation."""
    if func.overloadpacket in _INDEXED:
        masked = any(index is not None and index.dtype == torch.bool for index in args[1])
        return masked and (func.overloadpacket is aten.index or isinstance(args[2], PretendTensor))
    return not _READING.isdisjoint(_tags(func)) and kwargs.get("output_size") is None


def _check_devices(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any], here: list[PretendTensor]) -> None:
    """Refuse operands of other devices. Elementwise operations may read a CPU tensor without dimensions."""
    if len({each.device for each in here}) > 1:
        raise RuntimeError(f"Expected all tensors to be on the same device, but {func} got two")
    name = func.overloadpacket.__name__.rstrip("_")
    elementwise = name in _FILLING or torch.Tag.pointwise in _tags(func)
    is_written = _is_written(func)
    for key, value in (dict(zip(is_written, args, strict=False)) | kwargs).items():
        if isinstance(value, torch.Generator):
            raise RuntimeError(f"Expected a 'pretend' device type for generator but found '{value.device}'")
        if key == "indices" and func.overloadpacket in _INDEXED:
            continue
        scalar = (elementwise and not is_written[key]) or (name.startswith("_fused_") and key == "lr")
        for each in _leaves(value):
            if isinstance(each, Tensor) and not isinstance(each, PretendTensor) and (each.dim() > 0 or not scalar):
                raise RuntimeError(f"Expected all tensors to be on the same device, but {key} of {func} is on the CPU")


def _inner(value: Any) -> Any:
    if isinstance(value, PretendTensor):
        return value.inner
    return torch.device("cpu") if isinstance(value, torch.device) else value


def _placed(inner: Tensor, device: torch.device) -> PretendTensor:
    BACKEND.use()
    if inner.dtype in (torch.float64, torch.complex128) and not BACKEND.float64:
        raise TypeError("Cannot convert a pretend Tensor to float64 dtype, as mps doesn't support float64")
    if inner.nbytes > BACKEND.fraction * BACKEND.total:
        raise torch.OutOfMemoryError("out of memory")
    BACKEND.largest = max(BACKEND.largest, inner.nbytes)
    if inner.layout == torch.strided:
        BACKEND.count(inner.untyped_storage())
    return PretendTensor(inner, torch.device("pretend", device.index or 0))


def _empty(size: Any, *, device: Any, dtype: Any = None, memory_format: Any = None, **_: object) -> Tensor:
    return _placed(torch.empty(size, dtype=dtype, memory_format=memory_format or torch.contiguous_format), device)


def _empty_strided(size: Any, stride: Any, *, device: Any, dtype: Any = None, **_: object) -> Tensor:
    return _placed(torch.empty_strided(size, stride, dtype=dtype), device)


def _made_on_host(operation: Any) -> Any:
    """For factories that torch builds by resizing an empty tensor, which a PretendTensor cannot follow."""

    def make(*args: Any, device: Any, dtype: Any = None, **_: object) -> Tensor:
        return _placed(operation(*args, dtype=dtype), device)

    return make


def _copied(to: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    BACKEND.waits += not BACKEND.aside and to.device != source.device
    if to.is_cpu != source.is_cpu:
        BACKEND.crossings.append(Crossing(to.nbytes, False, threading.get_ident()))
    _inner(to).copy_(_inner(source))
    return to


def _in_precision(dtype: torch.dtype, operation: Any) -> Any:
    """What torch.autocast makes of an operation."""

    def cast(*given: Any, **named: Any) -> Any:
        mixed = torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)
        with torch._C._ExcludeDispatchKeyGuard(mixed):
            return operation(*(each.to(dtype) if _is_float(each) else each for each in given), **named)

    return cast


def _is_float(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point()


def _in_this_thread(run: Any) -> Any:
    """Lets torch differentiate in the calling thread, because it has threads for only one device of this kind."""

    def run_here(*args: Any, **kwargs: Any) -> Any:
        if BACKEND.forked:
            raise RuntimeError("Unable to handle autograd's threading in combination with fork-based multiprocessing")
        BACKEND.use()
        with torch.autograd.set_multithreading_enabled(False):
            return run(*args, **kwargs)

    return run_here


@dataclass
class PeakMemory:
    """The result of `peak_memory`, after its block."""

    bytes: int = 0


@contextmanager
def peak_memory() -> Iterator[PeakMemory]:
    """Measure the most memory that tensors take on the devices in the block, above what they took before it."""
    gc.collect()
    found = PeakMemory()
    before = BACKEND.peak = BACKEND.allocated
    yield found
    found.bytes = BACKEND.peak - before


def plug_in() -> None:
    """Called by `import torch` in other processes: see pretend_plugin.py."""
    BACKEND.present = True


if "pytest" in sys.modules:
    # This process also runs the tests of hosts without a device, which may fork. torch decides that for good in its
    # first backward pass. So here `Backend.forked` refuses in torch's place, whenever the device is present.
    torch.ones(1, requires_grad=True).sum().backward()
torch.autograd._engine_run_backward = _in_this_thread(torch.autograd._engine_run_backward)
BACKEND = Backend()
os.register_at_fork(after_in_child=BACKEND.note_fork)
_setup_privateuseone_for_python_backend("pretend", BACKEND)
DEVICE = torch.device("pretend", 0)
_library = torch.library.Library("aten", "IMPL")
_library.impl("empty.memory_format", _empty, "PrivateUse1")
_library.impl("empty_strided", _empty_strided, "PrivateUse1")
_library.impl("copy_", _copied, "PrivateUse1")
for _operation in aten.arange.default, aten.arange.start, aten.arange.start_step, aten.eye.default, aten.eye.m:
    _library.impl(_operation, _made_on_host(_operation), "PrivateUse1")
for _name in "linear", "addmm", "bmm":
    _library.impl(_name, _in_precision(torch.bfloat16, getattr(aten, _name)), "AutocastPrivateUse1")
_library.impl("cross_entropy_loss", _in_precision(torch.float32, aten.cross_entropy_loss), "AutocastPrivateUse1")
_others = torch.library.Library("_", "IMPL", "AutocastPrivateUse1")
_others.fallback(torch.library.fallthrough_kernel)
