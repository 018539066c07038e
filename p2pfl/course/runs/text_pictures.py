"""Draws the pictures of a result with ASCII characters, for a terminal or a log."""

from collections.abc import Sequence

from rich.cells import cell_len, set_cell_size

from p2pfl.tables.results.layout import BarLayout, CurveLayout, ForestLayout
from p2pfl.tables.results.shown import Bars, ForestPlot, Picture, StepCurves
from p2pfl.text import one_line

__all__ = ["picture_lines"]

_NAME, _WIDTH = 30, 45  # characters; together they fit 80 columns
_CURVE_WIDTH, _CURVE_HEIGHT = 66, 13
_SIGNS = "#o+x=%@~"


def picture_lines(picture: Picture) -> list[str]:
    """The lines of a picture, with its title; none if it is empty."""
    if isinstance(picture, ForestPlot):
        lines = _forest(picture)
    else:
        lines = _bars(picture) if isinstance(picture, Bars) else _curves(picture)
    return [one_line(picture.title), *(line.rstrip() for line in lines if line), ""] if lines else []


def _named(rows: Sequence[tuple[str, str]]) -> list[str]:
    """Each text after its name. A long name loses its middle, because a category is at its end."""
    names = [one_line(name) for name, _ in rows]
    names = [name if len(name) <= _NAME else f"{name[: _NAME // 2 - 2]}...{name[1 - _NAME // 2 :]}" for name in names]
    width = min(_NAME, max(map(cell_len, names)))
    return [f"{set_cell_size(name, width)}  {text}" for name, (_, text) in zip(names, rows, strict=True)]


def _at(place: float, width: int) -> int:
    return round(max(0.0, min(1.0, place)) * (width - 1))


def _axis(ticks: Sequence[tuple[float, str]], width: int) -> str:
    line = ""
    for place, label in ticks:
        start = max(0, _at(place, width) - len(label) // 2)
        line = f"{line:{start}}{label}" if start > len(line) or not line else line
    return line


def _forest(plot: ForestPlot) -> list[str]:
    layout, rows = ForestLayout.of(plot), []
    for row in layout.rows:
        low, high = _at(row.low, _WIDTH), _at(row.high, _WIDTH)
        cells = ["-" if low <= at <= high else " " for at in range(_WIDTH)]
        cells[_at(layout.reference, _WIDTH)] = "|"
        cells[_at(row.value, _WIDTH)] = "*" if row.clear else "o"
        cells[0], cells[-1] = "<" if row.low < 0 else cells[0], ">" if row.high > 1 else cells[-1]
        rows.append((row.name, "".join(cells)))
    axis = [("", _axis(layout.ticks, _WIDTH)), ("", one_line(plot.axis).center(_WIDTH))]
    return [*_named([*rows, *axis]), layout.note] if rows else []


def _bars(picture: Bars) -> list[str]:
    layout = BarLayout.of(picture)
    rows = [(name, f"{share:>6} {'#' * round(length * (_WIDTH - 7))}") for name, share, length in layout.bars]
    return [*_named(rows), layout.note] if rows else []


def _curves(picture: StepCurves) -> list[str]:
    layout = CurveLayout.of(picture)
    cells = [[" "] * _CURVE_WIDTH for _ in range(_CURVE_HEIGHT)]
    for sign, curve in zip(_SIGNS, layout.curves, strict=False):
        for column in range(_at(curve.steps[-1][0], _CURVE_WIDTH) + 1):
            place = (column + 0.5) / (_CURVE_WIDTH - 1)
            low, middle, high = (_at(1 - share, _CURVE_HEIGHT) for share in curve.at(place))
            for row in cells[high : low + 1]:
                row[column] = row[column].replace(" ", ".")
            cells[middle][column] = sign
    shares = [f"{1 - at / (_CURVE_HEIGHT - 1):.0%}" * (at % 3 == 0) for at in range(_CURVE_HEIGHT)]
    lines = [f"{share:>4} |{''.join(row)}" for share, row in zip(shares, cells, strict=True)]
    lines += [
        " " * 6 + each for each in (_axis(layout.ticks, _CURVE_WIDTH), one_line(picture.axis).center(_CURVE_WIDTH))
    ]
    keys = [f"      {sign} {one_line(curve.name)}" for sign, curve in zip(_SIGNS, layout.curves, strict=False)]
    return [*lines, *keys, "      . the interval", layout.note] if keys else []
