"""Tensors that may be larger than memory: they are in temporary files, and the kernel loads the parts in use."""

import os
import tempfile
from collections.abc import Callable
from contextlib import closing
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.errors import ConfigError

__all__ = ["DiskRows", "changed", "scratch_folder"]

_ROOMY = "/var/tmp"
_BLOCK = 1 << 20  # bytes that are computed at a time; few, because the allocator may keep dozens of freed blocks


def scratch_folder() -> str:
    """The folder for temporary files: the one that TMPDIR names, or else /var/tmp, because /tmp may be in memory."""
    return os.environ.get("TMPDIR") or (_ROOMY if os.access(_ROOMY, os.W_OK) else tempfile.gettempdir())


class DiskRows:
    """Rows of one shape and type, which are appended to a temporary file.

    The file has no name. So its space is free again once nobody uses the tensor, even after a crash.
    """

    def __init__(self) -> None:
        self.folder = scratch_folder()
        self.bytes = 0
        self._shape: tuple[int, ...] = ()
        self._type: np.dtype[Any] | None = None
        self._count = 0
        try:
            self._file = tempfile.TemporaryFile(dir=self.folder, buffering=0)  # noqa: SIM115 - `close` closes it
        except OSError as error:
            raise self._full(error) from error

    def __len__(self) -> int:
        return self._count

    def add(self, rows: npt.NDArray[Any]) -> None:
        """Append rows that have the shape and type of the earlier ones. Raises ConfigError if the disk is full."""
        if self._type is None:
            self._shape, self._type = rows.shape[1:], rows.dtype
        assert (rows.shape[1:], rows.dtype) == (self._shape, self._type), "the caller has checked the rows"
        left = np.ascontiguousarray(rows).data.cast("B") if rows.size else memoryview(b"")
        self.bytes += len(left)
        self._count += len(rows)
        try:
            while left:
                left = left[self._file.write(left) :]
        except OSError as error:
            raise self._full(error) from error

    def tensor(self) -> Tensor:
        """All rows, as a tensor over the file. There must be at least one. Closes this object."""
        assert self._type is not None, "there are rows"
        with self._file:
            rows = np.memmap(self._file, self._type, "r+", shape=(self._count, *self._shape))
        return torch.from_numpy(rows)

    def close(self) -> None:
        """Remove the file, unless there is a tensor over it."""
        self._file.close()

    def _full(self, error: OSError) -> ConfigError:
        return ConfigError(
            f"the folder {self.folder} cannot hold a temporary file of {self.bytes / 1e9:.1f} GB ({error.strerror}); "
            "free some space, or set the environment variable TMPDIR to a folder on a larger disk"
        )


def changed(x: Tensor, change: Callable[[Tensor], Tensor]) -> Tensor:
    """The result of `change(x)` in a new temporary file. `change` must treat each row by itself."""
    with closing(DiskRows()) as rows:
        for block in torch.split(x, max(1, _BLOCK // max(1, x[:1].nbytes))):
            rows.add(change(block).numpy())
        return rows.tensor()
