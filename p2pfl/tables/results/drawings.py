"""Draws the pictures of a result once, as a tree of elements, which the report writes and the live page builds.

Places are percentages, so a picture fits any width without a script. The live page's drawings.css has the classes.
"""

from collections.abc import Iterable, Iterator, Sequence
from html import escape
from typing import cast

from p2pfl.host.monitoring.elements import Attribute, DrawnElement, DrawnResult, Tag
from p2pfl.host.monitoring.page import drawing_style
from p2pfl.tables.results.layout import BarLayout, CurveLayout, ForestLayout, ForestRow, ShareSteps
from p2pfl.tables.results.shown import Bars, ForestPlot, Picture, ShownResult, StepCurves

__all__ = ["drawn", "markup", "notebook_figures"]


_AXIS_EVERY = 25  # rows of a forest plot
_NOTEBOOK = """--text: currentColor; --back: var(--jp-layout-color0, Canvas); --dim: #777; --rule: #8884;
--now: #2680c8; --plum: #c0509c; --teal: #12949f; --violet: #8468d8; --olive: #948e10; --slate: #6a87a5;
figure.drawing { margin: 20px 0; } h2 { margin: 0; font-size: 15px; }
p { text-align: inherit; } .note { color: var(--dim); }
"""  # colours for light and dark themes


def drawn(shown: ShownResult) -> DrawnResult:
    """Draw the pictures of a result that are not empty."""
    figures = [figure for picture in shown.pictures if (figure := _figure(picture)) is not None]
    return DrawnResult(shown.sentence, shown.legend, shown.notes, shown.tables, figures)


def markup(element: DrawnElement | str) -> str:
    """The HTML of an element."""
    if isinstance(element, str):
        return escape(element)
    attributes = "".join(f' {name}="{escape(value)}"' for name, value in element.attributes.items())
    return f"<{element.tag}{attributes}>{''.join(map(markup, element.children))}</{element.tag}>"


def notebook_figures(shown: ShownResult) -> str:
    """The HTML of a result's pictures, with a style that applies to nothing else."""
    figures, style = "".join(map(markup, drawn(shown).figures)), _NOTEBOOK + drawing_style()
    return figures and f'<style>div.p2pfl-figures {{{style}}}</style><div class="p2pfl-figures">{figures}</div>'


def _el(tag: Tag, kind: str, *children: DrawnElement | str, **attributes: str | float) -> DrawnElement:
    """An element with the classes `kind`. A float is a share of the width or the height."""
    named = {name.replace("_", "-"): f"{v:.2%}" if isinstance(v, float) else str(v) for name, v in attributes.items()}
    return DrawnElement(tag, cast("dict[Attribute, str]", ({"class": kind} if kind else {}) | named), [*children])


def _figure(picture: Picture) -> DrawnElement | None:
    if isinstance(picture, ForestPlot):
        parts, note = _forest(picture)
    else:
        parts, note = _bars(picture) if isinstance(picture, Bars) else _curves(picture)
    return _el("figure", "drawing", _el("h2", "", picture.title), _el("p", "note", note), *parts) if parts else None


def _row(name: str, shapes: Iterable[DrawnElement], text: str, kind: str = "") -> list[DrawnElement]:
    picture = _el("div", f"lane {kind}".strip(), _el("svg", "", *shapes, aria_hidden="true"))
    return [_el("span", "term", name), picture, _el("span", "amount", text)]


def _upright(kind: str, place: float) -> DrawnElement:
    return _el("line", kind, x1=place, x2=place, y1=0.0, y2=1.0)


def _forest(plot: ForestPlot) -> tuple[list[DrawnElement], str]:
    layout, cells = ForestLayout.of(plot), []
    grid = [*(_upright("grid", place) for place, _ in layout.ticks), _upright("reference", layout.reference)]
    labels = [_el("text", "middle", label, x=place, y=17) for place, label in layout.ticks]
    for number, row in enumerate(layout.rows, 1):
        cells += _row(row.name, [*grid, *_interval(row)], row.text)
        if number == len(layout.rows) or (number % _AXIS_EVERY == 0 and number + 5 < len(layout.rows)):
            cells += _row("", labels, "", "scale")
    scale = ", on a logarithmic scale" * plot.ratios
    note = (
        f"{plot.axis[:1].upper()}{plot.axis[1:]}{scale}. A point is filled if its interval leaves out {plot.ratios:d}."
    )
    return [_el("div", "lanes forest", *cells)] if cells else [], f"{note} {layout.note}".strip()


def _interval(row: ForestRow) -> Iterator[DrawnElement]:
    low, value, high = (max(0.0, min(1.0, place)) for place in (row.low, row.value, row.high))
    yield _el("line", "interval", x1=low, x2=high, y1=0.5, y2=0.5)
    if value == row.value:
        yield _el("circle", "estimate clear" if row.clear else "estimate", cx=value, cy=0.5, r=4)
    for cut, place, arrow in ((row.low < 0, 0.0, "M6 -4L0 0L6 4"), (row.high > 1, 1.0, "M-6 -4L0 0L-6 4")):
        if cut:
            yield _el("svg", "", _el("path", "interval", d=arrow), x=place, y=0.5)


def _bars(picture: Bars) -> tuple[list[DrawnElement], str]:
    layout, cells = BarLayout.of(picture), []
    for name, share, length in layout.bars:
        cells += _row(name, [_el("rect", "bar", y=0.2, width=length, height=0.6)], share)
    note = "Shares of the total. " * picture.as_shares + layout.note
    return [_el("div", "lanes bars", *cells)] if cells else [], note.strip()


def _curves(picture: StepCurves) -> tuple[list[DrawnElement], str]:
    layout, shapes = CurveLayout.of(picture), []
    for share in (0.0, 0.25, 0.5, 0.75, 1.0):
        shapes.append(_el("line", "grid", x1=0.0, x2=1.0, y1=1 - share, y2=1 - share))
        shapes.append(_el("text", "end", f"{share:.0%}", x=-8, y=1 - share, dy=4))
    for place, label in layout.ticks:
        shapes += [_upright("grid", place), _el("text", "middle", label, x=place, y=1.0, dy=18)]
    numbered = list(enumerate(layout.curves))
    paths = [_el("path", f"band s{place}", d=_band(curve)) for place, curve in numbered]
    paths += [_el("path", f"curve s{place}", d=_path(_corners(curve, 2))) for place, curve in numbered]
    shapes.append(_el("svg", "", *paths, viewBox="0 0 1000 1000", preserveAspectRatio="none"))
    ends = "; ".join(f"{curve.name} ends at {curve.steps[-1][2]:.0%}" for curve in layout.curves)
    keys = [
        _el("span", "", _el("svg", "key", _el("path", f"curve s{place}", d="M0 6H30"), aria_hidden="true"), curve.name)
        for place, curve in numbered
    ]
    plot = _el("svg", "", *shapes, role="img", aria_label=f"{picture.title} by {picture.axis}: {ends}.")
    parts = [_el("div", "steps", plot, _el("p", "note", picture.axis)), _el("p", "keys", *keys)]
    return parts if keys else [], f"The band around a curve is its interval. {layout.note}".strip()


def _corners(curve: ShareSteps, which: int) -> list[tuple[float, float]]:
    """The corners of the low (1), middle (2) or high (3) line of a curve."""
    if curve.sloped and which == 2:
        return [(step[0], step[which]) for step in curve.steps]
    before = (curve.steps[0], *curve.steps)
    return [(step[0], each[which]) for last, step in zip(before, curve.steps, strict=False) for each in (last, step)]


def _band(curve: ShareSteps) -> str:
    return _path([*_corners(curve, 3), *reversed(_corners(curve, 1))]) + "Z"


def _path(corners: Sequence[tuple[float, float]]) -> str:
    return "M" + " ".join(f"{1000 * x:.0f},{1000 * (1 - y):.0f}" for x, y in corners)
