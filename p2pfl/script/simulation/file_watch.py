"""Notes the files that a member's process reads and writes. On real hosts, no other member would have them."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

__all__ = ["FileWatch"]

_CACHES = ("/__pycache__/", "/.cache/", "/torchinductor_")  # libraries share these on purpose


class FileWatch:
    """Watches until the process ends. It sees what Python opens, and not what a library opens in native code."""

    def __init__(self, folder: Path, tell: Callable[[str, bool], None]) -> None:
        """`folder`: the simulation's. `tell`: gets a path and whether it is written, once for each such pair."""
        self._ignored = (f"{folder}/", *_CACHES)
        self._tell = tell
        self._told: set[tuple[str, bool]] = set()
        sys.addaudithook(self._audit)

    def saving(self, save: Callable[..., None]) -> Callable[..., None]:
        """A stand-in for `torch.save`, which writes most checkpoints, in native code."""

        @wraps(save)
        def watched(obj: object, f: object, *args: Any, **options: Any) -> None:
            self._note(f, is_written=True)
            save(obj, f, *args, **options)

        return watched

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self._note(arguments[0], is_written=bool(arguments[2] & (os.O_WRONLY | os.O_CREAT)))
        elif event == "os.rename":
            self._note(arguments[1], is_written=True)

    def _note(self, file: object, *, is_written: bool) -> None:
        with suppress(TypeError, OSError):  # it is a descriptor or a stream, or the working folder is gone
            path = os.path.abspath(os.fsdecode(file))  # type: ignore[arg-type]  # noqa: PTH100 - paths are slow
            if (path, is_written) in self._told or any(part in path for part in self._ignored):
                return
            if is_written or Path(path).is_file():
                self._told.add((path, is_written))
                self._tell(path, is_written)
