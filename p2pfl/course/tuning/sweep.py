"""`p2pfl.sweep`: simulates each of several algorithms with each of several seeds."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import math
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.compute.modes import default_modes
from p2pfl.course.compute_options import compute_on
from p2pfl.course.runs.over_seeds import SeedMean, on_test_rows
from p2pfl.course.simulation.api import note_default_data, now_or_awaited
from p2pfl.course.simulation.arguments import (
    AlgorithmChoice,
    Course,
    ModelChoice,
    changes_of,
    choice_and_settings,
    is_module,
    model_name,
    names_data,
    refuse_script,
    without_numpy,
)
from p2pfl.course.simulation.like_with_like import Contender, made_alike, unlike_courses, unlike_work
from p2pfl.course.simulation.notebook import plot_rounds, round_rows
from p2pfl.course.simulation.notes import NoteLog
from p2pfl.course.simulation.run import Outcome
from p2pfl.course.tuning.record import Record, unknown_notes
from p2pfl.course.tuning.sweep_runs import RunPool, SweepRun, usable_workers
from p2pfl.errors import require
from p2pfl.learn.import_path import forget_loaded
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round
from p2pfl.tables.results.method_result import data_frame

if TYPE_CHECKING:
    import torch
    from matplotlib.axes import Axes
    from pandas import DataFrame


__all__ = ["Sweep", "sweep"]


@default_modes()
def sweep(  # noqa: PLR0913 - a public function, which has grown by options
    course: Course = None,
    *,
    algorithms: Iterable[AlgorithmChoice] | Mapping[Any, AlgorithmChoice | Mapping[str, Any]],
    seeds: Iterable[int] = (0, 1, 2),
    settings: Mapping[str, Any] | None = None,
    data: Any = None,
    model: ModelChoice = None,
    rounds: int | None = None,
    folder: str | Path | None = None,
    workers: int = 0,
    device: str | torch.device | None = None,
) -> Sweep:
    """Simulate each algorithm with each seed. All else is as for `simulate`, also the `await` in a notebook.

    `algorithms`: a list, or a mapping whose keys are the labels. In place of an algorithm, a label may have settings
    of its own, such as `{"course.name": "feddyn", "train.function": fit}`, which replace those in `settings`. All
    settings are checked before the first run. `seeds`: each algorithm runs once with each.
    `folder`: keeps the runs, for `p2pfl report`. The same call then runs only those that are missing. It raises
    ConfigError if a label's finished runs had other settings, data or code.
    `workers`: the most runs at a time; 0: one for each CPU. Runs in workers change no variables of your program. With
    1, all runs are made in your process, with its number of threads.
    `device`: as for `simulate`. The workers share it, as far as its free memory allows.

    A label may be a text, a number or a tuple. A run that diverges counts as NaN. Any other error ends the sweep; it
    has a note with the label, and the `Sweep` of the runs before it as `error.finished`.

    With one seed, all algorithms get the same sites, rows and first weights. If some are evaluated by their clients,
    all are, on rows that nobody trains on. Notes name the settings that this takes, and what still differs.
    """
    refuse_script(course, "p2pfl.sweep")
    for name, given in (("algorithms", algorithms), ("seeds", seeds)):
        require(isinstance(given, Iterable) and not isinstance(given, str), f"{name} is a single value; give a list")
    workers = without_numpy(workers)
    require(isinstance(workers, int) and workers >= 0, f"workers is {workers!r}; give a count, or 0 for all CPUs")
    context, changes = copy_context(), changes_of(data, settings, rounds)
    require("seed" not in changes, "settings has seed, which a sweep varies; give seeds instead")
    seeds = [*dict.fromkeys(map(without_numpy, seeds))]
    forget_loaded()
    named_model = None if model is None else context.run(model_name, model)
    contenders: dict[str, Contender] = {}
    keys = {}  # the user's labels, by the text that names them in notes and folders
    for key, choice in algorithms.items() if isinstance(algorithms, Mapping) else (("", each) for each in algorithms):
        named = choice[0] if isinstance(choice, tuple) else choice
        given = without_numpy(key)
        label = str(given) or getattr(named, "name", str(named))
        require(label not in contenders, f"algorithms has {label} twice; give a dict with a label for each")
        keys[label] = label if given == "" else given
        algorithm, own = context.run(choice_and_settings, str(given), choice, changes)
        contenders[label] = Contender(course, algorithm, named_model, data, own)
        with _naming(label, {}):
            context.run(contenders[label].config, {})
    require(bool(contenders and seeds), "algorithms or seeds is empty; give at least one of each")
    alike = context.run(made_alike, contenders)
    configs = {label: context.run(contender.by_seed, alike[label], seeds) for label, contender in contenders.items()}
    unnamed = [label for label, each in contenders.items() if not names_data(course, data, each.settings)]
    context.run(note_default_data, *(configs[label][0] for label in unnamed))
    planned = [(label, config) for label, by_seed in configs.items() for config in by_seed]
    device = "cpu" if device is None else str(device)
    for by_seed in configs.values():
        context.run(compute_on, device, by_seed[0])  # It refuses a device before the first run.
    most_rounds = max(config.course.rounds for _, config in planned)
    runs: list[SweepRun] = []

    def work(ended: Callable[[Round], None]) -> Sweep:
        notes = NoteLog()
        unlike = [*unlike_courses({label: each[0] for label, each in configs.items()}, alike)]
        if is_module(model) and len(seeds) > 1:
            unlike.append("model is a module, so all seeds have its first weights; give its class to vary these too")
        notes.say(f"note: {note}" for note in unlike)
        outcomes: dict[Any, dict[int, Outcome]] = {}
        with ExitStack() as ending:
            records = {} if folder is None else _records(Path(folder), contenders, alike, ending, notes)
            runs.extend(SweepRun(label, config, model, data, device, records.get(label)) for label, config in planned)
            ending.callback(_show, "")
            usable = ending.enter_context(usable_workers(runs, workers))
            pool = ending.enter_context(closing(RunPool(runs, usable, notes, ended)))
            for run in runs:
                with _naming(run.name, outcomes):
                    outcome = pool.outcome(run)
                outcomes.setdefault(keys[run.label], {})[run.config.seed] = outcome
        notes.say(f"note: {note}" for note in unlike_work(outcomes))
        return Sweep(outcomes)

    def heading() -> str:
        return f"{sum(run.outcome is not None for run in runs)} of {len(runs)} runs are done; "

    def show(done: Round) -> None:
        _show(f"{heading()}round {done.round} of {most_rounds}")

    return now_or_awaited(lambda ended: context.run(work, ended), show, most_rounds, heading)


@contextmanager
def _naming(run: str, finished: Mapping[Any, Mapping[int, Outcome]]) -> Iterator[None]:
    """Add the name of a run to its error, and the finished runs, which may be in no folder."""
    try:
        yield
    except Exception as error:
        error.add_note(f"The sweep has failed at {run}. `error.finished` has the runs before it.")
        vars(error)["finished"] = Sweep(finished)
        raise


def _records(
    folder: Path,
    contenders: Mapping[str, Contender],
    alike: Mapping[str, dict[str, Any]],
    locks: ExitStack,
    notes: NoteLog,
) -> dict[str, Record]:
    """Open and check the folders of all labels. Raises ConfigError."""
    from p2pfl.course.tuning.sweep_folder import check_label, label_record  # noqa: PLC0415 - loads torch

    records = {}
    for label, contender in contenders.items():
        records[label] = locks.enter_context(label_record(folder, label))
        inputs = check_label(records[label], partial(contender.by_seed, alike[label]), contender.data)
        notes.say((f"note: {note}" for note in unknown_notes(inputs)), label)
    return records


def _show(text: str) -> None:
    """Replace the line of progress on a terminal. A bar of rich has a thread, whose lock a fork could inherit."""
    if sys.stderr is not None and sys.stderr.isatty():
        sys.stderr.write(f"\x1b[K{text}\r")
        sys.stderr.flush()


@dataclass(frozen=True, slots=True)
class Sweep:
    """The outcomes of several simulations, by the label of the algorithm and then by seed."""

    outcomes: Mapping[Any, Mapping[int, Outcome]]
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

    def _means(self, metric: str) -> Iterator[tuple[Any, str, SeedMean]]:
        """A seed without the metric, as after divergence, makes the mean not a number."""
        of_clients = any(each.is_judged_by_clients for seeds in self.outcomes.values() for each in seeds.values())
        for label, seeds in self.outcomes.items():
            runs = [*seeds.values()]
            if all(each.divergence for each in runs):  # they may have measured nothing, so the others name the metric
                runs = [each for others in self.outcomes.values() for each in others.values()]
            known = {name for each in runs for done in each.rounds for name in done.metrics}
            require(metric in ("", *known), f"{label} has no metric {metric!r}; choose one of {sorted(known)}")
            usual = Goal(of_clients=of_clients).name_in(known) or Goal().name_in(known) or "train_loss"
            name = metric or on_test_rows(usual, known)
            kept = (each.kept.metrics if each.kept else {} for each in seeds.values())
            yield label, name, SeedMean.of([metrics.get(name, math.nan) for metrics in kept])

    def __repr__(self) -> str:
        return "\n".join(f"{label}: {name} {mean}" for label, name, mean in self._means(""))

    def plot(self, metric: str = "", axes: Axes | None = None) -> Axes:
        """Draw each algorithm's mean by round, in a band from its lowest to its highest seed, unless one diverged."""
        sound = (pair for pair in self.outcomes.items() if not any(each.divergence for each in pair[1].values()))
        runs = {str(label): [each.rounds for each in seeds.values()] for label, seeds in sound}
        require(bool(runs), "each label has a run that has diverged; plot single runs of `outcomes`")
        of_clients = any(each.is_judged_by_clients for seeds in self.outcomes.values() for each in seeds.values())
        return plot_rounds(runs, metric, axes, of_clients)

    def __await__(self) -> Generator[None, None, Sweep]:
        """Return this result, as an `Outcome` does."""
        yield from ()
        return self
