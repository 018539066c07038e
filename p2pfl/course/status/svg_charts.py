"""Draws line charts as inline SVG, for self-contained pages without scripts, fonts or network access.

Colours are CSS classes (`.s0` to `.s7`), which the style sheet of the page defines for light and dark mode. Dash
patterns distinguish lines whose colours repeat.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape
from itertools import starmap

from p2pfl.tables.results.layout import short_number, ticks

__all__ = ["COLOURS", "ChartLine", "chart", "dash_pattern", "key", "thinned"]

COLOURS = 8
_DASHES = ("", "6 3", "2 3", "8 3 2 3")
_WIDTH, _HEIGHT = 360, 250
_LEFT, _RIGHT, _TOP, _BOTTOM = 48, 14, 14, 42  # margins of the plot
_MAX_POINTS = 400  # per line: more would not be visible
_CHARACTER_WIDTH = 7  # of a digit on an axis


@dataclass(frozen=True, slots=True)
class ChartLine:
    """A line of a chart.

    Points are sorted by x. `place` sets the colour and dash pattern, equal in all charts of a page.
    """

    name: str
    points: Sequence[tuple[float, float]]
    place: int
    dots: bool = False
    gaps: Sequence[tuple[int, int]] = ()
    """The ranges of whole x, as (first, last), across which no line is drawn."""
    band: Sequence[tuple[float, float]] = ()
    """The outline of a shaded range around the line."""


def chart(title: str, x_label: str, lines: Sequence[ChartLine]) -> str:
    """Draw one chart. Raises ValueError if no line has a point."""
    xs = [x for line in lines for x, _ in line.points if math.isfinite(x)]
    ys = [y for line in lines for _, y in (*line.points, *line.band) if math.isfinite(y)]
    if not xs or not ys:
        raise ValueError("a chart needs points")
    across, up = ticks(min(xs), max(xs)), ticks(min(ys), max(ys))
    labels = [short_number(tick) for tick in up]
    if len(set(labels)) < len(labels):  # the values differ only in late digits
        labels = [f"{tick:.12g}" for tick in up]
    left = max(_LEFT, 6 + _CHARACTER_WIDTH * max(map(len, labels)))

    def place(x: float, y: float) -> tuple[float, float]:
        right = left + (x - across[0]) / (across[-1] - across[0]) * (_WIDTH - left - _RIGHT)
        return right, _HEIGHT - _BOTTOM - (y - up[0]) / (up[-1] - up[0]) * (_HEIGHT - _TOP - _BOTTOM)

    parts = [
        f'<svg viewBox="0 0 {_WIDTH} {_HEIGHT}" role="img" aria-label="{escape(_described(title, x_label, lines))}">',
        *(_row(label, *place(across[0], tick)) for label, tick in zip(labels, up, strict=True)),
        *(_column(tick, place(tick, up[0])[0]) for tick in across),
        *(_path(line, place) for line in lines if line.points),
        f'<text x="{(left + _WIDTH - _RIGHT) / 2:g}" y="{_HEIGHT - 6}" class="middle">{escape(x_label)}</text>',
        "</svg>",
    ]
    return "\n".join(parts)


def key(place: int) -> str:
    """Draw a legend symbol with the colour and dash pattern of this place."""
    shape = f'<path class="curve" d="M0 6 L30 6"{_dashes(place)}/>'
    return f'<svg viewBox="0 0 30 12" class="key s{place % COLOURS}" aria-hidden="true">{shape}</svg>'


def dash_pattern(place: int) -> str:
    """The dash pattern of this place, as SVG writes it. Empty for a solid line."""
    return _DASHES[(place + place // COLOURS) % len(_DASHES)]


def _described(title: str, x_label: str, lines: Sequence[ChartLine]) -> str:
    """The text alternative of a chart, for screen readers."""
    ends = [f"{line.name} ends at {line.points[-1][1]:.7g}" for line in lines if line.points]
    return f"Line chart of {title} by {x_label}: {'; '.join(ends)}."


def thinned[PointT](points: Sequence[PointT], value: Callable[[PointT], float]) -> list[PointT]:
    """About as many points as can be seen: the ends, and the lowest and highest of each stretch, so no jump is lost."""
    if len(points) <= _MAX_POINTS:
        return [*points]
    stretch = 2 * len(points) // _MAX_POINTS
    kept = {0, len(points) - 1}
    for start in range(0, len(points), stretch):
        places = sorted(range(start, min(start + stretch, len(points))), key=lambda place: value(points[place]))
        kept |= {places[0], places[-1]}
    return [points[place] for place in sorted(kept)]


def _visible(points: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    return thinned([point for point in points if all(map(math.isfinite, point))], lambda point: point[1])


def _path(line: ChartLine, place: Callable[[float, float], tuple[float, float]]) -> str:
    pieces: list[list[tuple[float, float]]] = []
    before = -math.inf
    for x, y in _visible(line.points):
        if not pieces or any(max(first, before + 1) <= min(last, x - 1) for first, last in line.gaps):
            pieces.append([])
        pieces[-1].append(place(x, y))
        before = x
    shape = " ".join("M" + " L".join(f"{x:.1f} {y:.1f}" for x, y in piece) for piece in pieces)
    marked = [point for piece in pieces if line.dots or len(piece) == 1 for point in piece]
    dot = "".join(f'<circle class="point" cx="{x:.1f}" cy="{y:.1f}" r="3"/>' for x, y in marked)
    outline = " L".join(f"{x:.1f} {y:.1f}" for x, y in starmap(place, _visible(line.band)))
    band = f'<path class="band" d="M{outline}"/>' if outline else ""
    return f'<g class="s{line.place % COLOURS}">{band}<path class="curve" d="{shape}"{_dashes(line.place)}/>{dot}</g>'


def _dashes(place: int) -> str:
    dash = dash_pattern(place)
    return f' stroke-dasharray="{dash}"' if dash else ""


def _row(label: str, left: float, y: float) -> str:
    right = _WIDTH - _RIGHT
    text = f'<text x="{left - 6:g}" y="{y + 4:.1f}" class="end">{label}</text>'
    return f'<line x1="{left:g}" x2="{right}" y1="{y:.1f}" y2="{y:.1f}" class="grid"/>{text}'


def _column(value: float, x: float) -> str:
    return f'<text x="{x:.1f}" y="{_HEIGHT - _BOTTOM + 17}" class="middle">{short_number(value)}</text>'
