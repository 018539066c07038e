"""Answers /live/runs: the list of stored runs, the status of one, or the comparison of several."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from msgspec import Struct

from p2pfl.course.runs.fetched_scripts import fetched_runs
from p2pfl.course.runs.group_runs import group_runs
from p2pfl.course.runs.script_folders import is_course_run, scripts_in, several_courses
from p2pfl.course.runs.summaries import Result, common_metric, labelled
from p2pfl.course.runs.sweep_methods import seeds_in
from p2pfl.course.status.comparison import RunComparison, comparison_of, in_colours_of
from p2pfl.course.status.stored import current_status, read_result, status_of, to_compare
from p2pfl.course.status.svg_charts import thinned
from p2pfl.errors import ConfigError
from p2pfl.host.monitoring.status import NodeStatus, PooledCurve, PooledPoint
from p2pfl.host.monitoring.words import clock, number, short
from p2pfl.rounds.stopping import Goal

__all__ = ["RunsAnswer", "answer_about", "folder_named", "runs_answer", "runs_in"]

_MAX_OTHERS = 32  # each reads all rounds again; --metric reaches the rest


class ListedRun(Struct, frozen=True):
    """A row in the list of runs."""

    name: str
    algorithm: str
    state: str
    when: str
    rounds: int
    result: str
    label: str = ""
    """For a fetched job among others: what differs between them."""


class RunsAnswer(Struct, frozen=True):
    """The answer has one of these fields, for no, one or several chosen runs."""

    runs: list[ListedRun] = []
    status: NodeStatus | None = None
    comparison: RunComparison | None = None
    others: list[RunComparison] = []
    """Beside the comparison: those by the other metrics of its runs."""
    curves: list[PooledCurve] = []
    """Beside the status of a course: its metrics, of which the first is shown first. A script's are in its status."""


def runs_in(root: Path) -> dict[str, Path]:
    """The run folders in a folder, by name."""
    courses = {path.parent.name: path.parent for path in sorted(root.glob("*/metrics.jsonl"))}
    courses = {name: path for name, path in courses.items() if not is_course_run(path)}  # it goes by its run's name
    for job in sorted({path.parent.parent for path in root.glob("*/*/metrics.jsonl")}):  # a script with several runs
        courses |= {f"{job.name}/{run.name}": run for run in fetched_runs(job) if run != job}
    sweeps = sorted({path.parents[2] for path in root.glob("*/*/seed-*/metrics.jsonl")})
    found = (*group_runs(root), *scripts_in(root), *several_courses(root), *sweeps)
    return {"." if path == root else path.name: path for path in found} | courses


def folder_named(folders: Mapping[str, Path], name: str) -> Path:
    """Look up a name from a URL, which is never used as a path. Raises LookupError."""
    if name not in folders:
        raise LookupError(f"There is no run {name!r} here; choose one under Runs.")
    return folders[name]


def runs_answer(root: Path, names: Sequence[str]) -> RunsAnswer:
    """The answer about the runs in the folder `root`. Raises LookupError or ConfigError."""
    return answer_about(runs_in(root), names)


def answer_about(folders: Mapping[str, Path], names: Sequence[str], goal: Goal | None = None) -> RunsAnswer:
    """The answer about these runs. `goal`: how to compare them. Raises LookupError or ConfigError."""
    chosen = {name: folder_named(folders, name) for name in names}
    results: list[Result] = []
    for name, path in chosen.items():
        results += _read_seeds(path) or [read_result(path, name, may_be_empty=len(chosen) == 1)]
    results = to_compare(results)
    if len(results) > 1:
        comparison = comparison_of(results, goal or Goal())
        metrics = {name for result in results for name in result.metrics} - {comparison.metric}
        others = (comparison_of(results, Goal(name)) for name in sorted(metrics)[:_MAX_OTHERS])
        return RunsAnswer(comparison=comparison, others=[in_colours_of(each, comparison) for each in others])
    if not results:
        return RunsAnswer(_listing(folders))
    status = current_status(results[0])
    return RunsAnswer(status=status, curves=[] if status.pooled else _curves(results[0], status, goal or Goal()))


def _curves(result: Result, status: NodeStatus, goal: Goal) -> list[PooledCurve]:
    curves = []
    for name in dict.fromkeys([goal.by, status.metric, *sorted(result.metrics)[:_MAX_OTHERS]]):
        points = [PooledPoint(int(round), value) for round, value in result.points(name, lambda row: row["round"])]
        if points or (name == status.metric and status.curve):  # a peer's own measurements are only in its status
            curves.append(PooledCurve(name, thinned(points, lambda point: point.value)))
    return curves


def _read_seeds(sweep: Path) -> list[Result]:
    runs = (Result.read(run, str(run.relative_to(sweep)), may_be_empty=True) for run in seeds_in(sweep))
    return [replace(run, is_seed=True) for run in runs]


def _last_value(result: Result, status: NodeStatus) -> str:
    if result.group is None and result.job is None:
        return f"{status.metric} {number(status.curve[-1].value, 3)}" if status.curve else "not known"
    metric = common_metric([result])
    points = result.points(metric, lambda row: row["round"])
    return f"{short(metric)} {number(points[-1][1], 3)}" if points else "not known"


def _listing(folders: Mapping[str, Path]) -> list[ListedRun]:
    read = []
    for name, path in folders.items():
        with suppress(ConfigError, FileNotFoundError):  # it was just removed, or belongs to another user
            result = read_result(path, name, may_be_empty=True)
            read.append((result, status_of(result)))
    rows = []
    for (result, status), named in zip(read, labelled([result for result, _ in read]), strict=True):
        last = status.last_round_ended or status.ends or 0.0
        state = "finished" if result.has_ended else "not finished"
        value = _last_value(result, status)
        when = clock(last) if last else "not known"
        label = named.name if named.folder else ""
        rows.append((last, ListedRun(result.name, result.course, state, when, status.round, value, label)))
    sweeps = [ListedRun(name, "sweep", "", "", 0, "") for name, path in folders.items() if seeds_in(path)]
    return sweeps + [row for _, row in sorted(rows, key=lambda pair: -pair[0])]
