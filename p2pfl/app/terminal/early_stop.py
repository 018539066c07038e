"""Lets SIGTERM end a node that is not running yet."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.app.terminal.exit_codes import Exit

__all__ = ["exit_on_sigterm", "sigterm_restored"]


def exit_on_sigterm() -> None:
    """Exit with code 0 on SIGTERM, until an event loop takes the signal over. Call it only in a process of our own.

    Without a handler, the system would drop the signal in process 1 of a container. A node that is loading has no
    peer to say goodbye to, and its files survive an end at any moment.
    """
    signal.signal(signal.SIGTERM, lambda number, frame: os._exit(Exit.DONE))


@contextmanager
def sigterm_restored() -> Iterator[None]:
    """Bring the handler of SIGTERM back after the block, since an event loop that closes leaves none."""
    before = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        if callable(before):
            signal.signal(signal.SIGTERM, before)
