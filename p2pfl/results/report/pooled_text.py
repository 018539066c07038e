"""Words the pooled numbers of a group, for a terminal and for the report."""

from collections.abc import Sequence

from p2pfl.host.monitoring.status import PooledCurve, PooledLoop, PooledPoint
from p2pfl.host.monitoring.words import number

__all__ = ["NUMBER_COLUMNS", "bars", "counted_rows", "loop_title", "number_cells", "unit_of"]

NUMBER_COLUMNS = ("last", "lowest", "highest")
_BARS = "▁▂▃▄▅▆▇█"
_MOST_BARS = 24


def unit_of(loop: PooledLoop) -> str:
    return "step" if loop.loop is None else "round"


def loop_title(loop: PooledLoop, loops: Sequence[PooledLoop]) -> str:
    """The title that tells a loop from the others of its run."""
    if len(loops) == 1:
        return "pooled numbers"
    if loop.loop is None:
        return "outside of rounds"
    return "in the rounds" if loops[0].loop == 1 else f"in loop {loop.loop}"


def number_cells(curve: PooledCurve, unit: str) -> list[str]:
    """One for each of NUMBER_COLUMNS."""
    points = curve.points
    chosen = points[-1], min(points, key=_value), max(points, key=_value)
    return [f"{number(point.value)} in {unit} {point.round:,}" for point in chosen]


def _value(point: PooledPoint) -> float:
    return point.value


def bars(curve: PooledCurve) -> str:
    """The curve as a line of characters. Each has the highest value of its stretch.

    >>> bars(PooledCurve("loss", [PooledPoint(n, value) for n, value in enumerate((8, 1, 4.5))]))
    '█▁▅'
    >>> bars(PooledCurve("constant", [PooledPoint(0, 130.4), PooledPoint(1, 130.40000000000006)]))
    '▁▁'
    """
    values = [point.value for point in curve.points]
    low, high = min(values), max(values)
    if number(low) == number(high):  # the rounding of a constant is no trend
        values = [low] * len(values)
    stretch = -(-len(values) // _MOST_BARS)
    shares = ((max(values[at : at + stretch]) - low) / (high - low or 1) for at in range(0, len(values), stretch))
    return "".join(_BARS[round(share * (len(_BARS) - 1))] for share in shares)


def counted_rows(loop: PooledLoop) -> list[list[str]]:
    """Each member, with the rounds that have it and those that lack it."""
    return [[member.name, _ranges(member.took_part), _ranges(member.missed)] for member in loop.members]


def _ranges(ranges: Sequence[tuple[int, int]]) -> str:
    return ", ".join(str(first) if first == last else f"{first} to {last}" for first, last in ranges) or "none"
