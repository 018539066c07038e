"""Stores the result of a method on tables in report.json, reads it back, and prints it. Needs no torch.

A result may come from a peer or a file. Only `CATALOGUE` decides which class reads it, and which files it makes.
"""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import orjson

from p2pfl.course.catalogue import CATALOGUE, Result, entry_of
from p2pfl.course.progress.words import measured, measured_by_group
from p2pfl.course.runs.verdict_lines import common_hash, means_note, print_verdict
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, CourseError
from p2pfl.host.monitoring.elements import TextTable
from p2pfl.host.monitoring.words import counted
from p2pfl.journal.json_lines import object_of
from p2pfl.tables.results.origin import ORIGIN, ResultOrigin
from p2pfl.tables.results.shown import Bars, ShownResult, worded

if TYPE_CHECKING:
    from p2pfl.tables.results.method_result import MethodResult
    from p2pfl.terminal.console import Display

__all__ = [
    "method_of", "outcome_line", "print_outcome", "print_result", "reading_result", "result_entries", "result_files",
    "result_of", "shown_importance", "shown_result",
]  # fmt: skip

_OWN = "result"  # the entry of report.json for a user's own method
_CLASSES: Mapping[Result, str] = {
    "trees": "models.tree_model:TreeEnsemble",
    "coefficients": "regression.estimates:GlmResult",
    "hazards": "regression.estimates:CoxResult",
    "curves": "regression.survival:SurvivalResult",
    "clusters": "models.clusters:Clusters",
    "summary": "summary.described:DescribedColumns",
    "relevance": "vertical.relevance:Relevance",
}
"""The subclasses of `MethodResult` in p2pfl/tables."""
_MAX_ENTRIES, _MAX_CHARACTERS = 200, 100  # of such a result, and of each of its cells


def result_entries(name: str, result: bytes) -> dict[str, object]:
    """The entries of report.json for a result. `name`: that of `course.name`. Raises CourseError."""
    try:
        content = msgspec.json.decode(result, type=dict[str, Any])
        orjson.dumps([[content]])  # refuses deep nesting and huge integers, as it would in report.json
    except (msgspec.DecodeError, orjson.JSONEncodeError, RecursionError) as error:
        raise CourseError(f"the result of {name} is no JSON object that can be stored ({error}); correct it") from error
    return {"result_hash": hashlib.sha256(result).hexdigest(), name if name in CATALOGUE else _OWN: content}


def method_of(report: Mapping[str, Any]) -> str:
    """The entry of a report.json that has the result of a method on tables; empty if there is none."""
    names = (name for name in report if name == _OWN or entry_of(name).result in _CLASSES)
    return next(names, "") if "result_hash" in report else ""


@contextmanager
def reading_result(name: str) -> Iterator[None]:
    """Raise ConfigError if the block fails because the parts of a result do not fit together."""
    try:
        yield
    except (ArithmeticError, LookupError, ValueError, msgspec.ValidationError) as error:
        raise ConfigError(f"the entry {name!r} of report.json is damaged ({error}); run the course again") from error


def result_of(report: Mapping[str, Any]) -> MethodResult | None:
    """The result in the contents of a report.json; None unless its method has a class for it. Raises ConfigError."""
    name = method_of(report)
    module, _, kind = _CLASSES.get(entry_of(name).result, "").partition(":")
    if not module:
        return None
    declared: type[MethodResult] = getattr(import_module(f"p2pfl.tables.{module}"), kind)
    with reading_result(name):
        result = msgspec.convert(report[name], declared)
        return result.with_origin(msgspec.convert(report[name].get(ORIGIN), ResultOrigin | None))


def result_files(report: Mapping[str, Any]) -> dict[str, bytes]:
    """The files that the result in a report.json adds to its run folder. Raises ConfigError."""
    result = result_of(report)
    with reading_result(method_of(report)):
        return {} if result is None else result.files()


def shown_result(report: Mapping[str, Any]) -> ShownResult | None:
    """The tables and pictures of the result in a report.json; None if it has none. Raises ConfigError."""
    if not (name := method_of(report)):
        return None
    result = result_of(report)
    with reading_result(name):
        return _plainly(report[name]) if result is None else result.shown_with_origin()


def _plainly(content: object) -> ShownResult:
    """A table of the values in any JSON object."""
    rows = [[_cut(name), _cut(value)] for name, value in islice(_entries("", content), _MAX_ENTRIES + 1)]
    more = len(rows) > _MAX_ENTRIES
    return ShownResult(
        f"a result with {'more than ' * more}{counted(len(rows) - more, 'value')}",
        "p2pfl report --json prints all of it, with all digits.",
        tables=[TextTable("Result", ["name", "value"], rows[:_MAX_ENTRIES])] if rows else [],
    )


def _entries(path: str, content: object) -> Iterator[tuple[str, str]]:
    if isinstance(content, dict):
        for name, value in content.items():
            yield from _entries(f"{path}.{name}" if path else name, value)
    elif isinstance(content, list) and any(isinstance(each, dict | list) for each in content):
        for place, value in enumerate(content):
            yield from _entries(f"{path}[{place}]", value)
    else:
        yield path, ", ".join(map(_value, content[:_MAX_CHARACTERS] if isinstance(content, list) else [content]))


def _value(value: object) -> str:
    return (
        value if isinstance(value, str) else worded(value) if isinstance(value, float) else orjson.dumps(value).decode()
    )


def _cut(text: str) -> str:
    return text if len(text) <= _MAX_CHARACTERS else f"{text[: _MAX_CHARACTERS - 3]}..."


def outcome_line(report: Mapping[str, Any]) -> str:
    """The hash by which nodes can compare what a run has made."""
    if "result_hash" in report:
        return f"result {report['result_hash']}"
    return f"final model {found}" if (found := common_hash(report)) else "no global model"


def print_outcome(display: Display, report: Mapping[str, Any], metrics: Mapping[str, float], folder: Path) -> None:
    """Print what a run has made, on a host or in a simulation, from its report.json and its last metrics."""
    print_result(display, report)
    print_verdict(display, report)
    shape = CourseShape(object_of(folder / "course.json"))
    keeps_best = shape.settings.keep == "best" and shape.flow != "peers"  # peers measure their final models
    what = "last round" if keeps_best or "divergence" in report else "result"
    if shown := measured(metrics):
        if keeps_best:
            shown += "; the final model is that of the best round"
        if report.get("hashes_differ") and "trace" in report:  # only a simulation sees all nodes
            shown += "; these are means over the nodes' own models"
        elif means := means_note(metrics):
            shown += f"; {means}"
        display.line(f"{what}: {shown}")
    for line in measured_by_group(metrics):
        display.line(f"{what} of {line}")
    if (why := report.get("hashes_differ")) and "warning" not in report:
        display.line(f"note: {why}")
    display.line(f"{outcome_line(report)}  trace {report['trace']}" if "trace" in report else outcome_line(report))
    if "stopped_after" in report:
        display.line(f"this is the model after round {report['stopped_after']}; the same command continues the course")
    display.line(f"run folder {folder}")


def shown_importance(report: Mapping[str, Any]) -> ShownResult:
    """The importance of columns in the report.json of vertical trees; without one, no picture. Raises ConfigError."""
    with reading_result("importance"):
        shares = msgspec.convert(report.get("importance", {}), dict[str, Annotated[float, msgspec.Meta(ge=0, le=1)]])
    return ShownResult("", pictures=[Bars("Importance of columns", shares)] if shares else [])


def print_result(display: Display, report: Mapping[str, Any]) -> None:
    """Print the notes of the result in a report.json, if it has one, and then its tables and pictures."""
    importance, shown = shown_importance(report).pictures, shown_result(report)
    if not importance and shown is None:
        return
    from p2pfl.course.runs.text_pictures import picture_lines  # noqa: PLC0415 - loads rich
    from p2pfl.terminal.console import table  # noqa: PLC0415 - the same

    display.lines(line for picture in importance for line in picture_lines(picture))
    if shown is None:
        return
    display.line(shown.sentence)
    display.lines(shown.notes, "note: ")
    for each in shown.tables:
        display.table(table(each.title, each.columns, each.rows))
    for picture in shown.pictures:
        display.lines(picture_lines(picture))
    if shown.legend:
        display.line(shown.legend)
