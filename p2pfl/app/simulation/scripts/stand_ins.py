"""Replaces those parts of the standard library during a simulation with which a script would act on all members."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, TextIO

from p2pfl.app.simulation.scripts.member import ScriptStart, is_importing
from p2pfl.app.simulation.scripts.process_state import is_users_file
from p2pfl.app.simulation.scripts.record import GroupRecord

__all__ = ["standing_in"]

_ECHO_SECONDS = 60.0  # in which all members notice the same thing


@contextmanager
def standing_in() -> Iterator[None]:
    """During the block, a script sleeps on virtual time, shares the event loop, and prints with its label.

    All other code gets the real functions, also if it keeps a stand-in for longer.
    """
    stand_ins = (
        (time, "sleep", partial(_sleep, time.sleep)),
        *((time, name, partial(_clock, getattr(time, name))) for name in ("time", "monotonic", "perf_counter")),
        (asyncio, "run", partial(_run, asyncio.run)),
        (signal, "signal", partial(_signal, signal.signal)),
        (sys, "stdout", _LabelledStream(sys.stdout)),
        (sys, "stderr", _LabelledStream(sys.stderr)),
    )
    with ExitStack() as undo:
        for module, name, stand_in in stand_ins:
            undo.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, stand_in)
        events = logging.getLogger("p2pfl.events")
        events.addFilter(once := _OncePerGroup())
        undo.callback(events.removeFilter, once)
        yield


def _calling_script() -> ScriptStart | None:
    """The script whose own code has called the stand-in. A library may wait for something real."""
    start = ScriptStart.current()
    caller = sys._getframe(2).f_code.co_filename
    return start if start is not None and start.turns.is_current and is_users_file(caller) else None


def _sleep(real: Callable[[float], None], seconds: float) -> None:
    start = _calling_script()
    if start is None or not seconds >= 0 or is_importing():
        real(seconds)
    else:
        start.turns.run(lambda: start.work(seconds))


def _clock(real: Callable[[], float]) -> float:
    """A script's clock must see its sleeps. Real time counts too, or a loop that computes for a second never ends."""
    start = ScriptStart.current()
    if start is None or not is_users_file(sys._getframe(1).f_code.co_filename):
        return real()
    return real() + start.clock()


def _run(real: Callable[..., Any], main: Coroutine[Any, Any, Any], **options: Any) -> Any:
    start = _calling_script()
    return real(main, **options) if start is None else start.thread().run(lambda: main)


def _signal(real: Callable[..., Any], number: int, handler: object) -> Any:
    """A simulated member gets no signals, and must not take those of the simulation."""
    return real(number, handler) if ScriptStart.current() is None else signal.getsignal(number)


class _OncePerGroup(logging.Filter):
    """Drops a warning that another member has just given in the same words."""

    def __init__(self) -> None:
        super().__init__()
        self._last: dict[str, tuple[GroupRecord, float]] = {}  # by text: its group, and the virtual time

    def filter(self, record: logging.LogRecord) -> bool:
        if (start := ScriptStart.current()) is None:
            return True
        if start.plan.is_baseline or start.turns.is_killed:
            return False
        group, told_at = self._last.get(text := record.getMessage(), (None, 0.0))
        self._last[text] = start.plan.record, start.clock()
        return group is not start.plan.record or start.clock() - told_at > _ECHO_SECONDS


class _LabelledStream:
    """Writes each line of a member after its index, as `p2pfl launch` does."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        if (start := ScriptStart.current()) is None:
            return self._stream.write(text)
        start.print_to(self._stream, text)
        return len(text)

    def writelines(self, lines: list[str]) -> None:
        self.write("".join(lines))

    def isatty(self) -> bool:
        return ScriptStart.current() is None and self._stream.isatty()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
