"""Shows an expected refusal as one line, in a script that a command of p2pfl has started.

The script runs in a plain `python script.py`, so the command sets a variable, which the script's `import p2pfl` reads.
All other errors keep their tracebacks, and so does a program that only imports p2pfl.
"""

import logging
import sys
from pathlib import Path
from types import TracebackType

from p2pfl.errors import CourseError, JournalError, ListenFailed, MethodFailed, P2pflError, UserError
from p2pfl.system.frames import CodeLine, lines_of
from p2pfl.system.users_code import is_users_file
from p2pfl.terminal.exit_codes import exit_of

__all__ = ["refusal_line", "show_refusals_as_lines"]

_EXPECTED = (UserError, CourseError, JournalError, ListenFailed)  # their sentences name the cause and the fix


def refusal_line(error: BaseException) -> str:
    """A line such as "train.py:12: error: ...", and the error's notes. Empty if the error needs its traceback."""
    if not isinstance(error, _EXPECTED) or isinstance(error, MethodFailed) or _follows_users_error(error):
        return ""
    lines = _users_lines(error)
    place = f"{Path(lines[-1].file).name}:{lines[-1].number}: " if lines else ""
    return "\n".join([f"{place}error: {error}", *getattr(error, "__notes__", ())])


def show_refusals_as_lines(*, is_logged: bool) -> None:
    """Replace the traceback of a refusal that ends this process. `is_logged`: whether all errors go to the log."""
    usual_hook = sys.excepthook

    def show(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        line = refusal_line(error)
        if is_logged:
            logging.getLogger("p2pfl.app").error("%s", line or repr(error), exc_info=None if line else error)
        elif line:
            sys.stderr.write(f"{line}\n")
        else:
            usual_hook(kind, error, trace)
        if line and isinstance(error, P2pflError):
            sys.exit(exit_of(error))  # a service manager must not repeat a mistake, such as starting a finished run

    sys.excepthook = show


def _users_lines(error: BaseException) -> list[CodeLine]:
    return [line for line in lines_of(error) if is_users_file(line.file)]


def _follows_users_error(error: BaseException) -> bool:
    """Whether the user's code has failed first. One line would hide that error, which is the one to mend."""
    earlier = error.__cause__ or error.__context__
    if earlier is None or isinstance(earlier, P2pflError):
        return False
    return bool(_users_lines(earlier))
