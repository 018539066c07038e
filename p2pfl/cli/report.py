"""The command `p2pfl report`: compares runs, or writes the document about one. Needs no torch."""

import csv
import io
import sys
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import orjson
from rich.console import Console
from rich.table import Table

from p2pfl.course.runs.job_facts import run_warnings
from p2pfl.course.runs.method_results import method_of, print_result, shown_result
from p2pfl.course.runs.over_seeds import SeedMean
from p2pfl.course.runs.summaries import (
    Result,
    Summary,
    check_metric,
    goal_for,
    published_metric,
    read_all,
    seed_means,
    summarise,
    unranked_note,
)
from p2pfl.course.runs.sweep_methods import is_sweep, seeds_in
from p2pfl.course.runs.verdict_lines import WARNING, as_block, print_verdict
from p2pfl.errors import ConfigError, require
from p2pfl.host.monitoring.words import number
from p2pfl.learn.evaluation.fairness import spreads, summaries
from p2pfl.learn.specs import MetricsSpec
from p2pfl.rounds.stopping import Goal
from p2pfl.terminal.console import Display, plain_console, spread_table, table, writing
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse
from p2pfl.terminal.shared_options import GoalOptions
from p2pfl.text import json_line, name_cell, one_line

__all__ = ["report_command"]

_ANY_WIDTH = 10_000
_HTML = ("--ht", "--htm", "--html")  # the parser takes the beginning of a name too
_PAGE_SUFFIXES = (".html", ".htm")
_DIGITS = 4  # of a metric
_DOCTYPE = b"<!doctype html>"
_TOLERANCE = 0.01
_SHOWN = ("std", "min", "bottom10")  # columns for the spread over clients


@dataclass(frozen=True, slots=True)
class ReportOptions(GoalOptions):
    """Compare runs by the results in their folders: quality, speed and cost."""

    runs: Positional[tuple[Path, ...]]
    """The folders of runs, such as runs/NAME. That of a site stands for its runs, and a sweep's for its methods."""
    tolerance: float = _TOLERANCE
    """Without --target, a run has converged when it is so close to its best value."""
    html: bool | Path = False
    """Write a document about one run, or a page that compares several, to this file; by default to report.html.
    A folder after --html counts as a run."""
    csv: Path | None = None
    """Write all metrics to this file, one line per run; - for stdout."""
    json: bool = False
    """Print one JSON object per run instead of the table."""


def report_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(ReportOptions, _html_as_switch(arguments), "p2pfl report")
    require(options.tolerance >= 0, f"--tolerance is {options.tolerance}; it must not be negative")
    results = _read(options.runs)
    if all(result.group and not result.rows for result in results):
        _tell_of_empty(options, results[0])
        return 0
    results = [result for result in results if result.rows or not result.group]
    if all(result.job and not result.rows for result in results):
        _tell_of_jobs_without_rounds(options, results)
        return 0
    if any(method_of(result.report) for result in results):
        _describe(options, results)
        return 0
    goal = goal_for(results, Goal(options.metric, options.best, target=options.target))
    is_judged = all(result.verdict or "verdict" in result.report for result in results)
    if options.metric or not is_judged:  # a peer that never led has only its verdict
        check_metric(goal.by, results)
    if note := unranked_note(results, goal):
        sys.stderr.write(f"note: {one_line(note)}\n")
    _tell(options, results, [summarise(result, goal, options.tolerance) for result in results], goal)
    return 0


def _html_as_switch(arguments: list[str]) -> list[str]:
    """A folder after --html is a run, and not the file to write. Raises ConfigError for a word that may be either."""
    folders = {place for place, word in enumerate(arguments) if word and Path(word).is_dir()}
    for option, name, following in zip(arguments, arguments[1:], arguments[2:], strict=False):
        if option in _HTML and _may_be_mistyped_run(Path(name), Path(following)):
            raise ConfigError(f"{name} after --html is no run; correct its name, or end that of a page with .html")
    return ["--html=true" if word in _HTML and place + 1 in folders else word for place, word in enumerate(arguments)]


def _may_be_mistyped_run(path: Path, following: Path) -> bool:
    """As in `--html runs/frist runs/second`, which would otherwise give a page about the second run alone."""
    is_among_runs = following.is_dir() and path.parent == following.parent != Path()
    return is_among_runs and not path.exists() and path.suffix.lower() not in _PAGE_SUFFIXES


def _read(paths: Sequence[Path]) -> list[Result]:
    """Says what the history of a group's run lacks."""
    from p2pfl.course.runs.fetched_scripts import fetched_runs  # noqa: PLC0415 - --help needs none of these
    from p2pfl.course.runs.group_runs import group_runs  # noqa: PLC0415
    from p2pfl.course.runs.script_folders import is_of_script, several_courses  # noqa: PLC0415
    from p2pfl.course.status.stored import read_result, to_compare  # noqa: PLC0415
    from p2pfl.host.monitoring.status_file import is_in_group  # noqa: PLC0415

    seeds = {run for path in paths for run in seeds_in(path)}
    paths = [run for path in paths for run in seeds_in(path) or [path]]
    found = [run for path in paths for run in group_runs(path) or fetched_runs(path) or several_courses(path) or [path]]
    may_be_empty = {path: path in seeds or is_in_group(path) or is_of_script(path) for path in found}
    results = read_all(found, lambda path, name: read_result(path, name, may_be_empty=may_be_empty[path]))
    for result in results:
        if result.group is not None:
            notes = [row.meaning for row in result.group.troubles if row.key == "history"]
            for note in notes or [f"{result.name} has no pooled number yet"] * (not result.rows):
                sys.stderr.write(f"note: {one_line(note)}\n")
    return to_compare([replace(result, is_seed=result.path in seeds) for result in results])


def _tell_of_empty(options: ReportOptions, result: Result) -> None:
    """Show what is known of a group's run without a history."""
    from p2pfl.course.status.stored import status_of  # noqa: PLC0415 - see `_read`
    from p2pfl.results.status_text import status_text  # noqa: PLC0415

    require(not options.json and options.csv is None, f"{result.name} has no numbers; use p2pfl status --json")
    if options.html:
        _write("--html", options.html, _document(result))
    if str(options.html) != "-":
        sys.stdout.write(f"{status_text(status_of(result))}\n")


def _tell_of_jobs_without_rounds(options: ReportOptions, results: list[Result]) -> None:
    """Show what has made these fetched jobs, and why they have ended."""
    cure = "so there are no numbers; leave out --json and --csv to see why"
    require(not options.json and options.csv is None, f"no round of these jobs has ended, {cure}")
    if options.html:
        require(len(results) == 1, "no round of these jobs has ended, so --html has nothing to compare; name one")
        _write("--html", options.html, _document(results[0]))
    if str(options.html) != "-":
        _print_jobs(results)


def _describe(options: ReportOptions, results: list[Result]) -> None:
    """Show the result of a method on tables."""
    result = next(each for each in results if method_of(each.report))
    shown, report = shown_result(result.report), result.report
    if shown is None or len(results) > 1:
        raise ConfigError(f"a run of {result.course} has no metrics by round to compare with others; name it alone")
    require(options.csv is None, f"--csv writes metrics by round, but {result.course} has none; use --json or --html")
    if options.html:
        _write("--html", options.html, _document(result))
    if options.json:
        sys.stdout.write(json_line(orjson.dumps(report[method_of(report)])))
    elif str(options.html) != "-":
        display = Display(as_json=False, total=0)
        print_result(display, report)
        print_verdict(display, report)


def _tell(options: ReportOptions, results: list[Result], summaries: list[Summary], goal: Goal) -> None:
    reached = f"reaches {goal.target:g}" if goal.target else f"within {options.tolerance:g} of best"
    columns, rows = _cells(results, summaries, reached)
    metric = options.metric or published_metric(results)
    means = seed_means(results, metric)
    by_run = {name: mean for names, mean in means.items() for name in names}
    records = [each | _of_seeds(metric, by_run.get(each["run"])) for each in _records(results, summaries)]
    _note_gaps(results)
    if is_sweep(results):
        _tell_of_methods(options, results, replace(goal, by=metric))
    elif options.html:
        title, is_alone = f"{goal.by} of {len(results)} runs", len(results) == 1
        from p2pfl.course.status.html_page import page  # noqa: PLC0415 - only --html needs it

        more = [f"{metric} over seeds"] * bool(means)  # beside the name, since a narrow page cuts off the last columns
        seeds = [[str(by_run.get(each.name, ""))] * len(more) for each in results]
        cells = [[row[0], *mean, *row[1:]] for row, mean in zip(rows, seeds, strict=True)]
        html = (
            _document(results[0]) if is_alone else page(title, [columns[0], *more, *columns[1:]], cells, results, goal)
        )
        _write("--html", options.html, html)
    if options.csv is not None:
        _write("--csv", options.csv, _csv([*map(dict, records)]))
    if options.json or str(options.csv) == "-":
        _note_refusals(results)
        sys.stderr.writelines(f"warning: {one_line(line)}\n" for line in _job_warnings(results))
    if options.json:
        sys.stdout.writelines(json_line(orjson.dumps(record)) for record in records)
    elif str(options.csv) != "-" and not is_sweep(results):
        console = plain_console()
        console.print(_fitting(console, f"by {goal.by}", columns, rows))
        sys.stdout.writelines(
            f"{one_line(', '.join(names))}: {metric} {mean} (mean and sample deviation of {mean.seeds} seeds)\n"
            for names, mean in means.items()
        )
        for line in (line for result in results for line in as_block(f"verdict on {result.name}", result.verdict)):
            console.print(one_line(line), markup=False, soft_wrap=True)
        sys.stdout.writelines(f"{WARNING}{one_line(line)}\n" for line in _job_warnings(results))
        _print_jobs(results)
        _print_pooled(results)
        _print_simulations(results)
        print_result(Display(as_json=False, total=0), results[0].report if len(results) == 1 else {})
        for run, found in _over_nodes(results).items():
            console.print(f"run {one_line(run)}, spread over those of its nodes that you gave:", markup=False)
            console.print(spread_table(found))


def _tell_of_methods(options: ReportOptions, results: list[Result], goal: Goal) -> None:
    """Show one headline and one table of a sweep, on the page and in the terminal."""
    from p2pfl.course.status.comparison import BANDS, comparison_of  # noqa: PLC0415 - see `_read`
    from p2pfl.course.status.html_page import page  # noqa: PLC0415

    is_used = options.tolerance == _TOLERANCE or options.json or options.csv is not None
    require(is_used, "--tolerance is for single runs, not for methods; add --json or --csv, or give --target")
    compared = comparison_of(results, goal)
    columns = [compared.row_title, *(column.title for column in compared.columns)]
    rows = [[run.name, *(each.cells[place] for each in compared.columns)] for place, run in enumerate(compared.runs)]
    if options.html:
        _write("--html", options.html, page(compared.title, columns, rows, results, goal))
    if not options.json and "-" not in (str(options.html), str(options.csv)):
        plain_console().print(table(compared.title, columns, rows))
        lines = (
            f"{compared.sentence}.",
            compared.detail.replace(BANDS, ""),
            *(WARNING + each for each in compared.warnings),
        )
        sys.stdout.writelines(f"{one_line(line)}\n" for line in lines)


def _job_warnings(results: Sequence[Result]) -> list[str]:
    from p2pfl.course.status.comparison import job_warnings  # noqa: PLC0415 - see `_read`

    return job_warnings(results) if len(results) > 1 else []


def _print_jobs(results: Sequence[Result]) -> None:
    for result in results:
        if result.job is not None:
            sys.stdout.write(f"\n{one_line(result.name)}:\n")
            sys.stdout.writelines(f"  {one_line(line)}\n" for line in result.job_lines)


def _print_simulations(results: Sequence[Result]) -> None:
    runs = [result for result in results if not result.is_baseline]
    for result in runs:
        if lines := result.simulation_summary:
            title = [f"{result.name}:"] if len(runs) > 1 else []
            sys.stdout.writelines(f"{one_line(line)}\n" for line in ("", *title, *lines))


def _note_gaps(results: Sequence[Result]) -> None:
    for result in results:
        if result.torn:
            file = one_line(str(result.path / "metrics.jsonl"))
            sys.stderr.write(f"note: {result.torn} lines of {file} cannot be read\n")
        if result.was_restarted:
            sys.stderr.write(f"note: MB and real s of {one_line(result.name)} count only since its last restart\n")


def _note_refusals(results: Sequence[Result]) -> None:
    for result in results:
        for baseline in result.rehearsal.baselines if result.rehearsal else ():
            sys.stderr.write(
                f"note: {baseline.name} is not shown: {one_line(baseline.refusal)}\n" * bool(baseline.refusal)
            )


def _records(results: Sequence[Result], summaries: Sequence[Summary]) -> list[dict[str, Any]]:
    """The summaries for programs. Only that of a simulated script says on whose rows it was measured."""
    return [
        asdict(summary) | ({"measured_on": result.measured_on} if result.measured_on else {}) | _of_job(result)
        for result, summary in zip(results, summaries, strict=True)
        if result.report or not result.is_seed  # a sweep runs an interrupted seed again
    ]


def _of_job(result: Result) -> dict[str, str]:
    """For programs, `run` stays the folder of a fetched job."""
    if result.job is None:
        return {}
    warnings = "; ".join(run_warnings(result.job))
    return {"run": result.folder or result.name, "label": result.name, "warnings": warnings}


def _of_seeds(metric: str, of: SeedMean | None) -> dict[str, Any]:
    return {"seeds": of.seeds, "seeds_metric": metric, "seeds_mean": of.mean, "seeds_std": of.std} if of else {}


def _print_pooled(results: Sequence[Result]) -> None:
    """Print all numbers of a script's run, if it is alone."""
    if len(results) == 1 and (results[0].group or results[0].loops):
        from p2pfl.course.status.stored import status_of  # noqa: PLC0415 - see `_read`
        from p2pfl.results.status_text import pooled_blocks  # noqa: PLC0415

        sys.stdout.writelines("\n".join(["", *block, ""]) for block in pooled_blocks(status_of(results[0])))


def _document(result: Result) -> str:
    from p2pfl.course.status.stored import status_of  # noqa: PLC0415
    from p2pfl.results.report.document import report_document  # noqa: PLC0415 - loads numpy
    from p2pfl.results.report.group_document import group_document, job_document  # noqa: PLC0415

    if result.job is not None:
        return job_document(status_of(result))
    return report_document(result) if result.group is None else group_document(result.name, result.group)


def _fitting(console: Console, title: str, columns: list[str], rows: list[list[str]]) -> Table:
    """Make a table with one line per run or, if it is too wide, one column per run."""
    flat = table(title, columns, rows)
    if console.measure(flat, options=console.options.update(width=_ANY_WIDTH)).maximum <= console.width:
        return flat
    head, *lines = (list(line) for line in zip(columns, *rows, strict=True))
    return table(title, head, lines)


def _cells(results: Sequence[Result], summaries: Sequence[Summary], reached: str) -> tuple[list[str], list[list[str]]]:
    """The titles and cells of all columns that are not empty. An empty `reached` stays if the runs are ranked."""
    made = [_row(one, result.folder, reached) for result, one in zip(results, summaries, strict=True)]
    is_ranked = any(one.best is not None for one in summaries)
    told = [name for name in made[0] if (name == reached and is_ranked) or any(row[name] for row in made)]
    return told, [[row[name] for name in told] for row in made]


def _row(one: Summary, folder: str, reached: str) -> dict[str, str]:
    """`folder`: that of a job with a label. Its script and all its arguments are below the table."""
    return {
        "run": one.run if one.ended else f"{one.run} (unfinished)",
        "folder": folder,
        "course": "" if folder else one.course,
        "best": _number(one.best),
        "in round": _number(one.best_round, 0),
        "last": _number(one.last),
        reached: _number(one.reached_round, 0),
        "rounds": str(one.rounds),
        "updates": str(one.updates),
        "MB": _number(None if one.bytes is None else one.bytes / 1e6, 2),
        "simulated s": _number(one.virtual_seconds, 2),
        "real s": _number(one.seconds, 2),
        "GFLOP": _number(one.train_flops / 1e9 if one.train_flops else None, 2),
        **{name: _number(one.spread.get(name)) for name in _SHOWN},
    }


def _number(value: float | None, digits: int = _DIGITS) -> str:
    return "" if value is None else number(value) if digits == _DIGITS else f"{value:.{digits}f}"


def _csv(rows: Sequence[dict[str, Any]]) -> str:
    for row in rows:
        row |= {f"spread_{name}": value for name, value in row.pop("spread").items()}
    text = io.StringIO()
    columns = list(dict.fromkeys(name for row in rows for name in row))
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writerow({name: name_cell(name) for name in columns})
    writer.writerows({name: name_cell(value) for name, value in row.items()} for row in rows)
    return text.getvalue()


def _over_nodes(results: Sequence[Result]) -> dict[str, dict[str, dict[str, float]]]:
    """The spread of the last metrics over the nodes of one run on hosts. Each node has a run folder of its own."""
    nodes: defaultdict[str, dict[int, dict[str, float]]] = defaultdict(dict)
    for place, result in enumerate(results):
        if result.run:
            last = {
                name: row["metrics"][name] for row in result.rows for name in result.metrics if name in row["metrics"]
            }
            nodes[result.run][place] = last
    spec = MetricsSpec(clients=("fairness",))
    return {run: spreads(summaries(found, spec)) for run, found in nodes.items() if len(found) > 1}


def _write(option: str, to: Path | bool, text: str) -> None:
    path = to if isinstance(to, Path) else Path("report.html")
    if str(path) == "-":
        sys.stdout.write(text)
        return
    with writing(option, path):
        if option == "--html" and path.suffix.lower() not in _PAGE_SUFFIXES and path.is_file():
            with path.open("rb") as file:  # it may be meant as a run, as the first match of `--html runs/*`
                is_page = file.read(len(_DOCTYPE)) in (b"", _DOCTYPE)
            require(is_page, f"--html would overwrite {path}, which is no page; name another file, or put --html last")
        path.write_text(text, encoding="utf-8")
    sys.stderr.write(f"{one_line(str(path))} is written\n" * (option == "--html"))
