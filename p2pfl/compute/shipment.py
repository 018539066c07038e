"""Prepares objects for the private pipe to a worker process, with all their large tensors in one nameless file.

torch's own way keeps a file open for each tensor, and a large model has more tensors than a process may have files.
"""

import io
import mmap
import os
import threading
import weakref
from multiprocessing.reduction import DupFd, ForkingPickler
from typing import IO, Any

import torch
from torch import Tensor, TypedStorage, UntypedStorage

from p2pfl.compute.shared_memory import nameless_file
from p2pfl.modules.internals import call_internal, internal

__all__ = ["Shipment"]

_ALIGNED = 64  # bytes, as torch aligns its tensors
_SMALL = 2**16  # bytes of a tensor that goes through the pipe itself
_PROTOCOL = 4


class Shipment:
    """A value for any number of workers. They share the pages of its large tensors until they write to them."""

    def __init__(self, value: object, *, is_shared: bool = True) -> None:
        """`is_shared`: if false, all tensors are in the message, which then needs neither a file nor its sender."""
        self.is_shared = is_shared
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
            self._file = nameless_file()
            weakref.finalize(self, self._file.close)
        return self._file

    def __reduce__(self) -> tuple[Any, ...]:
        """A worker gets the pages of the file in the place of this object."""
        return _mapped, (DupFd(self._opened().fileno()),)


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
        if isinstance(obj, TypedStorage) and (storage := internal(obj, "_untyped_storage")).device.type == "cpu":
            return _typed, (self._storages.setdefault(_address(storage), storage), obj.dtype)
        if not isinstance(obj, UntypedStorage) or obj.device.type != "cpu":
            return NotImplemented
        if obj.nbytes() <= _SMALL or not self._shipment.is_shared:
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
    raw = internal(storage, "_untyped_storage") if isinstance(storage, TypedStorage) else storage
    typed: TypedStorage = call_internal(torch, "TypedStorage", wrap_storage=raw, dtype=dtype, _internal=True)
    return typed
