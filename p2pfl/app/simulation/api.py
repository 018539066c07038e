"""`p2pfl.simulate`: simulates a course for a program or a notebook."""

from __future__ import annotations

import asyncio
import threading
import tomllib
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from p2pfl.app.course.build import Setup, prepare
from p2pfl.app.course.config import Config, course_text, from_mapping, load_config
from p2pfl.app.simulation.notebook import progress_line
from p2pfl.app.simulation.run import simulate as simulate_setup
from p2pfl.errors import CourseError
from p2pfl.sim.report import Round
from p2pfl.sim.world import Observer

if TYPE_CHECKING:
    from p2pfl.app.simulation.checkpoint import Checkpoint
    from p2pfl.app.simulation.run import Outcome
    from p2pfl.compute.job import Compute

__all__ = ["simulate"]

Course = Setup | Config[Any] | Mapping[str, Any] | Path | str


def simulate(
    course: Course,
    compute: Compute | None = None,
    ended: Callable[[Round], None] = lambda done: None,
    told: Observer = lambda seconds, seat, event: None,
    start: Checkpoint | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    data: Any = None,
    **more: Any,
) -> Outcome:
    """Simulate a course in this process, on virtual time.

        outcome = p2pfl.simulate("digits", settings={"course.rounds": 5})
        outcome = await p2pfl.simulate("digits")  # in a notebook or a coroutine

    In a running event loop, the simulation runs on a thread, and the result must be awaited. Cancelling it, or
    interrupting the kernel, ends the simulation after the current round.

    `course`: the name of an example, the path of a course file, its tables as a mapping, or the result of `load_config`
    or `prepare`. `settings`: replaces single settings, which are named as on the command line. `data`: your own
    examples, such as `(x, y)`, a data frame or a torch `Dataset`; see `prepare`. `ended`: is called after each round.
    Other arguments are those of p2pfl.app.simulation.run.simulate.

    Raises ConfigError for a course that cannot be run.
    """
    setup = _prepared(course, settings or {}, data)
    work = partial(simulate_setup, setup, compute, told=told, start=start, **more)
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return work(ended=ended)
    return cast("Outcome", _on_thread(work, ended, setup.config.course.rounds))  # an Outcome can be awaited, too


def _prepared(course: Course, settings: Mapping[str, Any], data: Any) -> Setup:
    if isinstance(course, Setup) and not settings and data is None:
        return course
    match course:
        case Setup(config=config) | (Config() as config):
            pass
        case Mapping():
            config = from_mapping(course)
        case _:
            config = load_config(course)
    if settings:
        tables = tomllib.loads(course_text(config))
        for name, value in settings.items():
            *path, last = name.split(".")
            table = tables
            for part in path:
                table = table.setdefault(part, {})
            table[last] = value
        config = from_mapping(tables)
    return prepare(config, data=data)


async def _on_thread(work: Callable[..., Outcome], ended: Callable[[Round], None], rounds: int) -> Outcome:
    """Simulate on a thread. `ended` is called there, and progress is shown from the event loop."""
    loop, stopped, show = asyncio.get_running_loop(), threading.Event(), progress_line(rounds)

    def after_round(done: Round) -> None:
        if stopped.is_set():
            raise CourseError("the simulation was interrupted")  # ends it, and nobody waits for its result
        loop.call_soon_threadsafe(show, done)
        ended(done)

    try:
        return await asyncio.to_thread(work, ended=after_round)
    except asyncio.CancelledError:
        stopped.set()
        raise
