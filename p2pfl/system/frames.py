"""Reads Python's frames: the lines that an error has passed, and the calls that lead to the current one."""

import sys
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from asyncio import Task

__all__ = ["CodeLine", "callers_file", "callers_values", "is_importing", "lines_of", "outermost_code", "place_of"]


class CodeLine(NamedTuple):
    file: str
    number: int
    module: str


def lines_of(error: BaseException) -> list[CodeLine]:
    """The lines of an error's traceback. The one that has raised it comes last."""
    steps = traceback.walk_tb(error.__traceback__)
    return [CodeLine(frame.f_code.co_filename, number, frame.f_globals.get("__name__", "")) for frame, number in steps]


def callers_file(depth: int) -> str:
    """The file of a caller. At a `depth` of 1, that is the caller of the function that asks."""
    return sys._getframe(depth + 1).f_code.co_filename


def callers_values(name: str, code: CodeType | None = None) -> Iterator[Any]:
    """The values of a local variable in the current calls, from the innermost on. `code`: only in the calls of that."""
    for frame in _outwards(sys._getframe(1)):
        if (code is None or frame.f_code is code) and name in frame.f_locals:
            yield frame.f_locals[name]


def is_importing() -> bool:
    """Whether this thread is within an `import`."""
    return any(frame.f_code.co_name == "_find_and_load" for frame in _outwards(sys._getframe(1)))


def outermost_code() -> CodeType | None:
    """That of the main thread: the script, or the function that runs it."""
    # A list of the frames would hold this very one. That cycle would keep a loop's iterator alive after `break`.
    codes = [frame.f_code for frame in _outwards(sys._current_frames().get(threading.main_thread().ident or 0))]
    return codes[-1] if codes else None


def place_of(task: Task[Any]) -> str:
    """The name of a task, and the line where it waits."""
    frames = task.get_stack()
    if not frames:
        return task.get_name()
    code = frames[-1].f_code
    return f"{task.get_name()} in {code.co_qualname} ({Path(code.co_filename).name}:{frames[-1].f_lineno})"


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back
