"""`p2pfl.simulate` and `p2pfl.sweep`: simulate courses and scripts for a program or a notebook."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from p2pfl.app.course.build import Setup
from p2pfl.app.course.catalogue import CATALOGUE
from p2pfl.app.course.config import Config, check_new_run
from p2pfl.app.course.default_data import default_data_notes
from p2pfl.app.runs.method_results import result_entries, result_of
from p2pfl.app.runs.over_seeds import SeedMean, on_test_rows
from p2pfl.app.simulation.arguments import (
    AlgorithmChoice,
    Course,
    ModelChoice,
    changes_of,
    choice_and_settings,
    config_from,
    is_module,
    is_script,
    model_name,
    names_data,
    refuse_script,
    setup_from,
    sized,
)
from p2pfl.app.simulation.like_with_like import Contender, made_alike, unlike_courses, unlike_work
from p2pfl.app.simulation.notebook import plot_rounds, progress_line, round_rows
from p2pfl.app.simulation.notes import NoteLog, failure_lines, round_lines, start_lines
from p2pfl.app.simulation.run import Outcome
from p2pfl.app.simulation.run import simulate as simulate_setup
from p2pfl.compute.modes import default_modes
from p2pfl.errors import CourseError, require
from p2pfl.learn.import_path import forget_loaded
from p2pfl.node.events import Event
from p2pfl.node.own_roles import SeatRoles, check_seat_roles
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round
from p2pfl.sim.world import Observer
from p2pfl.tables.results.method_result import data_frame

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from pandas import DataFrame

    from p2pfl.app.simulation.checkpoint import Checkpoint
    from p2pfl.app.simulation.run import Outcome
    from p2pfl.app.simulation.scripts.outcome import ScriptOutcome
    from p2pfl.compute.job import Compute

__all__ = ["Diverged", "Sweep", "simulate", "sweep"]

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
    `roles`: a function such as `lambda seat: [MyRole()]`, which adds roles of your own to each node, as in `join`.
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
        context.run(_note_default_data, config)
    if not (isinstance(course, Setup) and course.config is config and data is None):
        course = context.run(setup_from, config, model, data)
    work = partial(context.run, _sound_outcome, course, compute=compute, told=told, start=start, roles=roles, **more)
    return _run(work, ended, config.course.rounds)


@default_modes()
def sweep(
    course: Course = None,
    *,
    algorithms: Iterable[AlgorithmChoice] | Mapping[str, AlgorithmChoice | Mapping[str, Any]],
    seeds: Iterable[int] = (0, 1, 2),
    settings: Mapping[str, Any] | None = None,
    data: Any = None,
    model: ModelChoice = None,
    rounds: int | None = None,
) -> Sweep:
    """Simulate each algorithm with each seed. All else is as for `simulate`, also the `await` in a notebook.

    `algorithms`: a list, or a mapping whose keys are the labels. In place of an algorithm, a label may have settings
    of its own, such as `{"course.name": "feddyn", "train.function": fit}`, which replace those in `settings`. All
    settings are checked before the first run. `seeds`: each algorithm runs once with each.

    With one seed, all algorithms get the same sites, rows and first weights. If some are evaluated by their clients,
    all are, on rows that nobody trains on. Notes name the settings that this takes, and what still differs.
    """
    refuse_script(course, "p2pfl.sweep")
    for name, given in (("algorithms", algorithms), ("seeds", seeds)):
        require(isinstance(given, Iterable) and not isinstance(given, str), f"{name} is a single value; give a list")
    context, changes = copy_context(), changes_of(data, settings, rounds)
    require("seed" not in changes, "settings has seed, which a sweep varies; give seeds instead")
    seeds = [*dict.fromkeys(seeds)]
    forget_loaded()
    named_model = None if model is None else context.run(model_name, model)
    contenders: dict[str, Contender] = {}
    for key, choice in algorithms.items() if isinstance(algorithms, Mapping) else (("", each) for each in algorithms):
        named = choice[0] if isinstance(choice, tuple) else choice
        label = key or getattr(named, "name", str(named))
        require(label not in contenders, f"algorithms has {label} twice; give a dict with a label for each")
        algorithm, own = context.run(choice_and_settings, key, choice, changes)
        contenders[label] = Contender(course, algorithm, named_model, data, own)
    require(bool(contenders and seeds), "algorithms or seeds is empty; give at least one of each")
    alike = context.run(made_alike, contenders)
    configs = {label: context.run(contender.by_seed, alike[label], seeds) for label, contender in contenders.items()}
    unnamed = [label for label, each in contenders.items() if not names_data(course, data, each.settings)]
    context.run(_note_default_data, *(configs[label][0] for label in unnamed))

    def work(ended: Callable[[Round], None]) -> Sweep:
        notes = NoteLog()
        unlike = [*unlike_courses({label: runs[0] for label, runs in configs.items()}, alike)]
        if is_module(model) and len(seeds) > 1:
            unlike.append("model is a module, so all seeds have its first weights; give its class to vary these too")
        notes.say(f"note: {note}" for note in unlike)
        outcomes: dict[str, dict[int, Outcome]] = {label: {} for label in configs}
        for label, runs in configs.items():
            for config in runs:
                setup = setup_from(config, model, data)
                outcomes[label][config.seed] = _outcome(setup, notes, f"{label}, seed {config.seed}", ended=ended)
        notes.say(f"note: {note}" for note in unlike_work(outcomes))
        return Sweep(outcomes)

    most_rounds = max(runs[0].course.rounds for runs in configs.values())
    return _run(lambda ended: context.run(work, ended), lambda done: None, most_rounds)


def _note_default_data(*configs: Config[Any]) -> None:
    NoteLog().say(f"note: {note}" for config in configs for note in default_data_notes(config))


def _sound_outcome(setup: Setup, **options: Any) -> Outcome:
    """The outcome of a single run. Raises Diverged."""
    outcome = _outcome(setup, NoteLog(), **options)
    if outcome.divergence:
        error = Diverged(outcome.divergence)
        error.outcome = outcome
        raise error
    return outcome


def _outcome(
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
    name = setup.config.course.name
    if outcome.result and name in CATALOGUE:
        return replace(outcome, method_result=result_of(result_entries(name, outcome.result.encode())))
    if setup.parts or not setup.algorithm.has_model:
        return outcome
    from p2pfl.app.simulation.modules import ModuleMaker  # noqa: PLC0415 - loads torch

    return replace(outcome, _modules=ModuleMaker(setup))


def _run(work: Callable[..., ResultT], ended: Callable[[Round], None], rounds: int) -> ResultT:
    """Do the work now or, in a running event loop, when the result is awaited."""
    with suppress(RuntimeError):
        asyncio.get_running_loop()
        return cast("ResultT", _on_thread(work, ended, rounds))  # the results can be awaited, too
    return work(ended=ended)


async def _on_thread(work: Callable[..., ResultT], ended: Callable[[Round], None], rounds: int) -> ResultT:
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


@dataclass(frozen=True, slots=True)
class Sweep:
    """The outcomes of several simulations, by the label of the algorithm and then by seed."""

    outcomes: Mapping[str, Mapping[int, Outcome]]
    """By label, and then by seed."""

    def frame(self) -> DataFrame:
        """A pandas frame with a row for each algorithm, seed and round."""
        runs = ((label, seed, each.rounds) for label, seeds in self.outcomes.items() for seed, each in seeds.items())
        return data_frame(
            {"algorithm": name, "seed": seed} | row for name, seed, run in runs for row in round_rows(run)
        )

    def summary(self, metric: str = "") -> DataFrame:
        """A pandas frame with each algorithm's mean and sample deviation over the seeds, in the rounds that were kept.

        `metric`: by default accuracy, or else loss; that of the clients if any algorithm has personal models.
        """
        return data_frame({"algorithm": label, "metric": by} | of._asdict() for label, by, of in self._means(metric))

    def _means(self, metric: str) -> Iterator[tuple[str, str, SeedMean]]:
        """A seed without the metric, as after divergence, makes the mean not a number."""
        of_clients = any(each.is_judged_by_clients for seeds in self.outcomes.values() for each in seeds.values())
        for label, seeds in self.outcomes.items():
            known = {name for each in seeds.values() for done in each.rounds for name in done.metrics}
            require(metric in ("", *known), f"{label} has no metric {metric!r}; choose one of {sorted(known)}")
            usual = Goal(of_clients=of_clients).name_in(known) or Goal().name_in(known) or "train_loss"
            name = metric or on_test_rows(usual, known)
            kept = (each.kept.metrics if each.kept else {} for each in seeds.values())
            yield label, name, SeedMean.of([metrics.get(name, math.nan) for metrics in kept])

    def __repr__(self) -> str:
        return "\n".join(f"{label}: {name} {mean}" for label, name, mean in self._means(""))

    def plot(self, metric: str = "", axes: Axes | None = None) -> Axes:
        """Draw each algorithm's mean by round, in a band from its lowest to its highest seed."""
        runs = {label: [each.rounds for each in seeds.values()] for label, seeds in self.outcomes.items()}
        of_clients = any(each.is_judged_by_clients for seeds in self.outcomes.values() for each in seeds.values())
        return plot_rounds(runs, metric, axes, of_clients)

    def __await__(self) -> Generator[None, None, Sweep]:
        """Return this result, as an `Outcome` does."""
        yield from ()
        return self
