"""Compares runs for a page: one sentence, curves, the result of each client, and a table. Needs no torch."""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from p2pfl.course.catalogue import entry_of
from p2pfl.course.runs.job_facts import code_warnings
from p2pfl.course.runs.summaries import Result, check_metric, common_metric, goal_for, published_metric, unranked_note
from p2pfl.course.runs.sweep_methods import by_method, is_sweep, lead_sentence, mean_of
from p2pfl.course.runs.verdict_lines import OWN_MODELS, verdict_value
from p2pfl.course.shape import OWN_MODEL, CourseShape
from p2pfl.course.status.svg_charts import COLOURS, dash_pattern, thinned
from p2pfl.errors import require
from p2pfl.host.monitoring.words import as_sentence, counted, listed, number, short, short_but_distinct
from p2pfl.learn.specs import CLIENT
from p2pfl.rounds.stopping import Goal

__all__ = ["BANDS", "RunComparison", "comparison_of", "in_colours_of", "job_warnings"]

BANDS = " Bands span the lowest to the highest seed."
_MOST_COLUMNS = 8  # of the table with baselines; each number still has its chart
_SLACK = 0.1  # a run may end this share short of a target that it has reached; less is the noise of its curve
_OWN_DATA = "the sites' own data"
_DEFAULT_NAME = re.compile(r"-(?P<hash>[0-9a-f]{6})-\d{8}-(?P<time>\d{6}(-\d+)?)$")


class ComparedPoint(Struct, frozen=True):
    """The metric after a round, with the time and the traffic up to then if they are known."""

    round: int
    value: float
    seconds: float | None
    megabytes: float | None
    band: tuple[float, float] | None = None  # of a method: its lowest and its highest seed


class ComparedRun(Struct, frozen=True, kw_only=True):
    """The curve of one run, or the mean curve of a method."""

    name: str
    label: str = ""  # short, and yet unlike that of any other run
    folder: str  # its name in the list of runs; empty beside baselines, and for a method
    points: list[ComparedPoint]
    reached: ComparedPoint | None  # the first point at the target, unless it has fallen back
    has_fallen_back: bool = False  # it has reached the target, but then diverged or ended far from it
    best: float | None
    colour: int = 0
    dashes: str = ""


class ComparedClient(Struct, frozen=True):
    """The last value of one client in each run."""

    name: str
    values: list[float]
    gains: bool  # the first run serves it better than all others


class ComparedColumn(Struct, frozen=True):
    """A column of the table, with a cell for each run."""

    title: str
    cells: list[str]
    best: list[int]  # the rows with the best value; none if all are equal


class ComparedNote(Struct, frozen=True):
    """Lines of text below the table."""

    title: str
    lines: list[str]


class RunComparison(Struct, frozen=True, kw_only=True):
    """All that a page shows about several runs. The leading run is first, and so is the worst served client."""

    title: str
    about: str
    sentence: str
    detail: str
    metric: str
    time_unit: str = "simulated seconds"
    runs: list[ComparedRun]
    clients: list[ComparedClient] = []
    columns: list[ComparedColumn]
    notes: list[ComparedNote] = []
    warnings: list[str] = []
    """The reasons why the runs may not be comparable."""
    jobs: list[ComparedNote] = []
    """The origin of each fetched job."""
    row_title: str = "run"


def comparison_of(results: Sequence[Result], goal: Goal) -> RunComparison:
    """Compare two or more runs. Without a target, it takes a round value that all reach. Raises ConfigError."""
    are_empty_jobs = all(result.job and not result.rows for result in results)
    require(not are_empty_jobs, "no round of these jobs has ended, so there is nothing to compare; open each alone")
    goal = goal_for(results, goal, published_metric if is_sweep(results) else common_metric)
    check_metric(goal.by, results)
    if is_sweep(results):
        return _of_methods(results, goal)
    if any(result.is_baseline for result in results):
        return _with_baselines(results, goal)
    sign = -1 if goal.falls(goal.by) else 1
    virtual = {"virtual_seconds" in result.rows[0] or result.rehearsal is not None for result in results if result.rows}
    alike = len(virtual) == 1  # a simulation counts virtual time and the bytes of all nodes, a host its own
    curves = [_points(result, goal.by, costs=alike) for result in results]
    target = goal.target or _common_target(curves, sign)
    names = _short_names([result.name for result in results])
    unranked = [
        replace(_run(each, points, target, sign), name=names[each.name], folder=each.folder or each.name)
        for each, points in zip(results, curves, strict=True)
    ]
    ranked = sorted(zip(results, unranked, strict=True), key=lambda pair: _rank(pair[0], pair[1], sign))
    runs = _told_apart([run for _, run in ranked])
    results = [result for result, _ in ranked]
    scores = [result.client_scores(goal.by.removeprefix(CLIENT)) for result in results]
    clients = _clients(scores, sign) if _agree(results, "data", "partition", "seed") else []
    worst = [sign * min(sign * value for value in each.values()) if each else None for each in scores]
    columns = [
        *_columns_to_target(runs, target),
        _column(f"best {goal.by}", [run.best for run in runs], ".3f", sign),
        _held_out_column(results),
        _column("worst client", worst, ".3f", sign),
        _column("MB in all", [_megabytes(result.sent_bytes) if alike else None for result in results], ",.2f", -1),
    ]
    sentence, detail = _sentence(runs, target, goal.by), _detail(runs, clients, goal.by, sign)
    if all(result.job for result in results):
        unfinished = {result.folder or result.name for result in results if result.unfinished}
        sentence, detail = _of_jobs(runs, goal.by, sign, unfinished)
    sentence, detail = _with_caveats(sentence, detail, results, goal.by)
    if note := unranked_note(results, goal):
        sentence, detail = f"{short(goal.by)} in {len(runs)} runs", f"{detail} {note}."
        runs = [replace(run, reached=None, best=None) for run in runs]
        columns = [_column(f"last {goal.by}", [run.points[-1].value if run.points else None for run in runs], ".3f", 0)]
    return RunComparison(
        title=f"{len(runs)} {'finished ' * all(result.has_ended for result in results)}runs",
        about=_about(results),
        sentence=sentence,
        detail=detail,
        metric=goal.by,
        time_unit="simulated seconds" if True in virtual else "seconds since round 1",
        runs=runs,
        clients=clients,
        columns=[column for column in columns if column is not None],
        notes=[ComparedNote(each.name, each.simulation_summary) for each in results if each.simulation_summary],
        warnings=job_warnings(results),
        jobs=[ComparedNote(each.name, each.job_lines) for each in results if each.job],
    )


def in_colours_of(comparison: RunComparison, first: RunComparison) -> RunComparison:
    """A comparison of the same runs by another metric, in which each keeps its line, whatever its rank."""
    lines = {run.name: run for run in first.runs}
    runs = [replace(run, colour=lines[run.name].colour, dashes=lines[run.name].dashes) for run in comparison.runs]
    return replace(comparison, runs=runs)


def _with_caveats(sentence: str, detail: str, results: Sequence[Result], metric: str) -> tuple[str, str]:
    """The sentence and its detail, with what the rows and the models behind the metric allow."""
    if note := next(filter(None, (result.rows_note([metric]) for result in results)), ""):
        if any(entry_of(result.course).kind == "personal" for result in results):  # such a model can memorise them
            sentence, detail = "Training rows cannot tell which run is better", ""
        detail = f"{detail} Note: {note}.".lstrip()
    names = _short_names([result.name for result in results])
    if in_gossip := [names[result.name] for result in results if metric in result.of_own_models]:
        detail = f"{detail} In {', '.join(in_gossip)}, {short(metric)} describes {OWN_MODELS}.".lstrip()
    return sentence, detail


def _of_methods(results: Sequence[Result], goal: Goal) -> RunComparison:
    """Compares the labels of a sweep by their means. Only a target that the user gives is looked for."""
    methods, sign = by_method(results, goal), -1 if goal.falls(goal.by) else 1
    target = goal.target or sign * math.inf
    runs = _told_apart([_run(each, _points(each, goal.by, costs=True), target, sign) for each in methods])
    means = [mean_of(method, goal.by) for method in methods]
    columns = [
        ComparedColumn(goal.by, [str(each) if math.isfinite(each.mean) else "no mean" for each in means], []),
        ComparedColumn("seeds", [_seeds_cell(method.seeds) for method in methods], []),
        ComparedColumn("rounds", [_rounds_cell(method.seeds) for method in methods], []),
        *(_columns_to_target(runs, target) if goal.target else ()),
    ]
    sentence = unranked_note(results, goal) or lead_sentence(methods, goal)
    sentence, detail = _with_caveats(sentence, f"Mean ± sample deviation over the seeds.{BANDS}", results, goal.by)
    unfinished = ([seed for seed in method.seeds if seed.unfinished] for method in methods)
    return RunComparison(
        title=f"{counted(len(methods), 'method')}, {len(results)} runs",
        about=_about(results).removesuffix(", different seeds"),  # that would read as if the methods had different ones
        sentence=sentence,
        detail=detail,
        metric=goal.by,
        runs=runs,
        columns=[column for column in columns if column is not None],
        warnings=job_warnings([seeds[0] for seeds in unfinished if seeds]),  # the seeds of a method often fail alike
        row_title="method",
    )


def _seeds_cell(seeds: Sequence[Result]) -> str:
    finished = sum(seed.has_ended for seed in seeds)
    return str(finished) if finished == len(seeds) else f"{finished} of {len(seeds)}"


def _rounds_cell(seeds: Sequence[Result]) -> str:
    ends = [seed.rows[-1]["round"] if seed.rows else 0 for seed in seeds]
    return " to ".join(f"{end:,}" for end in sorted({min(ends), max(ends)}))


def job_warnings(results: Sequence[Result]) -> list[str]:
    """The sentences that a reader needs before comparing the numbers of fetched jobs or unfinished runs."""
    jobs = {result.name: result.job for result in results if result.job is not None}
    reasons = {result.name: result.unfinished.rstrip(".") for result in results}
    unfinished = [f'"{name}" is unfinished: {reason}.' for name, reason in reasons.items() if reason]
    warned = [f'"{label}" has warnings, which are listed below.' for label, job in jobs.items() if job.warnings]
    return [*code_warnings(jobs), *unfinished, *warned]


def _with_baselines(results: Sequence[Result], goal: Goal) -> RunComparison:
    """Names no winner, since the numbers may be of different rows. The group comes first."""
    together, metric = results[0], goal.by
    assert together.group is not None, "it is a simulated script"
    runs = _told_apart([_run(result, _points(result, metric, costs=False), math.inf, 1) for result in results])
    runs = [replace(run, best=None) for run in runs]
    ends = [f"{number(run.points[-1].value, 3)} {run.name}" for run in runs if run.points]
    columns = []
    pooled = (name for result in results for name in result.metrics if name != "round.average")
    for name in [*dict.fromkeys([metric, *pooled])][:_MOST_COLUMNS]:
        curves = [_points(result, name, costs=False) for result in results]
        columns.append(_column(f"last {short(name)}", [each[-1].value if each else None for each in curves], ".3f", 0))
    return RunComparison(
        title=together.group.run,
        about=together.group.about,
        sentence=f"The last {short(metric)} is {', '.join(ends)}",
        detail=" ".join(as_sentence(f"{result.name}: {result.measured_on}") for result in results),
        metric=metric,
        runs=runs,
        columns=[column for column in columns if column is not None],
        notes=[ComparedNote("Summary", together.simulation_summary)],
    )


def _short_names(folders: Sequence[str]) -> dict[str, str]:
    """Leave hash, date and time out of the default names of runs, as far as they still differ."""
    for kept in ("", r"-\g<hash>", r"-\g<time>"):
        names = {folder: _DEFAULT_NAME.sub(kept, folder) for folder in folders}
        if len(set(names.values())) == len(names):
            return names
    return {folder: folder for folder in folders}


def _megabytes(count: float | None) -> float | None:
    return None if count is None else count / 1e6


def _points(result: Result, metric: str, *, costs: bool) -> list[ComparedPoint]:
    began = result.rows[0].get("time") if result.rows else None

    def cost(row: Mapping[str, Any]) -> tuple[float | None, float | None]:
        real = row["time"] - began if began and "time" in row else None
        return (row.get("virtual_seconds", real), _megabytes(row.get("bytes"))) if costs else (None, None)

    rows = (row for row in result.rows if metric in row["metrics"])
    return [
        ComparedPoint(row["round"], row["metrics"][metric], *cost(row), row.get("bands", {}).get(metric))
        for row in rows
    ]


def _common_target(curves: Sequence[Sequence[ComparedPoint]], sign: int) -> float:
    """The best value that every run reaches, made round: 0.9 for 0.93, and 0.15 for a loss of 0.128."""
    merit = min(max(sign * point.value for point in points) for points in curves if points)
    if not merit:
        return 0.0
    step = 10.0 ** math.floor(math.log10(abs(merit))) / 2
    rounded = float(f"{math.floor(merit / step + 1e-9) * step:.3g}")
    return sign * min(merit, rounded)


def _rank(result: Result, run: ComparedRun, sign: int) -> tuple[int, float, float]:
    """Runs that have kept the target lead, by their rounds to it. The others follow by their last value."""
    if run.best is None:
        return 2, 0, 0
    if run.reached is None:
        return 1, "divergence" in result.report, -sign * run.points[-1].value
    return 0, run.reached.round, -sign * run.best


def _run(result: Result, points: list[ComparedPoint], target: float, sign: int) -> ComparedRun:
    reached = next((point for point in points if sign * point.value >= sign * target), None)
    shortfall = sign * (target - points[-1].value) if points else 0.0
    has_fallen_back = reached is not None and (shortfall > _SLACK * abs(target) or "divergence" in result.report)
    return ComparedRun(
        name=result.name,
        folder="",
        points=thinned(points, lambda point: point.value),
        reached=None if has_fallen_back else reached,
        has_fallen_back=has_fallen_back,
        best=sign * max(sign * point.value for point in points) if points else None,
    )


def _told_apart(runs: Sequence[ComparedRun]) -> list[ComparedRun]:
    """Give each run its label and its line."""
    labels = short_but_distinct([run.name for run in runs])
    return [
        replace(run, label=labels[run.name], colour=place % COLOURS, dashes=dash_pattern(place))
        for place, run in enumerate(runs)
    ]


def _agree(results: Sequence[Result], *keys: str) -> bool:
    """Whether the courses have the same settings under these keys. A release may have added some."""

    def same(one: object, other: object) -> bool:
        if isinstance(one, dict) and isinstance(other, dict):
            return all(one[name] == other[name] for name in one.keys() & other.keys())
        return one is not None and one == other

    return all(same(results[0].config.get(key), result.config.get(key)) for result in results for key in keys)


def _about(results: Sequence[Result]) -> str:
    if all(result.job for result in results):
        return " and ".join(dict.fromkeys(result.job.script for result in results if result.job))
    if not all(result.config for result in results):
        return ""
    shapes = [CourseShape(result.config) for result in results]
    sources = dict.fromkeys(
        _OWN_DATA if shape.model_name == OWN_MODEL else shape.source.rpartition("/")[2] for shape in shapes
    )
    sizes = {shape.topology_n for shape in shapes}
    nodes = f", {counted(n, 'node')}" if len(sizes) == 1 and (n := sizes.pop()) else ""
    if _OWN_DATA in sources:  # the courses do not tell whether the scripts had the same data or seed
        return f"{' and '.join(sources)}{nodes}"
    data = "the same data and seed" if _agree(results, "seed") else "the same data, different seeds"
    return f"{' and '.join(sources)}{nodes}, {data if _agree(results, 'data', 'partition') else 'different data'}"


def _clients(scores: Sequence[Mapping[int, float]], sign: int) -> list[ComparedClient]:
    if any(each.keys() != scores[0].keys() for each in scores):  # then equal seats have different data
        return []
    rows = {seat: [each[seat] for each in scores] for seat in scores[0]}
    return [
        ComparedClient(f"client {seat}", values, all(sign * values[0] > sign * value for value in values[1:]))
        for seat, values in sorted(rows.items(), key=lambda row: min(sign * value for value in row[1]))
    ]


def _sentence(runs: Sequence[ComparedRun], target: float, metric: str) -> str:
    first, second = runs[:2]
    name, other = first.label, second.label
    goal = f"{target:g}" if metric.endswith("accuracy") else f"{metric} {target:g}"
    if any(run.has_fallen_back for run in runs):  # it may have been there sooner
        goal += " for good"
    if second.best is None:
        return f"Only {name} has measured {metric}"
    if first.reached is None:
        return f"No run gets to {goal}"
    if second.reached is None:
        return f"Only {name} gets to {goal}, in round {first.reached.round}"
    lead = second.reached.round - first.reached.round
    ours, theirs = first.reached.megabytes, second.reached.megabytes
    more = round(100 * (ours / theirs - 1)) if ours and theirs else 0
    traffic = f"sends {abs(more):,}\N{NO-BREAK SPACE}% {'more' if more > 0 else 'less'} for it"
    than = f" than {other}" * (len(runs) > 2)
    if not lead:
        tied = listed(
            [run.label for run in runs if run.reached and run.reached.round == first.reached.round], whole=True
        )
        return f"{tied} get to {goal} in round {first.reached.round}" + f"; {name} {traffic}{than}" * bool(more)
    return f"{name} gets to {goal} in {counted(lead, 'fewer round')}{than}" + f", and {traffic}" * bool(more)


def _of_jobs(runs: Sequence[ComparedRun], metric: str, sign: int, unfinished: set[str]) -> tuple[str, str]:
    """The sentence and its detail. Labels stay whole, since they often differ only at their ends."""
    quoted = {run.name: f'"{run.name}" (unfinished)' if run.folder in unfinished else f'"{run.name}"' for run in runs}
    last = sorted((-sign * run.points[-1].value, run.name) for run in runs if run.points)
    first, *others = (f"{number(-sign * loss, 3)} with {quoted[name]}" for loss, name in last)
    return f"The last {metric} is {first}", f"It is {', '.join(others[:3])}." if others else ""


def _detail(runs: Sequence[ComparedRun], clients: Sequence[ComparedClient], metric: str, sign: int) -> str:
    if not clients:
        last = sorted((-sign * run.points[-1].value, run.label) for run in runs if run.points)
        return f"The last {metric} is {', '.join(f'{number(-sign * loss, 3)} with {name}' for loss, name in last[:3])}."
    ours, theirs = (number(sign * min(sign * client.values[n] for client in clients), 2) for n in (0, 1))
    served = f"{sum(client.gains for client in clients):,} of {counted(len(clients), 'client')}"
    weakest = f"{ours}, {'as' if ours == theirs else f'and {theirs}'} with {runs[1].label}"
    return f"{runs[0].label} serves {served} {'best' if len(runs) > 2 else 'better'}. Its weakest has {weakest}."


def _columns_to_target(runs: Sequence[ComparedRun], target: float) -> list[ComparedColumn | None]:
    columns = []
    for unit, field, form in (("rounds", "round", ",d"), ("MB", "megabytes", ",.2f"), ("seconds", "seconds", ",.1f")):
        column = _column(f"{unit} to {target:g}", [getattr(run.reached, field, None) for run in runs], form, -1)
        for place, run in enumerate(runs):
            if column is not None and run.points and run.reached is None:
                column.cells[place] = "not kept" if run.has_fallen_back else "not reached"
        columns.append(column)
    return columns


def _held_out_column(results: Sequence[Result]) -> ComparedColumn | None:
    """The metric of the verdicts, if all runs have the same one."""
    found = [verdict_value(result.report) for result in results]
    names = {name for name, _ in found}
    if len(names) > 1 or not (name := names.pop()):
        return None
    return _column(f"held-out {name}", [value for _, value in found], ",.3f", -1 if Goal().falls(name) else 1)


def _column(title: str, values: Sequence[float | None], form: str, sign: int) -> ComparedColumn | None:
    """A column, unless no value is known. Values that look the same are equally good; with `sign=0` all are."""

    def text(value: float) -> str:
        return number(value, 3) if form == ".3f" else format(value, form)

    known = [value for value in values if value is not None]
    if not known:
        return None
    cells = ["not known" if value is None else text(value) for value in values]
    best = text(max(known, key=lambda value: sign * value))
    differ = sign and len(set(map(text, known))) > 1
    return ComparedColumn(title, cells, [place for place, cell in enumerate(cells) if differ and cell == best])
