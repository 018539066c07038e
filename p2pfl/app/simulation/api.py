"""`p2pfl.simulate`: simulates courses and scripts for a program or a notebook."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from p2pfl.app.course.build import Setup
from p2pfl.app.course.catalogue import CATALOGUE
from p2pfl.app.course.config import Config, check_new_run
from p2pfl.app.course.default_data import default_data_notes
from p2pfl.app.runs.method_results import result_entries, result_of
from p2pfl.app.simulation.arguments import (
    AlgorithmChoice,
    Course,
    ModelChoice,
    changes_of,
    config_from,
    is_script,
    names_data,
    setup_from,
    sized,
)
from p2pfl.app.simulation.notebook import progress_line
from p2pfl.app.simulation.notes import NoteLog, failure_lines, round_lines, start_lines
from p2pfl.app.simulation.run import Outcome
from p2pfl.app.simulation.run import simulate as simulate_setup
from p2pfl.compute.modes import default_modes
from p2pfl.errors import CourseError, require
from p2pfl.learn.import_path import forget_loaded
from p2pfl.node.events import Event
from p2pfl.node.own_roles import SeatRoles, check_seat_roles
from p2pfl.sim.report import Round
from p2pfl.sim.world import Observer

if TYPE_CHECKING:
    from p2pfl.app.simulation.checkpoint import Checkpoint
    from p2pfl.app.simulation.run import Outcome
    from p2pfl.app.simulation.scripts.outcome import ScriptOutcome
    from p2pfl.compute.job import Compute

__all__ = ["Diverged", "note_default_data", "noted_outcome", "now_or_awaited", "simulate", "with_objects"]

ResultT = TypeVar("ResultT")


class Diverged(CourseError):
    """The training of a simulation has diverged. `outcome` has its rounds, and its last sound model."""

    outcome: Outcome


@overload
def simulate(
    course: str | Path | Callable[..., Any],
    *,
    nodes: int,
    arguments: Sequence[Any] = (),
    folder: str | Path | None = None,
    settings: Mapping[str, Any] | None = None,
    **more: Any,
) -> ScriptOutcome: ...


@overload
def simulate(
    course: Course = None,
    compute: Compute | None = None,
    ended: Callable[[Round], None] = ...,
    told: Observer = ...,
    start: Checkpoint | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    **more: Any,
) -> Outcome: ...


@default_modes()
def simulate(  # noqa: PLR0913 - a public function, which has grown by options
    course: Course | Callable[..., Any] = None,
    compute: Compute | None = None,
    ended: Callable[[Round], None] = lambda done: None,
    told: Observer = lambda seconds, seat, event: None,
    start: Checkpoint | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    data: Any = None,
    model: ModelChoice = None,
    algorithm: AlgorithmChoice | None = None,
    rounds: int | None = None,
    roles: SeatRoles | None = None,
    **more: Any,
) -> Outcome | ScriptOutcome:
    """Simulate a course or a script on virtual time.

        outcome = p2pfl.simulate("train.py", nodes=20, arguments=["--lr", 0.1])
        outcome = p2pfl.simulate(model=Net, data=(x, y), algorithm="fedprox", rounds=5)
        outcome = await p2pfl.simulate("digits")  # in a notebook or a coroutine

    In a running event loop, the simulation runs on a thread, and the result must be awaited. Cancelling it, or
    interrupting the kernel, ends the simulation after the current round.

    `course`: the name of an example, the path of a course file, its tables as a mapping, or the result of `load_config`
    or `prepare`. `settings`: replaces single settings, which are named as on the command line; `train.function`
    may be the function itself. `data`: your own examples, such as `(x, y)`, a data frame or a torch `Dataset`; see
    `prepare`. `ended`: is called after each round.
    `model`: a name, a class, a function that makes a module, or a module, of which a copy is trained. `algorithm`: a
    name, an `Algorithm`, a settings object, which replaces the table [course], or a pair of the last two.
    `roles`: a function such as `lambda seat: [MyRole()]`, which adds roles of your own to each node.
    `rounds`: replaces `course.rounds`. `compute`: runs the training; by default the simulation's own thread does.
    `told`: is called with the time, the seat and the event, for every other event. `start`: the checkpoint to continue
    from, such as `outcome.end`.

    `more`: the next four keywords. `saved`: is called with each new checkpoint. `until`: stop at the checkpoint after
    this round. `learned`: is called after each round with its number, from 1, and the model's vector. `made`: is called
    for each new node, before it starts.

    The notes that the command line prints are warnings of the logger `p2pfl.app`. Raises ConfigError for a course that
    cannot be run, and Diverged if its training has diverged.

    A script is a .py file or a function, blocking or async, that enters a `Group`. It gives a `ScriptOutcome`, and
    raises the first error of a member. It takes `settings` and these keywords: `nodes`, `seed`, `train_seconds`,
    `baselines` and `parallel`, as on the command line; `arguments` for the script; and `folder`, a new one in which to
    keep the run. Each member of a file is a process. A function and a course run in the caller's process.
    """
    if is_script(course):
        from p2pfl.app.simulation.scripts.outcome import simulate_script  # noqa: PLC0415 - loads the group's code

        of_courses = {"compute": compute, "start": start, "data": data, "model": model, "algorithm": algorithm}
        for name, value in (of_courses | {"rounds": rounds, "roles": roles}).items():
            require(value is None, f"{name} is for courses; pass what a script needs in arguments=")
        return simulate_script(course, settings=settings, **more)
    course = cast("Course", course)  # a function is a script
    check_seat_roles(roles)
    forget_loaded()
    context, changes = copy_context(), changes_of(data, settings, rounds)
    config = context.run(config_from, course, algorithm, model, changes)
    config = context.run(sized, config, course, changes, data)
    if not names_data(course, data, changes):
        context.run(note_default_data, config)
    if not (isinstance(course, Setup) and course.config is config and data is None):
        course = context.run(setup_from, config, model, data)
    work = partial(context.run, _sound_outcome, course, compute=compute, told=told, start=start, roles=roles, **more)
    return now_or_awaited(work, ended, config.course.rounds)


def note_default_data(*configs: Config[Any]) -> None:
    """Log a note if these courses, which name no data, train the user's model on the built-in digits."""
    NoteLog().say(f"note: {note}" for config in configs for note in default_data_notes(config))


def _sound_outcome(setup: Setup, **options: Any) -> Outcome:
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
    from p2pfl.app.simulation.modules import ModuleMaker  # noqa: PLC0415 - loads torch

    return replace(outcome, _modules=ModuleMaker(setup))


def now_or_awaited(
    work: Callable[..., ResultT], ended: Callable[[Round], None], rounds: int, heading: Callable[[], str] = str
) -> ResultT:
    """Do the work now or, in a running event loop, when the result is awaited. `heading`: see `progress_line`."""
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return cast("ResultT", _on_thread(work, ended, rounds, heading))  # the results can be awaited, too
    return work(ended=ended)


async def _on_thread(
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
