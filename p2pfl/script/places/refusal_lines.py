"""Shows an expected refusal as one line, in a script that a command of p2pfl has started.

The script runs in a plain `python script.py`, so the command sets a variable, which the script's `import p2pfl` reads.
All other errors keep their tracebacks, and so does a program that only imports p2pfl.
"""

from __future__ import annotations

import sys
import traceback
from pathlib import Path
from types import TracebackType

from p2pfl.errors import CourseError, JournalError, ListenFailed, MethodFailed, P2pflError, UserError
from p2pfl.system.users_code import is_users_file

__all__ = ["refusal_line", "show_refusals_as_lines"]

_EXPECTED = (UserError, CourseError, JournalError, ListenFailed)  # their sentences name the cause and the fix


def refusal_line(error: BaseException) -> str:
    """A line such as "train.py:12: error: ...", and the error's notes. Empty if the error needs its traceback."""
    if not isinstance(error, _EXPECTED) or isinstance(error, MethodFailed) or _follows_users_error(error):
        return ""
    frames = _users_frames(error)
    place = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}: " if frames else ""
    return "\n".join([f"{place}error: {error}", *getattr(error, "__notes__", ())])


def show_refusals_as_lines() -> None:
    """Replace the traceback of a refusal that ends this process. The exit code stays Python's own."""
    usual_hook = sys.excepthook

    def show(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if line := refusal_line(error):
            sys.stderr.write(f"{line}\n")
        else:
            usual_hook(kind, error, trace)

    sys.excepthook = show


def _users_frames(error: BaseException) -> list[traceback.FrameSummary]:
    return [frame for frame in traceback.extract_tb(error.__traceback__) if is_users_file(frame.filename)]


def _follows_users_error(error: BaseException) -> bool:
    """Whether the user's code has failed first. One line would hide that error, which is the one to mend."""
    earlier = error.__cause__ or error.__context__
    if earlier is None or isinstance(earlier, P2pflError):
        return False
    return bool(_users_frames(earlier))
