"""Runs the event loop of a node's process, so that a request to stop works before, in and after it."""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from p2pfl.course.hosting.node_process.supervisor import PASSED_ON
from p2pfl.terminal.early_stop import exits_on_sigterm
from p2pfl.terminal.exit_codes import Exit

__all__ = ["run_until_stopped"]


_THREADS_SECONDS = 2.0  # for abandoned threads; with the goodbye, that stays below the 10 s after which Docker kills


def run_until_stopped[ResultT](
    main: Coroutine[Any, Any, ResultT | None], loop_factory: Callable[[], asyncio.AbstractEventLoop]
) -> ResultT | None:
    """`asyncio.run` for a coroutine that returns None if nothing is left to do, as after a request to stop.

    A thread that still loads data or a model cannot be cancelled. A node's own process then ends without it.
    """
    is_own_process = exits_on_sigterm()
    with _handlers_restored(), asyncio.Runner(loop_factory=loop_factory) as runner:
        result = runner.run(main)
        if result is None and is_own_process:
            _close_or_exit(runner)
        return result


@contextmanager
def _handlers_restored() -> Iterator[None]:
    """Put back the handlers of the signals that stop a node, since it may load again for another run.

    A closed loop of asyncio leaves the default handlers. One of uvloop leaves its own, which drop the signal.
    """
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, PASSED_ON)}
    try:
        yield
    finally:
        for number, handler in before.items():
            if handler is not None:  # Python cannot restore one that C code has set
                signal.signal(number, handler)


def _close_or_exit(runner: asyncio.Runner) -> None:
    timer = threading.Timer(_THREADS_SECONDS, _exit)
    timer.start()
    try:
        runner.close()
    finally:
        timer.cancel()
        timer.join()


def _exit() -> NoReturn:
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError):
            stream.flush()
    os._exit(Exit.DONE)
