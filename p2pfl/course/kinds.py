"""The kinds of courses. Other code asks a kind for a property, and never which kind it is."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.course.catalogue import Family

if TYPE_CHECKING:
    from p2pfl.rounds.algorithm import Algorithm

__all__ = ["CourseKind", "kind_of_algorithm", "kind_of_family", "kind_of_report"]


class CourseKind(NamedTuple):
    """The properties of a kind of course. The defaults are those of a training on whole rows."""

    trains: bool = True
    """Whether it trains on prepared examples, and so has a data set and a model, and needs torch."""
    shares_model: bool = True
    """Whether sites train a whole model on their own rows, and send updates of it."""
    has_label_setting: bool = True
    """Whether the reader sets `data.label` apart. Otherwise it is a column like any other."""
    measures_rounds: bool = True
    """Whether each round is a step with metrics. Otherwise the course just ends when it has its result."""
    answers_questions: bool = False
    """Whether sites answer questions with exact sums. These are then all that leaves, and what any noise is in."""
    has_row_audit: bool = False
    """Whether an audit of a built-in method looks for single rows, instead of attacking a model."""
    compute: str = "cohort"
    """The compute that a simulation chooses."""
    sent: str = "update"
    """The word for what a node sends to a server."""
    product: str = "trained model"
    """The words for what the course ends with."""
    activity: str = ""
    """The words for what all sites do, if they do not train."""
    with_noise: str = "'ddp' or 'ldp'"
    """The end of "ask the hub for ...", for a site that needs noise."""


_ROWS = CourseKind()
_COLUMNS = CourseKind(shares_model=False, has_row_audit=True)
_TABLES = CourseKind(
    trains=False,
    shares_model=False,
    has_label_setting=False,
    measures_rounds=False,
    answers_questions=True,
    has_row_audit=True,
    compute="inline",
    sent="answer",
    product="result",
    activity="add up sums over their own tables",
    with_noise="a course of p2pfl init --epsilon",
)


def kind_of_family(family: Family) -> CourseKind:
    """The kind of a course whose algorithm is not imported; see `CourseShape.kind`."""
    return {"tables": _TABLES, "vertical": _COLUMNS}.get(family, _ROWS)


def kind_of_algorithm(algorithm: Algorithm) -> CourseKind:
    """The kind of the courses of an algorithm."""
    if algorithm.of_tables:
        return _TABLES
    return _ROWS if algorithm.party_model is None else _COLUMNS


def kind_of_report(report: Mapping[str, object]) -> CourseKind:
    """The kind as which a stored run is opened, from its report.json. It has ended with a result, or with weights."""
    return _TABLES if "result_hash" in report else _ROWS
