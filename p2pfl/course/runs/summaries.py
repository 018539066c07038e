"""Reads the results of runs from their folders, and summarises them for a comparison. Needs no torch."""

import math
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

from p2pfl.course.runs.fetched_scripts import FetchedScript, fetched_script
from p2pfl.course.runs.job_facts import job_lines
from p2pfl.course.runs.job_labels import job_labels
from p2pfl.course.runs.over_seeds import SeedMean, kept_by, on_test_rows, repetitions, without_seed
from p2pfl.course.runs.verdict_lines import HELD_OUT, OWN_MODELS_NOTE, training_rows_note, verdict_lines
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, require
from p2pfl.journal.json_lines import object_of, rows_of
from p2pfl.learn.evaluation.fairness import spread_names, spreads
from p2pfl.learn.specs import CLIENT
from p2pfl.rounds.stopping import USUAL, Goal
from p2pfl.text import plain, shell_word

if TYPE_CHECKING:
    from p2pfl.course.runs.rehearsals import Rehearsal
    from p2pfl.host.monitoring.status import NodeStatus, PooledLoop

__all__ = [
    "Result", "Summary", "check_metric", "common_metric", "goal_for", "labelled", "published_metric", "read_all",
    "run_names", "seed_means", "summarise", "unranked_note",
]  # fmt: skip

_SITES = "round.average"  # the curve that every script has: the number of sites in each mean
_OF_TRAINING = re.compile(r"loss$|train", re.IGNORECASE)  # a trainer's callback calls the training loss `loss`
_OF_VALIDATION = re.compile(r"(?<![a-z])(val|valid|validation|eval|dev|test)(?![a-z])", re.IGNORECASE)
_LIGHTNING_SUFFIX = re.compile(r"(_epoch)?(/dataloader_idx_\d+)?$")


@dataclass(frozen=True, slots=True)
class Result:
    """The results of one run.

    Each row is a round with `round`, `participants` and `metrics`, in a simulation also `virtual_seconds` and `bytes`.
    """

    path: Path
    name: str
    course: str
    rows: Sequence[Mapping[str, Any]]
    report: Mapping[str, Any]  # from report.json; empty if the run has not ended
    run: str = ""  # the run's name, equal on all hosts; empty for a simulation
    torn: int = 0  # lines of metrics.jsonl that cannot be read
    config: Mapping[str, Any] = field(default_factory=dict)  # from course.json
    group: NodeStatus | None = None  # only for a run of a group
    rehearsal: Rehearsal | None = None  # only for the group of a simulated script
    measured_on: str = ""  # for a simulated script and its baselines: a sentence on the rows behind the numbers
    is_baseline: bool = False
    pooled: frozenset[str] = frozenset()  # for the course of a script: the metrics that the script has named
    of_own_models: frozenset[str] = frozenset()  # those that it has pooled within rounds of gossip; see OWN_MODELS
    loops: list[PooledLoop] = field(default_factory=list)  # for the course of a script: see `NodeStatus.pooled`
    job: FetchedScript | None = None  # only for the run of a script that its submitter has fetched
    folder: str = ""  # the name of its folder, if `name` is a label in place of it
    is_seed: bool = False  # whether it was named by the folder of its sweep
    seeds: Sequence[Result] = ()  # only for a method, whose rows have their means, and their ranges as `bands`

    @classmethod
    def read(cls, path: Path, name: str = "", *, may_be_empty: bool = False) -> Result:
        """Read a run folder. `name`: by default that of the folder.

        Raises ConfigError if this is no run folder, or if the run has no round yet and may not be empty.
        """
        lines = path / "metrics.jsonl"
        try:
            content = lines.read_bytes()
        except OSError as error:
            raise ConfigError(f"{path} is no run folder: {_why(path, error)}") from error
        rows = [row for row in rows_of(content) if _is_whole(row)]
        report = object_of(path / "report.json")
        job = fetched_script(path)  # one without a round still tells why it has ended
        if not rows and not may_be_empty and job is None and "result_hash" not in report:
            if report:
                raise ConfigError(f"{path} has ended without recording a round, as sites do; use the server's folder")
            raise ConfigError(f"{path} has no round yet; wait until its first round has ended")
        config = object_of(path / "course.json")
        kind = CourseShape(config).algorithm
        run = str(object_of(path / "run.json").get("run", ""))
        torn = sum(bool(line.strip()) for line in content.splitlines()) - len(rows)
        result = cls(path, name or path.name, kind, rows, report, run, torn, config)
        if job is None:
            return result
        names = frozenset(name for row in rows for name in row["metrics"])
        return replace(result, course=f"{job.script} {job.arguments}".rstrip(), pooled=names, job=job)

    @property
    def unfinished(self) -> str:
        """The reason why a fetched job or a simulation has failed or has not come to its end, or else empty."""
        if self.rehearsal is not None and not self.rehearsal.has_ended:
            return plain(self.rehearsal.failure) or "it was interrupted"
        if failure := self.report.get("divergence") or self.report.get("failure"):
            return plain(str(failure))
        if not self.report and (self.is_seed or any("virtual_seconds" in row for row in self.rows[:1])):
            return "it still runs, was interrupted or has failed"
        return self.job.origin.unfinished if self.job and self.job.origin else ""

    @property
    def submitted(self) -> float:
        """The time at which a fetched job was submitted; 0 if it is not known."""
        return self.job.origin.submitted if self.job and self.job.origin else 0.0

    @property
    def has_ended(self) -> bool:
        """Whether the run has reached its end."""
        return bool(self.report) and not self.unfinished

    @property
    def job_lines(self) -> list[str]:
        """The lines on what has made a fetched run. Other runs have none."""
        return [] if self.job is None else job_lines(self.job, self.rows)

    @property
    def metrics(self) -> list[str]:
        """The names of all metrics in any round, without their spread over clients."""
        names = dict.fromkeys(name for row in self.rows for name in row["metrics"])
        spread = {} if self.group or self.job else spread_names(names)  # a script may name its own recall@10
        return [name for name in names if name not in spread]

    @property
    def verdict(self) -> list[str]:
        """The sentences of the verdict. A run without one has at most a note on the rows that it was measured on."""
        note = self.rows_note(self.metrics)
        lines = verdict_lines(self.report) or [f"note: {note}"] * bool(note)
        if self.of_own_models and self.rehearsal is None:  # a simulation says so in its summary
            return [*lines, f"note: {OWN_MODELS_NOTE}"]
        return lines

    def rows_note(self, metrics: Iterable[str]) -> str:
        """A sentence if one of these metrics may have been measured on training rows, or else empty."""
        if not self.report or self.report.get(HELD_OUT):
            return ""
        return training_rows_note(self.config, metrics)

    @property
    def simulation_summary(self) -> list[str]:
        """The lines on the time, the sites and the baselines of a simulated script. Other runs have none."""
        return self.group.verdict if self.group and self.rehearsal else []

    @property
    def sent_bytes(self) -> int | None:
        """The bytes that all nodes of a simulation sent, or this one on its host."""
        so_far = self.rows[-1].get("bytes") if self.rows else None
        sent: int | None = self.report.get("bytes", self.report.get("bytes_sent", so_far))
        return sent

    @property
    def was_restarted(self) -> bool:
        """Whether the traffic in the rows, which count over all starts of a host, exceeds that of its last start."""
        if "bytes_received" not in self.report or not self.rows:
            return False
        last_start: int = self.report.get("bytes_sent", 0) + self.report["bytes_received"]
        return any(row.get("bytes", 0) > last_start for row in self.rows)

    def kept(self, metric: str) -> float:
        """A metric of the final model, by `course.keep`. Not a number if it is missing, or if training has diverged."""
        rows = [row["metrics"] for row in self.rows if row["round"] == self.report.get("kept_round", row["round"])]
        if goal := kept_by(CourseShape(self.config)):
            rows = sorted(filter(goal.name_in, reversed(rows)), key=lambda metrics: goal.merit(metrics) or 0.0)
        elif metric in self.report.get("metrics", ()):  # peers measure their final models after the last round
            rows = [self.report["metrics"]]
        return float(rows[-1].get(metric, math.nan)) if rows and "divergence" not in self.report else math.nan

    def client_scores(self, metric: str) -> dict[int, float]:
        """The last value of a metric at each client, by seat. Empty unless `metrics.clients` has `each`."""
        try:
            rows = rows_of((self.path / "clients.jsonl").read_bytes())
        except OSError:
            return {}
        return {row["seat"]: row[metric] for row in rows if "seat" in row and isinstance(row.get(metric), int | float)}

    def points(self, y: str, x: Callable[[Mapping[str, Any]], float | None]) -> list[tuple[float, float]]:
        """The points of a chart: the metric `y` against `x`, for the rounds that have both."""
        pairs = [(x(row), row["metrics"][y]) for row in self.rows if y in row["metrics"]]
        return [(at, float(value)) for at, value in pairs if at is not None]


@dataclass(frozen=True, slots=True)
class Summary:
    """The summary of one run. Unknown values are None."""

    run: str
    course: str
    metric: str
    best: float | None
    best_round: int | None
    last: float | None
    reached_round: int | None  # the first round that reached the target
    reached_bytes: int | None  # bytes sent up to that round
    reached_virtual_seconds: float | None
    rounds: int
    updates: int
    bytes: int | None  # sent by all nodes of a simulation, or by this one on its host
    virtual_seconds: float | None
    seconds: float | None
    train_flops: float | None
    ended: bool
    spread: Mapping[str, float]  # of the metric over nodes or clients, in the last round that has it


def read_all(paths: Sequence[Path], read: Callable[[Path, str], Result] = Result.read) -> list[Result]:
    """Read several runs. Raises ConfigError."""
    return [read(path, name) for path, name in zip(paths, run_names(paths), strict=True)]


def labelled(results: Sequence[Result]) -> list[Result]:
    """The same results. If several are fetched jobs, these are named by what differs between them."""
    labels = job_labels({result.path.resolve(): result.job for result in results if result.job is not None})
    return [
        replace(result, name=label, folder=result.name) if (label := labels.get(result.path.resolve())) else result
        for result in results
    ]


def run_names(paths: Sequence[Path]) -> list[str]:
    """Name each run by its path without the part that all share."""
    whole = [path.resolve() for path in paths]
    shared = os.path.commonpath([path.parent for path in whole])
    return [str(path.relative_to(shared)) for path in whole]


def check_metric(name: str, results: Iterable[Result]) -> None:
    """Raise ConfigError unless one of the runs has this metric."""
    known = sorted({name for result in results for row in result.rows for name in row["metrics"]})
    require(bool(known), "no round of these runs has a metric; the log.txt of each says how far it got")
    require(name in known, f"--metric is {name!r}, which these runs do not have; choose one of {known}")


def common_metric(results: Iterable[Result]) -> str:
    """The default metric for a comparison: accuracy or loss, whichever more runs have.

    Those of clients come first if a run is judged by them. Fetched jobs are compared by a validation metric in place of
    a training metric, which would reward overfitting.
    """
    runs = list(results)
    of_clients = any(CourseShape(run.config).is_judged_by_clients for run in runs)
    names = (*Goal(of_clients=of_clients).names, *USUAL)
    metrics = [set(run.metrics) for run in runs]
    pooled = {name for run in runs for name in (run.metrics if run.group else run.pooled)}
    own = sorted(pooled - {_SITES} or pooled, key=lambda name: (not _pooled_direction(name), name))
    counts = {name: sum(name in each for each in metrics) for name in (*names, *own)}
    commonest = max(counts, key=counts.__getitem__)
    if all(run.job for run in runs) and _OF_TRAINING.match(commonest):
        enough = min(2, counts[commonest])  # a metric of one job compares nothing
        validated = (name for name in own if _OF_VALIDATION.search(name) and counts[name] >= enough)
        return max(validated, key=counts.__getitem__, default=commonest)
    return commonest


def published_metric(results: Sequence[Result]) -> str:
    """The default metric for means over seeds. Runs that have diverged may lack it."""
    ended = [result for result in results if result.has_ended] or results
    return on_test_rows(common_metric(ended), set.intersection(*({*result.metrics} for result in ended)))


def goal_for(results: Sequence[Result], goal: Goal, usual: Callable[[Sequence[Result]], str] = common_metric) -> Goal:
    """The goal with its metric. For a number that a script has named, also with the direction that its name shows."""
    by = goal.by or usual(results)
    if goal.better == "auto" and any(result.group or by in result.pooled for result in results):
        return replace(goal, by=by, better=_pooled_direction(by) or "auto")
    return replace(goal, by=by)


def unranked_note(results: Sequence[Result], goal: Goal) -> str:
    """A sentence if nobody knows which value is best, or else empty. `goal`: from `goal_for`."""
    if goal.by == _SITES:
        return (
            f"{_SITES} only counts the sites, so no value is best; for a score, pool one in the script with "
            "group.average, or name it in metrics= of FederatedCallback"
        )
    if goal.better != "auto" or not any(result.group or result.job for result in results):
        return ""
    return f"The name {goal.by!r} does not show which value is best; pass --best lowest or --best highest"


def _pooled_direction(name: str) -> str:
    from p2pfl.learn.metrics.definitions import direction_of  # noqa: PLC0415 - commands start without numpy

    return direction_of(re.sub(r"\W+", "_", _LIGHTNING_SUFFIX.sub("", name)))


def summarise(result: Result, goal: Goal, tolerance: float) -> Summary:
    """Summarise a run by the metric of `goal`.

    The run has reached its target when the metric reaches `goal.target` or, without one, when it is at most `tolerance`
    worse than the run's best value.
    """
    name = goal.by
    measured = [row for row in result.rows if name in row["metrics"]]
    sign = -1.0 if goal.falls(name) else 1.0
    merits = [sign * row["metrics"][name] for row in measured]
    if unranked_note([result], goal):
        merits = []
    best = max(range(len(merits)), key=merits.__getitem__, default=None)
    enough = sign * goal.target if goal.target else max(merits, default=math.inf) - tolerance
    reached = next((row for row, merit in zip(measured, merits, strict=False) if merit >= enough), {})
    report, last = result.report, result.rows[-1] if result.rows else {"round": 0}
    found = (spreads(row["metrics"]) for row in result.rows)
    spread = [each for one in found if (each := one.get(name) or one.get(f"{CLIENT}{name}"))]
    return Summary(
        run=result.name,
        course=result.course,
        metric=name,
        best=None if best is None else measured[best]["metrics"][name],
        best_round=None if best is None else measured[best]["round"],
        last=measured[-1]["metrics"][name] if measured else None,
        reached_round=reached.get("round"),
        reached_bytes=reached.get("bytes"),
        reached_virtual_seconds=reached.get("virtual_seconds"),
        rounds=last["round"],
        updates=sum(row["participants"] for row in result.rows),
        bytes=result.sent_bytes,
        virtual_seconds=report.get("virtual_seconds", last.get("virtual_seconds")),
        seconds=report.get("seconds"),
        train_flops=report.get("train_flops"),
        ended=result.has_ended,
        spread=spread[-1] if spread else {},
    )


def seed_means(results: Sequence[Result], metric: str) -> dict[tuple[str, ...], SeedMean]:
    """The means of finished runs that differ only in their seed, by their names. Runs with one seed count as one."""
    found = {}
    finished = (each for each in results if each.report and "seed" in each.config)
    for runs in repetitions(finished, _repeated_settings):
        seeds = {CourseShape(run.config).seed for run in runs}
        if len(seeds) > 1:
            values = [fmean(run.kept(metric) for run in runs if CourseShape(run.config).seed == seed) for seed in seeds]
            found[tuple(run.name for run in runs)] = SeedMean.of(values)
    return found


def _repeated_settings(run: Result) -> dict[str, Any]:
    """The label in a sweep, or else the course. `--seed` sets the seed of a random graph too, so that is left out."""
    from p2pfl.course.config import with_settings  # noqa: PLC0415 - it loads numpy, which `report` spares

    if run.is_seed:
        return {"label": str(run.path.parent)}
    return with_settings(run.config, {"topology.parameters": without_seed(CourseShape(run.config).topology_parameters)})


def _is_whole(row: Mapping[str, Any]) -> bool:
    metrics = row.get("metrics")
    numbers = isinstance(metrics, dict) and all(isinstance(value, int | float) for value in metrics.values())
    return numbers and isinstance(row.get("participants"), int)


def _why(path: Path, error: OSError) -> str:
    if not path.exists():
        return "it does not exist; give a folder made by p2pfl simulate or a node, such as runs/NAME"
    if any(path.glob("*/metrics.jsonl")) or any(path.glob("*/site-0")):
        return f"it contains run folders; name these, as in p2pfl report {shell_word(path)}/*"
    return f"metrics.jsonl cannot be read ({error.strerror}); give a folder made by p2pfl simulate or a node"
