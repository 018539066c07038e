"""Reads the verdict of a stored run, and says where metrics come from training rows. Needs no torch."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from p2pfl.course.run_files import COMMON_MODEL
from p2pfl.course.shape import CourseShape
from p2pfl.learn.specs import BY_CLIENTS, CLIENT

if TYPE_CHECKING:
    from p2pfl.terminal.console import Display

__all__ = [
    "HELD_OUT", "OWN_MODELS", "OWN_MODELS_NOTE", "WARNING", "as_block", "common_hash", "means_note", "print_verdict",
    "training_rows_note", "verdict_lines", "verdict_value",
]  # fmt: skip

WARNING = "WARNING: "
"""The start of a line that warns."""
HELD_OUT = "clients_measure_held_out_rows"
"""The entry of report.json which says that no client has measured its training rows."""
OWN_MODELS = "the sites' own models, not an agreed one"
"""In gossip, a script's rounds measure these models. Each may fit its own site far better than their mean does."""
OWN_MODELS_NOTE = (
    f"in gossip, the numbers pooled within rounds describe {OWN_MODELS}; to score the final model, pool after the loop"
)


def common_hash(report: Mapping[str, Any]) -> str:
    """The hash of the model in a report.json; empty if the course has no common model."""
    return str(report.get("model_hash", "")) if report.get(COMMON_MODEL, True) else ""


def means_note(metrics: Iterable[str]) -> str:
    """Words that tell the clients' metrics from those of a verdict, which pools the rows; empty if there are none."""
    names = list(metrics)
    found = [f"{prefix}*" for prefix in BY_CLIENTS if any(name.startswith(prefix) for name in names)]
    return f"{' and '.join(found)} are means over the clients" if found else ""


def verdict_lines(report: Mapping[str, Any], entry: str = "verdict") -> list[str]:
    """The sentences of the verdict in a report.json; none if the run has not ended, or has no verdict."""
    verdict = report.get(entry)
    lines = verdict.get("lines") if isinstance(verdict, Mapping) else None
    found = [str(line) for line in lines] if isinstance(lines, list) else []
    if entry == "verdict" and (warning := report.get("warning")):
        found.append(f"{WARNING}{warning}; log.txt says what was missing, and why")
    return found


def verdict_value(report: Mapping[str, Any]) -> tuple[str, float | None]:
    """The metric that the verdict in a report.json goes by, and its value; an empty name if there is none."""
    match report.get("verdict"):
        case {"quality": {"by": str(by), "metrics": dict(metrics)}} if isinstance(metrics.get(by), float):
            return by, metrics[by]
    return "", None


def print_verdict(display: Display, report: Mapping[str, Any]) -> None:
    """Print the verdict in a report.json as one block, and a cross-validation as another."""
    folds = as_block("cross-validation", verdict_lines(report, "cross_validation"))
    display.lines((*as_block("verdict", verdict_lines(report)), *folds))


def as_block(title: str, lines: Iterable[str]) -> list[str]:
    """The sentences of a verdict for a terminal: the first after a title, and the others indented."""
    return [f"  {line}" if number else f"{title}: {line}" for number, line in enumerate(lines)]


def training_rows_note(course: Mapping[str, Any], metrics: Iterable[str]) -> str:
    """A sentence if clients have measured one of these metrics on the rows that they train on, or else empty.

    `course`: as nested tables.
    """
    name, shape = next((name for name in metrics if name.startswith(CLIENT)), ""), CourseShape(course)
    if not name or not course or shape.has_client_tests:
        return ""
    return f"{name} is measured on training rows, which favours models that memorise them; run the course again"
