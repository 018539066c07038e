"""The results in the report: metrics with their interval, the confusion matrix, calibration, and a method's tables."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from p2pfl.course.runs.method_results import reading_result
from p2pfl.course.runs.summaries import Result
from p2pfl.course.runs.verdict_lines import OWN_MODELS
from p2pfl.course.status.html_page import grid
from p2pfl.course.status.svg_charts import ChartLine, chart
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.learn.metrics.definitions import title_of
from p2pfl.results.report.markup import figure
from p2pfl.tables.results.drawings import drawn, markup
from p2pfl.tables.results.shown import ShownResult, worded

__all__ = ["curves", "headline", "measurements", "method_parts", "quality_in"]

_MAX_CLASSES = 12  # of a confusion matrix that fits a page


def quality_in(result: Result) -> Quality | None:
    """The metrics of the run's verdict, if it has some. Raises ConfigError."""
    with reading_result("verdict"):
        if not (stored := result.report.get("verdict", {}).get("quality")):
            return None
        stored = _defined(stored) | {name: _defined(stored[name]) for name in ("metrics", "guessing")}
        return msgspec.convert(stored, Quality)


def _defined(values: Mapping[str, Any]) -> dict[str, Any]:
    """The values without the nulls that JSON has for NaN. An interval needs both ends."""
    return {name: each for name, each in values.items() if None not in (each if isinstance(each, list) else [each])}


def headline(quality: Quality) -> str:
    """The metric that the verdict goes by, with its interval."""
    if quality.by not in quality.metrics:
        return "The model gives no usable predictions."
    interval = f" (95 % interval {_interval(quality)})" * bool(quality.interval)
    name = _name(quality.by, quality, ())
    return f"{name[:1].upper()}{name[1:]} {worded(quality.metrics[quality.by])}{interval}."


def _interval(quality: Quality) -> str:
    return " to ".join(map(worded, quality.interval or ()))


def measurements(quality: Quality, classes: Sequence[str]) -> Iterator[str]:
    """The table of metrics and, for classes, the confusion matrix and the calibration plot."""
    interval, guessing = _interval(quality), quality.guessing
    rows = [
        [_name(name, quality, classes), worded(value), interval * (name == quality.by), worded(guessing.get(name))]
        for name, value in quality.metrics.items()
    ]
    note = "To guess is to give every row the most common class, or the mean."
    yield figure("Metrics", note, grid(["metric", "value", "95 % interval", "guessing"], rows)) if rows else ""
    pictures = [_confusion(quality.confusion, classes), _calibration(quality.calibration, classes)]
    yield f'<div class="figures">{"".join(pictures)}</div>' if classes and any(pictures) else ""


def _name(metric: str, quality: Quality, classes: Sequence[str]) -> str:
    if metric == "rare_recall" and quality.rare is not None and quality.rare < len(classes):
        return f"recall of {classes[quality.rare]}"
    return title_of(metric)


def _confusion(counts: Sequence[Sequence[int]] | None, classes: Sequence[str]) -> str:
    if counts is None or len(counts) != len(classes):
        why = "This run has none: it would show small counts, or the sites' totals do not give it."
        return figure("Confusion matrix", why, "")
    if len(classes) > _MAX_CLASSES:
        rows = [[classes[at], f"{sum(row):,}", f"{row[at]:,}"] for at, row in enumerate(counts)]
        return figure("Rows by true class", "", grid(["class", "rows", "predicted correctly"], rows))
    rows = [[name, *(f"{count:,}" for count in row)] for name, row in zip(classes, counts, strict=True)]
    note = "Rows by their true class (down) and their most probable class (across)."
    return figure("Confusion matrix", note, grid(["true class", *classes], rows))


def _calibration(groups: Sequence[tuple[float, float, int]] | None, classes: Sequence[str]) -> str:
    if not groups:
        return ""
    points = [(predicted, observed) for predicted, observed, _ in groups]
    top = max(map(max, points))
    lines = [ChartLine("a perfect model", [(0.0, 0.0), (top, top)], 1), ChartLine("this model", points, 0, dots=True)]
    note = f"The observed share of {classes[-1]} in groups of rows. A calibrated model follows the dashed line."
    return figure("Calibration", note, chart("observed share", "predicted probability", lines))


def method_parts(shown: ShownResult) -> Iterator[str]:
    """The pictures and tables of a method's result."""
    yield from map(markup, drawn(shown).figures)
    yield from (figure(each.title, "", grid(each.columns, each.rows)) for each in shown.tables)


def curves(result: Result) -> str:
    """A chart of each metric by round."""
    lines = (ChartLine(name, result.points(name, lambda row: row["round"]), 0) for name in result.metrics)
    finite = [line for line in lines if any(math.isfinite(value) for _, value in line.points)]
    notes = dict.fromkeys(result.of_own_models, f"It describes {OWN_MODELS}.")
    charts = "".join(
        figure(f"{line.name} by round", notes.get(line.name, ""), chart(line.name, "round", [line])) for line in finite
    )
    return f'<div class="figures">{charts}</div>' if charts else ""
