"""Draws topologies: `svg` needs only numpy, `png` needs matplotlib (an optional package).

Both draw the same `Scene` of lines, dots and labels, so they look alike. A changing schedule is drawn round by round,
side by side. The positions of the seats are always the same for a graph.
"""

from __future__ import annotations

import io
import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING
from xml.sax.saxutils import escape

import numpy as np
import numpy.typing as npt

from p2pfl.errors import ConfigError, needs_package
from p2pfl.topology.fixed import grid, torus
from p2pfl.topology.graph import Topology
from p2pfl.topology.schedule import Schedule

if TYPE_CHECKING:
    from matplotlib.artist import Artist

__all__ = ["Dot", "Line", "Scene", "Shape", "Text", "layout", "png", "save", "scene", "svg"]

INK, QUIET, LINK, PAPER = "#1f2933", "#616e7c", "#9aa5b1", "#ffffff"
COLOURS = {"server": "#c8553d", "edge": "#e9a23b", "client": "#2f7f9f", "peer": "#3f6fb5"}
SPARE = ("#588157", "#8e5aa8", "#d16d9e", "#7a6c5d", "#2a9d8f", "#b5838d")  # for other roles, in order of appearance
Points = npt.NDArray[np.float64]  # n × 2, x to the right and y down, within the unit circle


@dataclass(frozen=True, slots=True)
class Line:
    """A link from one point to another, in pixels."""

    start: tuple[float, float]
    end: tuple[float, float]
    width: float
    opacity: float


@dataclass(frozen=True, slots=True)
class Shape:
    """A filled polygon: an arrow head."""

    points: tuple[tuple[float, float], ...]
    fill: str


@dataclass(frozen=True, slots=True)
class Dot:
    """The dot of a seat."""

    center: tuple[float, float]
    radius: float
    fill: str
    stroke: str


@dataclass(frozen=True, slots=True)
class Text:
    """A label. `anchor` is "start", "middle" or "end", and y is its vertical middle."""

    at: tuple[float, float]
    text: str
    size: float
    colour: str = INK
    anchor: str = "middle"
    bold: bool = False


Part = Line | Shape | Dot | Text


@dataclass(frozen=True, slots=True)
class Scene:
    """The parts of a picture, in pixels, with y pointing down. Later parts are drawn on top."""

    width: float
    height: float
    parts: tuple[Part, ...]


def scene(schedule: Schedule, *, title: str = "", dial_only: Collection[int] = (), panels: int = 4) -> Scene:
    """Lay out a topology, or the first `panels` rounds of a schedule. Seats in `dial_only` are drawn hollow.

    The default title is the name of the family.
    """
    union = schedule.union
    points = layout(union)
    shown = 1 if schedule.period == 1 else min(panels, schedule.period or panels)
    side = 560 if shown == 1 else 340
    margin = 40 + (max((len(name) for name in union.names), default=0) * 6.5 if union.names else 0)
    columns = shown if shown <= 3 else 2
    size = _dot_radius(points, side / 2 - margin)
    width = columns * side
    top = 64
    parts: list[Part] = [
        Text((24, 28), title or schedule.family.replace("-", " "), 18, anchor="start", bold=True),
        Text((24, 50), subtitle(schedule), 12.5, QUIET, "start"),
    ]
    rows = math.ceil(shown / columns)
    captioned = 24 if shown > 1 else 0
    for t in range(shown):
        left, above = t % columns * side, top + t // columns * (side + captioned)
        if captioned:
            parts.append(Text((left + side / 2, above + 12), f"round {t}", 12.5, QUIET, bold=True))
        centre = np.array([left + side / 2, above + captioned + side / 2])
        parts += _panel(schedule.at(t), centre + points * (side / 2 - margin), size, dial_only)
    height = top + rows * (side + captioned)
    parts += _legend(union, dial_only, height + 6)
    return Scene(width, height + 34, tuple(parts))


def subtitle(schedule: Schedule) -> str:
    """The part of the schedule's repr after the colon."""
    return repr(schedule).split(": ", 1)[1].rstrip(">")


def _dot_radius(points: Points, scale: float) -> float:
    """The radius of the dots, from 3 to 16 pixels, depending on the two closest seats."""
    apart = np.sqrt(((points[:, None] - points[None]) ** 2).sum(2)) * scale
    closest = float(apart[~np.eye(len(points), dtype=bool)].min()) if len(points) > 1 else 99.0
    return min(16.0, max(3.0, closest * 0.3))


def _colours(topology: Topology) -> dict[str, str]:
    roles = list(dict.fromkeys(topology.role(seat) for seat in range(topology.n)))
    others = [role for role in roles if role not in COLOURS]
    return {role: COLOURS.get(role) or SPARE[others.index(role) % len(SPARE)] for role in roles}


def _panel(topology: Topology, places: Points, size: float, dial_only: Collection[int]) -> Iterator[Part]:
    opacity = max(0.15, min(0.9, 12 / math.sqrt(len(topology.edges) + 1)))
    width = 1.6 if len(topology.edges) < 100 else 1.0
    for a, b in topology.edges:
        yield from _link(places[a], places[b], size, width, opacity, arrow=topology.directed)
    colours = _colours(topology)
    middle = places.mean(0)
    for seat in range(topology.n):
        x, y = map(float, places[seat])
        colour = colours[topology.role(seat)]
        hollow = seat in dial_only
        yield Dot((x, y), size, PAPER if hollow else colour, colour)
        if topology.names:
            yield _name(topology.name(seat), (x, y), (float(middle[0]), float(middle[1])), size)
        elif size >= 7:
            yield Text((x, y), str(seat), min(12.0, size * 0.85), colour if hollow else PAPER, bold=True)


def _link(
    start: Points, end: Points, size: float, width: float, opacity: float, *, arrow: bool
) -> Iterator[Line | Shape]:
    along = end - start
    length = float(np.hypot(*along))
    if not arrow or length < 2 * size:
        yield Line(_pair(start), _pair(end), width, opacity)
        return
    along = along / length
    tip = end - along * (size + 2)
    head = 3.5 + width * 2
    back, across = tip - along * head, np.array([-along[1], along[0]]) * head * 0.45
    yield Line(_pair(start), _pair(back), width, opacity)
    yield Shape((_pair(tip), _pair(back + across), _pair(back - across)), QUIET)


def _pair(point: Points) -> tuple[float, float]:
    return (float(point[0]), float(point[1]))


def _name(name: str, place: tuple[float, float], middle: tuple[float, float], size: float) -> Text:
    """The label of a seat, on the side away from the middle. The label of a seat in the middle is below it."""
    dx, dy = place[0] - middle[0], place[1] - middle[1]
    distance = math.hypot(dx, dy)
    if distance < 3 * size or abs(dx) < 0.35 * distance:
        down = dy >= 0 or distance < 3 * size
        return Text((place[0], place[1] + (size + 11) * (1 if down else -1)), name, 12.5)
    right = dx > 0
    return Text(
        (place[0] + (size + 6) * (1 if right else -1), place[1]), name, 12.5, anchor="start" if right else "end"
    )


def _legend(topology: Topology, dial_only: Collection[int], y: float) -> Iterator[Dot | Text]:
    entries = [(role, colour, colour) for role, colour in _colours(topology).items()]
    if dial_only:
        entries.append(("only dials out", PAPER, QUIET))
    x = 32.0
    for label, fill, stroke in entries if len(entries) > 1 or entries[0][0] != "peer" else ():
        yield Dot((x, y), 6, fill, stroke)
        yield Text((x + 12, y), label, 12.5, QUIET, "start")
        x += 36 + 7 * len(label)


def svg(schedule: Schedule, *, title: str = "", dial_only: Collection[int] = (), panels: int = 4) -> str:
    """Draw a picture as the text of an SVG file. The arguments are those of `scene`."""
    drawing = scene(schedule, title=title, dial_only=dial_only, panels=panels)
    size = f'width="{drawing.width:g}" height="{drawing.height:g}" viewBox="0 0 {drawing.width:g} {drawing.height:g}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="Helvetica, Arial, sans-serif" role="img">',
        f"<title>{escape(title or schedule.family)}: {escape(subtitle(schedule))}</title>",
        f'<rect width="100%" height="100%" fill="{PAPER}"/>',
        *map(_svg_part, drawing.parts),
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def _svg_part(part: Part) -> str:
    match part:
        case Line((x1, y1), (x2, y2), width, opacity):
            ends = f'x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"'
            return f'<line {ends} stroke="{LINK}" stroke-width="{width:g}" stroke-opacity="{opacity:.2f}"/>'
        case Shape(points, fill):
            corners = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
            return f'<polygon points="{corners}" fill="{fill}"/>'
        case Dot((x, y), radius, fill, stroke):
            return (
                f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{radius:.1f}" fill="{fill}" stroke="{stroke}" stroke-width="2"/>'
            )
        case Text((x, y), text, size, colour, anchor, bold):
            style = f'font-size="{size:g}" fill="{colour}" text-anchor="{anchor}"' + (
                ' font-weight="bold"' if bold else ""
            )
            # A halo in the background colour keeps names readable over links.
            halo = f' stroke="{PAPER}" stroke-width="3" paint-order="stroke"' if colour == INK else ""
            return f'<text x="{x:.1f}" y="{y:.1f}" dy="0.35em" {style}{halo}>{escape(text)}</text>'


def png(
    schedule: Schedule, *, title: str = "", dial_only: Collection[int] = (), panels: int = 4, scale: float = 2.0
) -> bytes:
    """Draw a picture as a PNG file, with `scale` dots per pixel. Raises MissingPackage without matplotlib."""
    with needs_package("a topology as PNG", "matplotlib>=3.8"):
        from matplotlib.backends.backend_agg import FigureCanvasAgg  # noqa: PLC0415 - optional
        from matplotlib.figure import Figure  # noqa: PLC0415 - optional
    drawing = scene(schedule, title=title, dial_only=dial_only, panels=panels)
    figure = Figure(figsize=(drawing.width / 100, drawing.height / 100), facecolor=PAPER)
    FigureCanvasAgg(figure)  # pyplot would keep the figure in a global table
    axes = figure.add_axes((0, 0, 1, 1))
    axes.set(xlim=(0, drawing.width), ylim=(drawing.height, 0))
    axes.set_axis_off()
    for order, part in enumerate(drawing.parts):
        axes.add_artist(_artist(part, order))
    out = io.BytesIO()
    figure.savefig(out, format="png", dpi=100 * scale, metadata={"Software": None})
    return out.getvalue()


def _artist(part: Part, order: int) -> Artist:
    from matplotlib.lines import Line2D  # noqa: PLC0415 - optional
    from matplotlib.patches import Circle, Polygon  # noqa: PLC0415 - optional
    from matplotlib.patheffects import withStroke  # noqa: PLC0415 - optional
    from matplotlib.text import Text as Label  # noqa: PLC0415 - optional

    points = 0.72  # typographic points in a pixel of 1 / 100 inch
    match part:
        case Line((x1, y1), (x2, y2), width, opacity):
            return Line2D([x1, x2], [y1, y2], color=LINK, lw=width * points, alpha=opacity, zorder=order)
        case Shape(corners, fill):
            return Polygon(corners, facecolor=fill, zorder=order)
        case Dot(center, radius, fill, stroke):
            return Circle(center, radius, facecolor=fill, edgecolor=stroke, lw=2 * points, zorder=order)
        case Text((x, y), text, size, colour, anchor, bold):
            side = {"start": "left", "middle": "center", "end": "right"}[anchor]
            halo = [withStroke(linewidth=2.5 * points, foreground=PAPER)] if colour == INK else []
            label = Label(x, y, text, color=colour, ha=side, va="center", zorder=order, path_effects=halo)
            label.set_fontsize(size * points)
            label.set_fontweight("bold" if bold else "normal")
            return label


def save(schedule: Schedule, path: str | Path, *, title: str = "", dial_only: Collection[int] = ()) -> None:
    """Write the picture to a file in the format of its suffix, .svg or .png. Raises ConfigError for another suffix."""
    path = Path(path)
    if path.suffix == ".svg":
        path.write_text(svg(schedule, title=title, dial_only=dial_only), encoding="utf-8")
    elif path.suffix == ".png":
        path.write_bytes(png(schedule, title=title, dial_only=dial_only))
    else:
        raise ConfigError(f"a picture cannot be written as {path.name!r}; choose a name that ends in .svg or .png")


def layout(topology: Topology) -> Points:
    """Positions for all seats, depending on the graph.

    Trees spread from their root. Graphs that look alike from every seat are drawn as a circle, and grids as grids. For
    all others, distances in the picture approximate the number of hops.
    """
    if topology.is_tree:
        is_line = max(map(len, topology.adjacency)) <= 2
        return _fit(np.array([(seat, 0.0) for seat in range(topology.n)]) if is_line else _radial(topology))
    if topology.n <= 8 or _turns(topology):
        return _circle(topology.n)
    for columns in (c for c in range(2, topology.n // 2 + 1) if topology.n % c == 0):
        for family, bow in ((grid, 0.0), (torus, 0.3)):
            if topology.adjacency == family(topology.n, topology.n // columns).adjacency:
                return _fit(_rectangle(topology.n, columns, bow))
    return _fit(_stress(_hops(topology), _circle(topology.n)))


def _fit(points: Points) -> Points:
    centred: Points = points - (points.max(0) + points.min(0)) / 2
    radius = float(np.sqrt((centred**2).sum(1)).max())
    return centred / (radius or 1.0)


def _circle(n: int) -> Points:
    angles = np.arange(n) * math.tau / n - math.pi / 2  # seat 0 at the top, then clockwise
    return np.stack([np.cos(angles), np.sin(angles)], 1) if n > 1 else np.zeros((1, 2))


def _rectangle(n: int, columns: int, bow: float) -> Points:
    """Positions in rows and columns. They are curved, so that the links between a torus row's ends stay visible."""
    down, right = np.divmod(np.arange(n, dtype=np.float64), columns)
    lift = np.sin(math.pi * right / (columns - 1))
    push = np.sin(math.pi * down / (n // columns - 1))
    return np.stack([right + bow * push, down - bow * lift], 1)


def _turns(topology: Topology) -> bool:
    """Whether the graph stays the same if every seat's number is increased by one."""
    n = topology.n
    return all(
        topology.adjacency[(seat + 1) % n] == tuple(sorted((other + 1) % n for other in others))
        for seat, others in enumerate(topology.adjacency)
    )


def _radial(topology: Topology) -> Points:
    """Seat 0 in the middle, its descendants on rings around it.

    The width of a sector depends on its number of leaves.
    """
    order = list(topology.distances(0).items())
    leaves = dict.fromkeys(range(topology.n), 0)
    for seat, _ in reversed(order):
        leaves[seat] = leaves[seat] or 1
        above = topology.parent(seat)
        if above is not None:
            leaves[above] += leaves[seat]
    points = np.zeros((topology.n, 2))
    sector = {0: (0.0, math.tau)}
    for seat, depth in order:
        start, width = sector[seat]
        angle = start + width / 2 - math.pi / 2
        points[seat] = depth * math.cos(angle), depth * math.sin(angle)
        for child in topology.children(seat):
            share = width * leaves[child] / leaves[seat]
            sector[child] = (start, share)
            start += share
    return points


def _hops(topology: Topology) -> Points:
    two_way = Topology.from_edges(topology.n, topology.edges)
    hops = np.full((topology.n, topology.n), 0.0)
    for seat in range(topology.n):
        for other, distance in two_way.distances(seat).items():
            hops[seat, other] = distance
    hops[(hops == 0) & ~np.eye(topology.n, dtype=bool)] = hops.max() + 1  # distance between unconnected parts
    return hops


def _stress(hops: Points, start: Points, steps: int = 200) -> Points:
    """Stress majorization (E. Gansner, Y. Koren, S. North: "Graph Drawing by Stress Majorization", 2004).

    Each step reduces the sum over all pairs of (distance in the picture - hops)² / hops².
    """
    away = ~np.eye(len(hops), dtype=bool)
    weights = np.zeros_like(hops)
    weights[away] = hops[away] ** -2
    inverse = np.linalg.pinv(np.diag(weights.sum(1)) - weights)
    points = start * hops.max() / 2
    for _ in range(steps):
        apart = np.sqrt(((points[:, None] - points[None]) ** 2).sum(2)).clip(1e-6)
        pull = -weights * hops / apart
        np.fill_diagonal(pull, 0)
        np.fill_diagonal(pull, -pull.sum(1))
        points = inverse @ (pull @ points)
    found: Points = points
    return found
