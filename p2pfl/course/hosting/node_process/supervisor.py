"""Starts a killed node again, as a fork of a process that has loaded torch already: the option --restarts."""

import os
import signal
import sys
import threading

from p2pfl.errors import CourseError, require
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.parser import last_value

__all__ = ["PASSED_ON", "supervise"]

PASSED_ON = signal.SIGUSR2 if "SIGUSR2" in signal.__dict__ else signal.SIGTERM  # Windows only loads this module
"""Stands for a SIGINT or SIGTERM that the supervisor has got. Ctrl-C reaches both processes, and must count once."""

_STOPS = (signal.SIGINT, signal.SIGTERM)


def supervise(arguments: list[str]) -> Exit | str | None:
    """Fork if the arguments have --restarts, and again whenever a signal kills the new process.

    Returns in the node's process at once, with a sentence on the death before it. Returns in the supervisor at the
    end, with the node's exit code. Call it before the user's code is imported: threads and GPUs do not survive a fork.

    Raises CourseError if the node dies too often.
    """
    if not (restarts := _restarts(arguments)):
        return None
    require(sys.platform == "linux", "--restarts works only on Linux; let a service manager restart the node")
    watched, held = os.pipe()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _STOPS)  # until there is a process to pass them to
    death = None
    for _ in range(restarts + 1):
        if not (child := os.fork()):
            os.close(held)
            threading.Thread(target=_end_with_supervisor, args=(watched,), daemon=True).start()
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            return death
        if (code := _wait(child)) >= 0:
            return Exit(code) if code in set(Exit) else Exit.FAILED
        hint = "; if nobody did that, it may have run out of memory" if -code == signal.SIGKILL else ""
        death = f"the node was ended by signal {-code} ({signal.strsignal(-code)}){hint}"
    raise CourseError(f"{death}; --restarts {restarts} is used up, and the same command resumes the run")


def _restarts(arguments: list[str]) -> int:
    """The value of --restarts. It is 0 for a wrong one, which the parser of all options then explains."""
    typed = last_value("--restarts", arguments)
    return int(typed) if typed.isdecimal() else 0


def _wait(child: int) -> int:
    """Pass requests to stop on, until the child ends. Returns its exit code, or minus the signal of an unwanted end."""
    asked: list[int] = []

    def pass_on(number: int, frame: object) -> None:
        asked.append(number)
        os.kill(child, PASSED_ON)

    handlers = {number: signal.signal(number, pass_on) for number in _STOPS}
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPS)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)  # its id stays reserved as long as `pass_on` may use it
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOPS)
    for number, handler in handlers.items():
        signal.signal(number, handler)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code == -PASSED_ON and asked == [signal.SIGTERM]:  # the node was still loading; see `exit_on_sigterm`
        return Exit.DONE
    if code < 0 and (asked or -code in _STOPS):
        return Exit.INTERRUPTED
    return code


def _end_with_supervisor(pipe: int) -> None:
    """A node that outlived a kill of the command would keep its port and its identity."""
    os.read(pipe, 1)
    os._exit(Exit.FAILED)
