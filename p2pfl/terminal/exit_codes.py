"""Exit codes of the commands, for service managers, containers and scripts."""

import atexit
import gc
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import IntEnum

from p2pfl.errors import ListenFailed, P2pflError, PeersLost, PrivacySpent, UserError

__all__ = ["EXIT_CODES", "Exit", "at_last", "exit_of", "leaving"]

EXIT_CODES = """\
exit codes:
    0   done, or a node was stopped as asked
    1   failed
    2   a mistake in the options or files: correct it before you start again
   75   no link to any peer for too long; the state is saved, so start again
  130   interrupted; for a running node, only after a second signal"""

_LAST: ContextVar[list[Callable[[], None]]] = ContextVar("last")  # functions that run when this process ends


class Exit(IntEnum):
    """Exit codes of a command, with the numbers of sysexits.h and of shells."""

    DONE = 0
    FAILED = 1
    MISTAKE = 2
    GAVE_UP = 75  # EX_TEMPFAIL
    INTERRUPTED = 130  # 128 + SIGINT


def exit_of(error: P2pflError) -> Exit:
    """Return the exit code for an error that ends a command."""
    if isinstance(error, PeersLost):
        return Exit.GAVE_UP
    return Exit.MISTAKE if isinstance(error, (UserError, ListenFailed, PrivacySpent)) else Exit.FAILED


def at_last(act: Callable[[], None]) -> None:
    """Call `act` as the very last thing before the process ends, after all functions registered with `atexit`.

    Outside of `leaving`, another program owns the process, and `act` is called at once.
    """
    last = _LAST.get(None)
    if last is None:
        act()
    else:
        last.append(act)


@contextmanager
def leaving() -> Iterator[None]:
    """End the process at once when a SystemExit leaves the block, without the interpreter's usual clean-up.

    The clean-up takes half a second with torch, and only reports files that were left open. It therefore runs in
    development mode only, and not even there while a thread still computes an update that is no longer needed: torch
    would abort the process.
    """
    last: list[Callable[[], None]] = []
    codes: list[int] = []

    def leave() -> None:
        for act in last:
            act()
        if not codes or (sys.flags.dev_mode and not any(thread.daemon for thread in threading.enumerate())):
            gc.unfreeze()  # Triton, which comes with torch for CUDA, would print each frozen object as a leak.
            return
        for stream in filter(None, (sys.stdout, sys.stderr)):  # None: it was closed before the process started
            with suppress(OSError):
                stream.flush()
        os._exit(codes[0])

    atexit.register(leave)  # before torch and others register theirs: the first registered runs last
    _LAST.set(last)
    try:
        yield
    except SystemExit as end:
        if isinstance(end.code, int):
            codes.append(end.code)
        raise
