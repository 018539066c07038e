"""Makes the report on a run of a group: its pooled numbers, who was counted, and what was sent."""

from collections.abc import Iterator

from p2pfl.course.status.html_page import document, grid, simulation_section, verdict_section
from p2pfl.course.status.svg_charts import ChartLine, chart
from p2pfl.host.monitoring.status import NodeStatus, PooledLoop
from p2pfl.results.report.markup import STYLE, bullets, facts, figure, paragraph, section
from p2pfl.results.report.pooled_text import NUMBER_COLUMNS, counted_rows, loop_title, number_cells, unit_of

__all__ = ["POOLED_STYLE", "group_document", "job_document", "pooled_sections"]

_OF_ONE_MEMBER = "These are the results that this site has got. Rounds that it has missed have no point."
_LIMITS = (
    "The script has computed and named these numbers. p2pfl does not know on which data.",
    _OF_ONE_MEMBER,
    "Rounds count from 1. A number belongs to the round in which it was pooled, before or after that round's mean.",
)
POOLED_STYLE = STYLE + "tbody th { overflow-wrap: anywhere; } th { min-width: 9em; }"  # a name may be long
_MOST_DOTS = 60  # more would hide the line


def group_document(name: str, status: NodeStatus) -> str:
    """The whole HTML file."""
    answers = {"What has left this host": status.privacy.left, "Who could read it": status.privacy.readers}
    parts = [
        bullets(f"{row.title}: {row.meaning}" for row in status.troubles),
        pooled_sections(status.pooled),
        simulation_section("Summary", status.verdict),
        section("What was sent", [facts({title: f"{each.answer}. {each.detail}" for title, each in answers.items()})]),
        section("Limits", [bullets(line for line in _LIMITS if line != _OF_ONE_MEMBER or not status.verdict)]),
    ]
    sentence = "".join(phrase.text for phrase in status.sentence)
    return document(status.run or name, (status.about, sentence, status.detail), "".join(parts), "", POOLED_STYLE)


def job_document(status: NodeStatus) -> str:
    """The whole HTML file about a run that the submitter of its job has fetched."""
    parts = [
        verdict_section("What made this run", status.verdict),
        pooled_sections(status.pooled),
        section("Limits", [bullets(_LIMITS)]),
    ]
    sentence = "".join(phrase.text for phrase in status.sentence)
    return document(status.run, (status.about, sentence, status.detail), "".join(parts), "", POOLED_STYLE)


def pooled_sections(loops: list[PooledLoop]) -> str:
    """The numbers, curves and counted sites of a script's run, in any topology."""
    return "".join(section(loop_title(loop, loops).capitalize(), _loop(loop)) for loop in loops)


def _loop(loop: PooledLoop) -> Iterator[str]:
    unit = unit_of(loop)
    yield grid(["name", *NUMBER_COLUMNS], ([curve.name, *number_cells(curve, unit)] for curve in loop.curves))
    yield paragraph("round.average is the number of sites that were counted in a round." * (loop.loop is not None))
    if loop.models:
        yield paragraph(f"These numbers and their curves describe {loop.models}.")
    charts = []
    for curve in loop.curves:
        points = [(point.round, point.value) for point in curve.points]
        if len(points) > 1:
            line = ChartLine(curve.name, points, 0, dots=len(points) <= _MOST_DOTS, gaps=loop.gaps)
            charts.append(figure(curve.name, "", chart(curve.name, unit, [line])))
    yield f'<div class="figures">{"".join(charts)}</div>'
    if loop.members:
        yield figure("Who was counted", "", grid(["site", f"in {unit}s", f"not in {unit}s"], counted_rows(loop)))
