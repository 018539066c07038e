"""Writes a comparison of runs as one self-contained HTML file, with a table and charts, in the live page's look."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from typing import Any

from p2pfl.course.runs.summaries import Result
from p2pfl.course.runs.sweep_methods import by_method, is_sweep
from p2pfl.course.runs.verdict_lines import WARNING
from p2pfl.course.status.comparison import comparison_of
from p2pfl.course.status.svg_charts import ChartLine, chart, key
from p2pfl.host.monitoring.page import common_style
from p2pfl.learn.evaluation.fairness import spreads
from p2pfl.peer_protocol.status.pooled import MEAN
from p2pfl.rounds.stopping import Goal

__all__ = ["document", "grid", "page", "simulation_section", "verdict_section"]

_X: Mapping[str, Callable[[Mapping[str, Any]], float | None]] = {
    "round": lambda row: row["round"],
    "simulated seconds": lambda row: row.get("virtual_seconds"),
    "MB sent": lambda row: row["bytes"] / 1e6 if "bytes" in row and "virtual_seconds" in row else None,
    "MB to and from one host": lambda row: (
        row["bytes"] / 1e6 if "bytes" in row and "virtual_seconds" not in row else None
    ),
}

_STYLE = """
.charts { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(330px, 100%), 1fr)); gap: 28px;
  margin-top: 36px; }
.charts svg { width: 100%; max-width: 440px; }
@media print { .charts { grid-template-columns: 1fr 1fr; } }
"""


def page(
    title: str, columns: Sequence[str], rows: Sequence[Sequence[str]], results: Sequence[Result], goal: Goal
) -> str:
    """Make the whole file. `rows`: one per result, or per method of a sweep. The charts of `goal.by` come first."""
    compared = comparison_of(results, goal)
    if is_sweep(results):
        results = by_method(results, goal)
    body = "\n".join(f"<figure><h2>{escape(name)}</h2>{lines}</figure>" for name, lines in _charts(results, goal.by))
    verdicts = "".join(verdict_section(f"Verdict on {result.name}", result.verdict) for result in results)
    notes = "".join(simulation_section(note.title, note.lines) for note in compared.notes)
    notes += "".join(verdict_section(result.name, result.job_lines) for result in results)
    warnings = verdict_section("Before you compare", [WARNING + each for each in compared.warnings])
    main = f'{warnings}{grid(columns, rows, keyed=True)}\n{verdicts}\n<div class="charts">\n{body}\n</div>{notes}'
    footnote = f"The symbol before the name of a {compared.row_title} shows its line in all charts."
    if not all(result.job or result.seeds for result in results):
        footnote += " In the table, a simulation counts the MB of all nodes, and a run on hosts those of one node."
    if any(result.is_baseline for result in results):
        title = compared.title
    return document(title, (compared.about, compared.sentence, compared.detail), main, footnote)


def document(title: str, headline: tuple[str, str, str], main: str, footnote: str, style: str = _STYLE) -> str:
    """Make a page in the common look. `main` is markup, and `style` CSS; all else is text."""
    about, sentence, detail = map(escape, headline)
    return f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{escape(title)}</title>
<style>{common_style()}{style}</style>
<header><strong>{escape(title)}</strong><p>{about}</p></header>
<main>
<h1>{sentence}</h1>
<p class="detail">{detail}</p>
{main}
</main>
<footer><p>{escape(footnote)}</p>
<p>p2pfl. This file loads nothing from elsewhere.</p></footer>
</html>
"""


def grid(columns: Sequence[str], rows: Iterable[Sequence[str]], *, keyed: bool = False) -> str:
    """A table whose first column names its rows. `keyed`: each name has the symbol of its line in the charts."""
    head = "".join(f'<th scope="col">{escape(column)}</th>' for column in columns)
    body = ""
    for place, (name, *cells) in enumerate(rows):
        told = "".join(f"<td>{escape(cell)}</td>" for cell in cells)
        body += f'<tr><th scope="row">{f"{key(place)} " * keyed}{escape(name)}</th>{told}</tr>'
    return f'<div class="wide" tabindex="0"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def simulation_section(title: str, lines: Sequence[str]) -> str:
    """The summary of a simulated script, as the terminal has it; empty without lines."""
    kinds = {True: ' class="row"', False: ""}
    items = "".join(f"<li{kinds[line[:1].isspace()]}>{escape(line)}</li>" for line in lines)
    return f'<section class="verdict rehearsal"><h2>{escape(title)}</h2><ul>{items}</ul></section>' if items else ""


def verdict_section(title: str, lines: Sequence[str]) -> str:
    """Lines of text, of which the warnings stand out; empty without lines."""
    kinds = {True: ' class="urgent"', False: ""}
    items = "".join(f"<li{kinds[line.startswith(WARNING)]}>{escape(line)}</li>" for line in lines)
    return f'<section class="verdict"><h2>{escape(title)}</h2><ul>{items}</ul></section>' if items else ""


def _charts(results: Sequence[Result], by: str) -> list[tuple[str, str]]:
    """Draw all charts with their titles: first the metric `by` over rounds, time and bytes, then others by round."""
    names = dict.fromkeys([by, *(name for result in results for name in result.metrics)])
    wanted = [(by, x) for x in _X] + [(name, "round") for name in names if name != by]
    spread = dict.fromkeys(
        f"{name}_std"
        for result in results
        for row in result.rows
        for name, found in spreads(row["metrics"]).items()
        if "std" in found
    )
    wanted += [(name, "round") for name in spread]
    made = []
    for name, x in wanted:
        lines = [_line(result, name, x, place) for place, result in enumerate(results)]
        if any(line.points for line in lines):
            title = "sites in the mean" if name == MEAN else name
            made.append((f"{title} by {x}", chart(title, x, lines)))
    return made


def _line(result: Result, metric: str, x: str, place: int) -> ChartLine:
    rows = [row for row in result.rows if metric in row.get("bands", ()) and _X[x](row) is not None]
    lows, highs = ([(_X[x](row) or 0.0, row["bands"][metric][side]) for row in rows] for side in (0, 1))
    return ChartLine(result.name, result.points(metric, _X[x]), place, band=[*lows, *reversed(highs)])
