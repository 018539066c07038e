"""Lets SIGTERM end a node that is not running yet. This module loads before all slow ones."""

import os
import signal
from contextlib import suppress
from typing import NoReturn

from p2pfl.terminal.exit_codes import Exit

__all__ = ["exit_on_dropped_sigterm", "exit_on_sigterm", "exits_on_sigterm"]


def exit_on_sigterm() -> None:
    """Exit with code 0 on SIGTERM, until an event loop takes the signal over. Call it only in a process of our own.

    Without a handler, the system would drop the signal in process 1 of a container. A node that is loading has no
    peer to say goodbye to, and its files survive an end at any moment.
    """
    signal.signal(signal.SIGTERM, _exit)


def exit_on_dropped_sigterm() -> None:
    """Let SIGTERM end a script in process 1 of a container as it does elsewhere, with the code that a shell shows."""
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with suppress(ValueError):  # only the main thread has signals
            signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))


def exits_on_sigterm() -> bool:
    """Whether `exit_on_sigterm` is in force."""
    return signal.getsignal(signal.SIGTERM) is _exit


def _exit(number: int, frame: object) -> NoReturn:
    os._exit(Exit.DONE)
