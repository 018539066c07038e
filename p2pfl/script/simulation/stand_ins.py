"""Replaces the clocks and the event loop of the standard library for the code of a simulated script."""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from p2pfl.script.simulation.member import ScriptStart
from p2pfl.script.simulation.process_state import is_users_file
from p2pfl.system.frames import callers_file

__all__ = ["on_virtual_time", "replacing"]


@contextmanager
def on_virtual_time() -> Iterator[None]:
    """During the block, a script sleeps on virtual time, and its `asyncio.run` uses the simulated event loop.

    All other code gets the real functions, also if it keeps a stand-in for longer.
    """
    clocks = {name: partial(_clock, getattr(time, name)) for name in ("time", "monotonic", "perf_counter")}
    with (
        replacing(time, sleep=partial(_sleep, time.sleep), **clocks),
        replacing(asyncio, run=partial(_run, asyncio.run)),
    ):
        yield


@contextmanager
def replacing(module: object, **stand_ins: object) -> Iterator[None]:
    """Replace members of a module during the block."""
    with ExitStack() as undo:
        for name, stand_in in stand_ins.items():
            undo.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, stand_in)
        yield


def _calling_script() -> ScriptStart | None:
    """The script whose own code has called the stand-in. A library may wait for something real."""
    start = ScriptStart.current()
    caller = callers_file(2)
    return start if start is not None and start.turns.is_current and is_users_file(caller) else None


def _sleep(real: Callable[[float], None], seconds: float) -> None:
    start = _calling_script()
    if start is None or not seconds >= 0 or start.blocks_others:
        real(seconds)
    else:
        start.turns.run(lambda: start.work(seconds))


def _clock(real: Callable[[], float]) -> float:
    """A script's clock must see its sleeps. Real time counts too, or a loop that computes for a second never ends."""
    start = ScriptStart.current()
    if start is None or not is_users_file(callers_file(1)):
        return real()
    return real() + start.clock()


def _run(real: Callable[..., Any], main: Coroutine[Any, Any, Any], **options: Any) -> Any:
    start = _calling_script()
    return real(main, **options) if start is None else start.run_main(main)
