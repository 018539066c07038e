"""Runs a search: gives steps of trials to free processes, records their results, and shows the progress."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import accumulate, pairwise
from multiprocessing.connection import wait
from typing import Any

from p2pfl.course.config import Config, course_text, to_mapping
from p2pfl.course.runs.over_seeds import SeedMean, on_test_rows, repetitions, without_seed
from p2pfl.course.tuning.halving import Bracket, Rung, TrialStep
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.record import Record, TrialResult, judge
from p2pfl.course.tuning.space import Guide, Point
from p2pfl.course.tuning.worker import Answer, TrialFailed, TrialJob, TrialWorker
from p2pfl.errors import CourseError, require
from p2pfl.journal.owned import write_owned
from p2pfl.learn.metrics.definitions import metrics_for
from p2pfl.learn.specs import CLIENT
from p2pfl.rounds.stopping import USUAL, Goal
from p2pfl.terminal.console import Display, table, writing

__all__ = ["SearchPlan", "TrialSearch"]

_DRAWN = 10  # random trials before a guide begins to propose settings
_BEYOND = 3  # `bohb` needs so many more results of one rung than there are settings
_STAYS_RANDOM = 3  # with `bohb`, one in so many trials
_MAX_ROWS = 20  # of the printed table; trials.jsonl has all trials


@dataclass(slots=True)
class TrialSearch:
    """Runs all trials of a plan."""

    plan: SearchPlan
    variants: Variants
    goal: Goal
    record: Record
    display: Display
    _points: list[Point] = field(init=False)  # the settings of each trial, starting with trial 1
    _brackets: Sequence[Bracket] = field(init=False)
    _found: dict[int, TrialResult] = field(default_factory=dict)  # the last result of each trial
    _reached: dict[int, int] = field(default_factory=dict)  # the current round of each trial

    def __post_init__(self) -> None:
        self._points = [self.record.proposed.get(str(n), point) for n, point in enumerate(self.plan.points, 1)]
        if any(self.variants.config(point).shape.is_judged_by_clients for point in self._points):
            self.goal = replace(self.goal, of_clients=True)
        sizes = [rungs[0].trials for rungs in self.plan.ladders]
        firsts = accumulate(sizes, initial=1)
        self._brackets = [Bracket(rungs, first) for rungs, first in zip(self.plan.ladders, firsts, strict=False)]

    def run(self, workers: Sequence[TrialWorker], device: str = "cpu") -> TrialResult:
        """Run all trials on these processes, which share a device. Returns the best. Raises CourseError if all fail."""
        under_way: dict[TrialWorker, TrialStep] = {}
        while True:
            for worker in workers:
                if worker not in under_way and (step := self.ask()) is not None:
                    worker.begin(self._task(step, device, len(workers)))
                    under_way[worker] = step
            if not under_way:
                return self.best()
            ready = wait([worker.pipe for worker in under_way])
            for worker in [worker for worker in under_way if worker.pipe in ready]:
                answer = worker.hear()
                if isinstance(answer, int):
                    self._progress(under_way[worker].trial, answer)
                else:
                    self.tell(under_way.pop(worker), answer)

    def ask(self) -> TrialStep | None:
        """The next step without a stored result; None if no step is possible now."""
        for bracket in self._brackets:
            while (step := bracket.ask()) is not None:
                known = self.record.findings.get((step.trial, step.rounds))
                if known is None:
                    self._guide(step.trial)
                    return step
                self._take(self._judged_again(known))
        return None

    def config(self, step: TrialStep) -> Config[Any]:
        """The configuration of a step's trial."""
        return self.variants.config(self._points[step.trial - 1])

    def tell(self, step: TrialStep, answer: Answer) -> None:
        """Judge a step that has ended, store its result, and print it."""
        finding = self._judged(step, answer)
        self.record.add(finding)
        self._take(finding)

    def _guide(self, trial: int) -> None:
        """Replace the random settings of a trial by a proposal from the highest rung that has enough results."""
        if self.plan.guide is None or str(trial) in self.record.proposed or trial in self._found:
            return
        point, results = self._points[trial - 1], sorted(self.record.findings.items())
        enough = len(self.variants.space) + _BEYOND if self.plan.pauses else _DRAWN
        counts = Counter(found.round for _, found in results)
        rung = max((rounds for rounds, count in counts.items() if count >= enough), default=0)
        if rung and not (self.plan.pauses and trial % _STAYS_RANDOM == 0):
            told = [(found.settings, found.merit) for _, found in results if found.round == rung]
            point = self._points[trial - 1] = self.variants.fitted(self.plan.guide.propose(trial, told))
        self.record.propose(trial, point)

    def _task(self, step: TrialStep, device: str, sharers: int) -> TrialJob:
        every = next(bracket.every for bracket in self._brackets if step.trial in bracket.trials)
        folder = self.record.path / f"trial-{step.trial}"
        return TrialJob(to_mapping(self.config(step)), str(folder), step.rounds, every, device, sharers)

    def _goal_of(self, settings: Point) -> Goal:
        """The goal for one trial. If the clients judge any trial, they judge all those that they evaluate."""
        evaluates = self.variants.config(settings).shape.clients_evaluate
        return replace(self.goal, of_clients=self.goal.of_clients and evaluates)

    def _judged_again(self, known: TrialResult) -> TrialResult:
        """A stored result. It may have been judged by the common model."""
        if known.merit is None or not self.goal.of_clients:
            return known
        return replace(known, merit=self._goal_of(known.settings).merit(known.metrics))

    def _judged(self, step: TrialStep, answer: Answer) -> TrialResult:
        settings = self._points[step.trial - 1]
        if isinstance(answer, TrialFailed):
            return TrialResult(step.trial, step.rounds, settings, failure=answer.reason)
        assert not isinstance(answer, int), "the trial has ended"
        merit, done = judge(answer.rounds, self._goal_of(settings), self.variants.config(settings).course)
        told, by = sorted({name for done in answer.rounds for name in done.metrics}), self.goal.by
        infinite = by.endswith(("loss", "perplexity", *metrics_for("numbers")))  # maybe: rounds report finite ones only
        unknown = bool(by) and by not in told and not infinite
        require(not unknown, f"--metric is {by!r}, which no round reports; choose one of {', '.join(told)}")
        failure = "" if merit is not None else f"{by or 'the metric'} was not a number after the last round"
        return TrialResult(step.trial, step.rounds, settings, merit, done.metrics, failure)

    def _take(self, finding: TrialResult) -> None:
        """Use a new or stored result of a trial, and print it."""
        bracket = next(bracket for bracket in self._brackets if finding.trial in bracket.trials)
        bracket.tell(finding.trial, finding.merit)
        self._found[finding.trial] = finding
        self._progress(finding.trial, finding.round)
        metrics = [f"{name} {value:.4f}" for name, value in self._shown(finding).items()]
        said = "  ".join([*metrics, *(f"{name}={value}" for name, value in finding.settings.items())])
        failed = f"  failed: {finding.failure}" if finding.failure else ""
        say = self.display.line if failed else self.display.progress
        say(f"trial {finding.trial:3d}  round {finding.round:4d}  {said}{failed}")
        self.display.row("trial", **asdict(finding))

    def _progress(self, trial: int, round: int) -> None:
        self._reached[trial] = round
        self.display.step(sum(self._reached.values()), f"{len(self._found)} of {len(self.plan.points)} trials")

    def _shown(self, finding: TrialResult) -> dict[str, float]:
        """The metrics to print: the one that trials are compared by, accuracy and loss."""
        by = self.goal.name_in(finding.metrics) or ""
        names = dict.fromkeys((*self.goal.names, *USUAL, on_test_rows(by, finding.metrics)))
        return {name: finding.metrics[name] for name in names if name in finding.metrics}

    def best(self) -> TrialResult:
        """Print the results, and write the course file of the best trial."""
        groups = [[finding] for finding in self._found.values()]
        if is_repeated := "seed" in self.variants.space:
            groups = repetitions(map(self._found.__getitem__, sorted(self._found)), lambda finding: finding.settings)
        means = {group[0].trial: _means(group) for group in groups}
        ranked = sorted(map(_averaged, groups), key=lambda finding: finding.rank)
        best, path = ranked[0], self.record.path / "best.toml"
        if best.merit is None:
            raise CourseError(f"every trial failed; the error of trial {best.trial}: {best.failure}")
        metrics = list(dict.fromkeys(name for finding in ranked for name in self._shown(finding)))
        settings = list(dict.fromkeys(name for finding in ranked for name in finding.settings))
        rows = [
            [str(finding.trial), str(finding.round)]
            + [str(means[finding.trial].get(name, "")) for name in metrics]
            + [str(finding.settings.get(name, "")) for name in settings]
            for finding in ranked[:_MAX_ROWS]
        ]
        title = "trials, best first" + ": mean ± sample deviation over seeds" * is_repeated
        self.display.table(table(title, ["trial", "round", *metrics, *settings], rows))
        if len(ranked) > _MAX_ROWS:
            self.display.line(f"and {len(ranked) - _MAX_ROWS} more, in {self.record.path / 'trials.jsonl'}")
        if note := _tie_note(ranked, self.goal):
            self.display.line(f"note: {note}")
        with writing("--runs", path):
            write_owned(path, course_text(self.variants.config(best.settings)).encode())
        spread = {"std": {name: mean.std for name, mean in means[best.trial].items()}} if is_repeated else {}
        self.display.row("best", **asdict(best), **spread, course=str(path))
        return best


def _means(runs: Sequence[TrialResult]) -> dict[str, SeedMean]:
    names = (name for name in runs[0].metrics if all(name in run.metrics for run in runs))
    return {name: SeedMean.of([run.metrics[name] for run in runs]) for name in names}


def _averaged(runs: Sequence[TrialResult]) -> TrialResult:
    """The repetitions of a trial as one, with the number of the first. It has failed if one of them has."""
    merits = [run.merit for run in runs if run.merit is not None]
    merit = SeedMean.of(merits).mean if len(merits) == len(runs) else None
    metrics = {name: each.mean for name, each in _means(runs).items()}
    failure = next((run.failure for run in runs if run.failure), "")
    return replace(runs[0], settings=without_seed(runs[0].settings), merit=merit, metrics=metrics, failure=failure)


def _tie_note(ranked: Sequence[TrialResult], goal: Goal) -> str:
    """A note if trials are compared by an accuracy that the best ones, or most of them, share; else empty."""
    best = ranked[0]
    by = goal.name_in(best.metrics) or ""
    if by not in ("accuracy", f"{CLIENT}accuracy"):
        return ""
    rivals = [each for each in ranked if each.round == best.round and each.merit is not None]
    counts = Counter(f"{each.metrics[by]:.4f}" for each in rivals if by in each.metrics)
    for place, (value, count) in enumerate(counts.items()):
        if count > 1 and (place == 0 or 2 * count > len(rivals)):
            auc, loss = (by.replace("accuracy", name) for name in ("auc", "loss"))
            measure = "" if auc in best.metrics else "--metrics.own auc "
            return (
                f"{count} trials tie at {by} {value}, as when a class is rare and no model predicts it; to rank by AUC "
                f"or by loss, search again with {measure}--metric {auc} or with --metric {loss} (on hosts, also with "
                "another --seed)"
            )
    return ""


@dataclass(frozen=True, slots=True)
class SearchPlan:
    """The trials of a search. `points` has the settings of each trial, starting with trial 1."""

    points: Sequence[Point]
    ladders: Sequence[Sequence[Rung]]
    guide: Guide | None = None  # proposes other settings than these after some trials

    @property
    def pauses(self) -> bool:
        """Whether trials are compared before their end."""
        return any(len(rungs) > 1 for rungs in self.ladders)

    @property
    def rounds(self) -> int:
        """The number of rounds of all trials together, if none fails."""
        first = sum(rungs[0].trials * rungs[0].rounds for rungs in self.ladders)
        later = (up.trials * (up.rounds - low.rounds) for rungs in self.ladders for low, up in pairwise(rungs))
        return first + sum(later)

    def lines(self) -> Iterator[str]:
        """The text that describes the plan."""
        for rungs in self.ladders:
            yield "trials: " + ", ".join(f"{rung.trials} to round {rung.rounds}" for rung in rungs)
