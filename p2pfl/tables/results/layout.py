"""Places the marks of a result's pictures on their axes, as shares of the width. The terminal and the pages draw them.

A result may come from a peer, so a picture has a limited number of marks, and none outside its axes.
"""

import math
from bisect import bisect_right
from dataclasses import dataclass
from statistics import median

from p2pfl.tables.results.shown import MAX_BARS, Bars, Estimate, ForestPlot, StepCurve, StepCurves, worded

__all__ = ["BarLayout", "CurveLayout", "ForestLayout", "ForestRow", "ShareSteps", "short_number", "ticks"]

_MAX_ESTIMATES, _MAX_CURVES, _MAX_STEPS = 200, 8, 500
_HUGE = 1e100
_FAR = 20  # times the usual reach of the intervals; one that goes further is cut, so that the others stay visible
_MERGED = "Steps are merged, so a straight line joins the known points, and the band covers any path between them."

Ticks = list[tuple[float, str]]
"""The places on an axis that have a label."""


def ticks(least: float, most: float, about: int = 5) -> list[float]:
    """Choose tick values that cover the range from `least` to `most`, in steps of 1, 2 or 5 times a power of ten.

    >>> ticks(0.12, 0.97)
    [0.0, 0.2, 0.4, 0.6, 0.8, 1.0]
    >>> ticks(3, 3)
    [2.0, 3.0, 4.0]
    """
    if most <= least:
        wide = abs(least) or 1.0
        least, most, about = least - wide / 3, most + wide / 3, 2
    rough = (most - least) / about
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= rough * 0.999)
    first, last = math.floor(least / step + 1e-9), math.ceil(most / step - 1e-9)
    digits = max(0, -math.floor(math.log10(step)))
    return [round(number * step, digits) for number in range(first, last + 1)]


def short_number(value: float) -> str:
    """Format a number briefly.

    >>> [short_number(each) for each in (1500000.0, 0.25, 0.0, 20000.0, 1e30)]
    ['1.5M', '0.25', '0', '20k', '1e+30']
    """
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e4, "k")):
        if size <= abs(value) < 1e15:
            return f"{value / (1e3 if letter == 'k' else size):g}{letter}"
    return f"{value:g}"


def _within(value: float, least: float = 0.0, most: float = 1.0) -> float:
    return least if math.isnan(value) else max(least, min(most, value))


def _left_out(count: int, what: str) -> str:
    return f"{count:,} more {what}{'s are' if count > 1 else ' is'} not drawn." if count > 0 else ""


@dataclass(frozen=True, slots=True)
class ForestRow:
    """An estimate on its axis. An end of its interval is below 0 or above 1 if it is cut."""

    name: str
    text: str
    low: float
    value: float
    high: float
    clear: bool  # whether the interval leaves out the value of no effect


@dataclass(frozen=True, slots=True)
class ForestLayout:
    """The rows of a forest plot. `reference`: the place of no effect."""

    rows: list[ForestRow]
    ticks: Ticks
    reference: float
    note: str

    @classmethod
    def of(cls, plot: ForestPlot) -> ForestLayout:
        estimates = [each for each in plot.estimates if not math.isnan(each.value)][:_MAX_ESTIMATES]
        scaled = [[_scaled(value, plot) for value in (each.low, each.value, each.high)] for each in estimates]
        reaches = [max(map(abs, each)) for each in scaled]
        limit = max(1.0, _FAR * median(reaches or [0.0])) if plot.ratios else _HUGE
        ends = [0.0, *(value for each in scaled for value in each if abs(value) < limit)]
        marks = (_ratio_ticks if plot.ratios else _inner_ticks)(min(ends), max(ends))
        first, last = (min(*ends, _scaled(marks[0], plot)), max(*ends, _scaled(marks[-1], plot)))

        def place(value: float) -> float:
            return _within((value - first) / (last - first), -1.0, 2.0)

        rows = [
            ForestRow(each.name, _interval(each, plot), place(low), place(value), place(high), low > 0 or high < 0)
            for each, (low, value, high) in zip(estimates, scaled, strict=True)
        ]
        labels = [(place(_scaled(mark, plot)), short_number(mark)) for mark in marks]
        return cls(rows, labels, place(0.0), _left_out(len(plot.estimates) - len(rows), "term"))


def _scaled(value: float, plot: ForestPlot) -> float:
    if plot.ratios:
        return math.log10(_within(value, 1 / _HUGE, _HUGE))
    return 0.0 if abs(value) < 1 / _HUGE else _within(value, -_HUGE, _HUGE)


def _inner_ticks(least: float, most: float) -> list[float]:
    return [mark for mark in ticks(least, most, 6) if least <= mark <= most or least == most]


def _ratio_ticks(least: float, most: float) -> list[float]:
    """At most seven round ratios that cover a range of logarithms, which includes 0.

    >>> _ratio_ticks(-0.2, 0.9), _ratio_ticks(-0.01, 0.03), _ratio_ticks(-2.5, 1.2)
    ([0.5, 1.0, 2.0, 5.0, 10.0], [0.95, 1.0, 1.05, 1.1], [0.001, 0.01, 0.1, 1.0, 10.0, 100.0])
    """
    if most - least < 0.4:
        return ticks(10**least, max(10**most, 10**least + 1e-4), 4)
    for factors in ((1, 2, 5), (1, 3), (1,)):
        every = [factor * 10.0**power for power in range(math.floor(least), math.ceil(most) + 1) for factor in factors]
        first = max(0, bisect_right(every, 10**least * (1 + 1e-9)) - 1)
        if len(found := every[first : bisect_right(every, 10**most * (1 - 1e-9)) + 1]) <= 7:
            return found
    return [10.0**power for power in ticks(least, most, 4)]


def _interval(estimate: Estimate, plot: ForestPlot) -> str:
    """An estimate and its interval, with the same decimals: two, or as many as the interval needs."""
    values = (estimate.value, estimate.low, estimate.high)
    finest = min((estimate.high - estimate.low) / 2, estimate.low if plot.ratios else math.inf)
    if 1e-5 < finest < 1e6 and all(abs(each) < 1e6 for each in values):
        decimals = max(2 * (finest < 100), 1 - math.floor(math.log10(finest)))
        value, low, high = (f"{each:,.{decimals}f}" for each in values)
    else:
        value, low, high = map(worded, values)
    return f"{value} ({low} to {high})"


@dataclass(frozen=True, slots=True)
class ShareSteps:
    """A curve whose times are places on the axis. Each step is its time, and the low, middle and high share."""

    name: str
    steps: list[tuple[float, float, float, float]]
    sloped: bool  # whether the middle goes straight to the next step

    def at(self, place: float) -> tuple[float, float, float]:
        """The low, middle and high share at a place."""
        following = bisect_right(self.steps, place, key=lambda step: step[0])
        time, low, middle, high = self.steps[following - 1]
        if self.sloped and following < len(self.steps):
            end, _, then, _ = self.steps[following]
            middle += (then - middle) * (place - time) / (end - time)
        return low, middle, high


@dataclass(frozen=True, slots=True)
class CurveLayout:
    """Step curves that begin at time 0."""

    curves: list[ShareSteps]
    ticks: Ticks
    note: str

    @classmethod
    def of(cls, picture: StepCurves) -> CurveLayout:
        curves = picture.curves[:_MAX_CURVES]
        longest = max((time for curve in curves for time in curve.times if 1 / _HUGE < time < _HUGE), default=1.0)
        marks = [mark for mark in ticks(0.0, longest, 6) if mark <= longest]
        return cls(
            [_steps(curve, longest, merged=picture.merged, start=1.0 - picture.rising) for curve in curves],
            [(mark / longest, short_number(mark)) for mark in marks],
            f"{_MERGED * picture.merged} {_left_out(len(picture.curves) - len(curves), 'curve')}".strip(),
        )


def _steps(curve: StepCurve, longest: float, *, merged: bool, start: float) -> ShareSteps:
    every = zip(curve.times, curve.low, curve.values, curve.high, strict=False)
    steps = [(_within(time / longest), _within(low), _within(value), _within(high)) for time, low, value, high in every]
    steps.sort(key=lambda step: step[0])
    last_of_each = {round(step[0] * _MAX_STEPS): step for step in steps}
    steps = [(0.0, start, start, start), *last_of_each.values()]
    if merged:  # the curve may have moved at any time before the next step, so the band reaches to that
        pairs = zip(steps, (*steps[1:], steps[-1]), strict=True)
        steps = [(time, min(low, then[1]), middle, max(high, then[3])) for (time, low, middle, high), then in pairs]
    return ShareSteps(curve.name, steps, merged)


@dataclass(frozen=True, slots=True)
class BarLayout:
    """The largest amounts. Each bar is its name, its amount or its share of all as text, and its length."""

    bars: list[tuple[str, str, float]]
    note: str

    @classmethod
    def of(cls, picture: Bars) -> BarLayout:
        amounts = [(name, _within(amount, 0.0, _HUGE)) for name, amount in picture.amounts.items()]
        amounts.sort(key=lambda each: -each[1])
        total, largest = sum(amount for _, amount in amounts), amounts[0][1] if amounts else 0.0
        if not picture.as_shares:
            bars = [(name, f"{amount:.3f}", amount / (largest or 1)) for name, amount in amounts[:MAX_BARS]]
            return cls(bars, f"These are the largest {MAX_BARS} of {len(amounts):,}." * (len(amounts) > MAX_BARS))
        bars = [(name, f"{amount / total:.1%}", amount / largest) for name, amount in amounts[:MAX_BARS] if total]
        rest = sum(amount for _, amount in amounts[MAX_BARS:])
        more = (
            f"The other {len(amounts) - len(bars):,} have {rest / total:.1%}." if total and amounts[MAX_BARS:] else ""
        )
        return cls(bars, more)
