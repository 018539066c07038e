"""Simulates a course for a program or a notebook: logs its notes, and gives back objects."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from p2pfl.course.build import Setup
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.config import Config, check_new_run
from p2pfl.course.default_data import default_data_notes
from p2pfl.course.runs.method_results import result_entries, result_of
from p2pfl.course.simulation.notebook import progress_line
from p2pfl.course.simulation.notes import NoteLog, failure_lines, round_lines, start_lines
from p2pfl.course.simulation.run import Outcome
from p2pfl.course.simulation.run import simulate as simulate_setup
from p2pfl.errors import CourseError
from p2pfl.node.events import Event
from p2pfl.sim.report import Round
from p2pfl.sim.world import Observer

if TYPE_CHECKING:
    from p2pfl.course.simulation.run import Outcome

__all__ = ["Diverged", "note_default_data", "noted_outcome", "now_or_awaited", "sound_outcome", "with_objects"]


class Diverged(CourseError):
    """The training of a simulation has diverged. `outcome` has its rounds, and its last sound model."""

    outcome: Outcome


def note_default_data(*configs: Config[Any]) -> None:
    """Log a note if these courses, which name no data, train the user's model on the built-in digits."""
    NoteLog().say(f"note: {note}" for config in configs for note in default_data_notes(config))


def sound_outcome(setup: Setup, **options: Any) -> Outcome:
    """The outcome of a single run. Raises Diverged."""
    outcome = noted_outcome(setup, NoteLog(), **options)
    if outcome.divergence:
        error = Diverged(outcome.divergence)
        error.outcome = outcome
        raise error
    return outcome


def noted_outcome(
    setup: Setup,
    notes: NoteLog,
    run: str = "",
    *,
    ended: Callable[[Round], None],
    told: Observer = lambda seconds, seat, event: None,
    **options: Any,
) -> Outcome:
    """Simulate a course, log its notes, and add the objects that only a program needs. `run`: its name in a sweep."""
    if options.get("start") is None:
        check_new_run(setup.config)

    def after_round(done: Round) -> None:
        notes.say(round_lines(setup, done), run)
        ended(done)

    def observe(seconds: float, seat: int, event: Event) -> None:
        notes.notice(seat, event, run)
        told(seconds, seat, event)

    notes.say(start_lines(setup))
    outcome = simulate_setup(setup, ended=after_round, told=observe, **options)
    if outcome.warning:
        notes.say([f"WARNING: {outcome.warning}"], run)
    notes.say(failure_lines(outcome), run)
    return with_objects(setup, outcome)


def with_objects(setup: Setup, outcome: Outcome) -> Outcome:
    """The outcome with its `method_result`, or with what `module` needs."""
    name = setup.config.course.name
    if outcome.result and name in CATALOGUE:
        return replace(outcome, method_result=result_of(result_entries(name, outcome.result.encode())))
    if setup.parts or not setup.algorithm.has_model:
        return outcome
    from p2pfl.course.simulation.modules import ModuleMaker  # noqa: PLC0415 - loads torch

    return replace(outcome, _modules=ModuleMaker(setup))


def now_or_awaited[ResultT](
    work: Callable[..., ResultT], ended: Callable[[Round], None], rounds: int, heading: Callable[[], str] = str
) -> ResultT:
    """Do the work now or, in a running event loop, when the result is awaited. `heading`: see `progress_line`."""
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return cast("ResultT", _on_thread(work, ended, rounds, heading))  # the results can be awaited, too
    return work(ended=ended)


async def _on_thread[ResultT](
    work: Callable[..., ResultT], ended: Callable[[Round], None], rounds: int, heading: Callable[[], str]
) -> ResultT:
    """Simulate on a thread. `ended` is called there, and progress is shown from the event loop."""
    loop, stopped, show = asyncio.get_running_loop(), threading.Event(), progress_line(rounds, heading)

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
