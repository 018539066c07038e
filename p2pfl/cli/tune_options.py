"""Options of `p2pfl tune`, and the search plan made from them: the number of trials and rounds."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from p2pfl.bounds import bounded, check_bounds, one_of
from p2pfl.cli.simulate import WorldOptions
from p2pfl.course.config import Config
from p2pfl.course.options import CourseOptions
from p2pfl.course.runs.over_seeds import without_seed
from p2pfl.course.tuning.forest import ForestGuide
from p2pfl.course.tuning.halving import Rung, first_rung, hyperband, ladder
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.search import SearchPlan
from p2pfl.course.tuning.space import Choices, Guide, Point, Space, draws, grid
from p2pfl.course.tuning.tpe import GaussianProcessGuide, Tpe
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import require
from p2pfl.learn.specs import BY_CLIENTS, TESTED
from p2pfl.rounds.stopping import BETTER, Goal
from p2pfl.terminal.options import Repeated

__all__ = ["PAUSING", "TuneOptions", "plan", "warnings_of"]

PAUSING = ("halving", "hyperband", "bohb")
"""The schedulers that compare trials before their end."""
_GUIDES: Mapping[str, Callable[[Space, int], Guide]] = {
    "tpe": Tpe,
    "gp": GaussianProcessGuide,
    "forest": ForestGuide,
    "bohb": lambda space, seed: Tpe(space, seed, "bohb"),
}
_TRIALS = 20


@dataclass(frozen=True, slots=True)
class TrialCompute:
    """Choose where the trials train."""

    device: str = "cpu"
    """As for `p2pfl simulate`. The workers get equal shares of the memory of one device."""


@dataclass(frozen=True, slots=True)
class TuneOptions(CourseOptions):
    """Search for the best settings of a course. Each trial is a simulation with its own run folder.

    If the search is interrupted, the same command resumes it. Trials are compared by course.best_by, or else by
    the accuracy or loss of the models that the sites end with. By default this is measured on the test data. The best
    result then looks better than it is, because the test data have selected it. To compare on examples that clients
    hold out from training instead, use `--partition.holdout 0.2 --course.evaluate clients`.
    """

    over: Repeated[str] = ()
    """Values to try for one of the settings below: a range such as `train.lr=0.001..1`, or a list such as
    `train.batch_size=8,16,32`. If the ends of a range differ by a factor of 10 or more, values are drawn on a
    logarithmic scale. `seed=1,2,3` repeats each trial, and ranks by the mean."""
    scheduler: str = one_of("random", "grid", "tpe", "gp", "forest", *PAUSING)
    """`random`: random values, each trial runs to its end; `grid`: every combination of listed values; `tpe`: from the
    eleventh trial on, values near the best so far (needs Optuna); `gp`, `forest`: likewise, by a Gaussian process
    (needs Optuna and SciPy) or a random forest (needs scikit-learn); `halving`: all trials run for a few rounds, the
    best one in `eta` continues for `eta` times as many rounds, and so on; `hyperband`: several such searches, from many
    short trials to few long ones; `bohb`: `hyperband` with values from `tpe`."""
    trials: int = bounded(0, least=0)
    """Number of trials for `random`, `tpe`, `gp`, `forest` and `halving`; 0: 20."""
    rounds: int = bounded(0, least=0)
    """Rounds before the first comparison of `halving`, `hyperband` and `bohb`; 0: chosen so that the best trials reach
    course.rounds."""
    eta: int = bounded(3, least=2)
    """For `halving`, `hyperband` and `bohb`: one in `eta` trials continues, for `eta` times as many rounds."""
    world: WorldOptions = field(default_factory=WorldOptions)
    workers: int = bounded(1, least=1)
    """Number of trials that run at the same time, each in its own process."""
    compute: TrialCompute = field(default_factory=TrialCompute)
    metric: str = ""
    """The metric that trials are compared by, any that rounds report; empty: course.best_by."""
    best: str = one_of(*BETTER)
    """Whether the `highest` or the `lowest` value is best; `auto`: as in course.best_is, or else the lowest for a
    loss or an error."""
    runs: Path = Path("runs")
    """Folder in which the folder of the search is made."""
    run: str = ""
    """Name of the search folder. By default it depends on the search, so the same command finds it again."""
    verbose: bool = False
    """Print a line for each trial, also beside the progress bar."""

    def __post_init__(self) -> None:
        check_bounds(self, "--")
        counted = self.trials and self.scheduler in ("grid", "hyperband", "bohb")
        require(
            not counted,
            f"--trials does not go with --scheduler {self.scheduler}, which sets the number itself; leave it out",
        )
        whole = self.rounds and self.scheduler not in PAUSING
        sentence = "--rounds is for --scheduler halving, hyperband and bohb; set a trial's length with --course.rounds"
        require(not whole, sentence)
        self.goal.check_direction(self.config.metrics.own, "--best")

    @property
    def goal(self) -> Goal:
        """The metric that trials are compared by, and whether high or low values are better."""
        own = self.config.shape.goal
        better = own.better if self.best == "auto" else self.best
        return Goal(self.metric or own.by, better, of_clients=own.of_clients)


def plan(options: TuneOptions, variants: Variants) -> SearchPlan:
    """Make the plan of a search. Raises ConfigError for options that conflict."""
    last, eta = options.config.course.rounds, options.eta
    trials = options.trials or _TRIALS
    if options.scheduler == "grid" or "seed" in variants.space:
        wanted = grid(variants.space) if options.scheduler == "grid" else _repeated(options, variants.space, trials)
        points: list[Point] = []
        points += (point for point in map(variants.fitted, wanted) if point not in points)
        return SearchPlan(points, [[Rung(len(points), last)]])
    if options.scheduler == "halving":
        ladders = [ladder(trials, options.rounds or first_rung(trials, last, eta), last, eta)]
    elif options.scheduler in PAUSING:
        ladders = hyperband(options.rounds or 1, last, eta)
    else:
        ladders = [(Rung(trials, last),)]
    seed = options.config.seed
    drawn = islice(draws(variants.space, seed), sum(rungs[0].trials for rungs in ladders))
    guide = _GUIDES[options.scheduler](variants.space, seed) if options.scheduler in _GUIDES else None
    return SearchPlan(list(map(variants.fitted, drawn)), ladders, guide)


def _repeated(options: TuneOptions, space: Space, trials: int) -> list[Point]:
    """Random points, each with every seed. Raises ConfigError."""
    single = f"--over seed repeats each trial, but --scheduler {options.scheduler} judges single runs"
    require(options.scheduler == "random", f"{single}; use --scheduler random or grid")
    require(isinstance(space["seed"], Choices), "--over seed is a range; list the seeds, as in --over seed=1,2,3")
    drawn = islice(draws(without_seed(space), options.config.seed), trials)
    return [{**point, **seed} for point in drawn for seed in grid({"seed": space["seed"]})]


def warnings_of(config: Config[Any], goal: Goal) -> Iterator[str]:
    """Notes on how far the results of a search can be trusted, one line each."""
    evaluate = config.shape.settings.evaluate
    partition: PartitionSpec = config.partition
    of_clients = goal.by.startswith(BY_CLIENTS) or (not goal.by and (goal.of_clients or evaluate == "clients"))
    if config.shape.ends_with_own_models and not config.shape.clients_evaluate:
        yield "trials are compared by the global model; to compare the personal ones, add --course.evaluate clients"
    if not of_clients or TESTED in goal.by or not partition.holdout:
        yield (
            "trials are compared on the test data, so the best result looks better than it is; to compare on examples "
            "that clients hold out from training, add --partition.holdout 0.2 --course.evaluate clients"
        )
    if not config.privacy.plain:
        yield "each trial reports its own epsilon, but choosing the best trial on the same data costs more than that"
