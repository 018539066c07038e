"""The tables and pictures in which people see the result of a method on tables, as plain data.

Every text is plain text, and may contain names that sites chose. Whoever prints or draws it escapes it.
"""

import math

from msgspec import Struct

from p2pfl.host.monitoring.elements import TextTable

__all__ = [
    "MAX_BARS", "Bars", "Estimate", "ForestPlot", "Picture", "ShownResult", "StepCurve", "StepCurves", "worded",
]  # fmt: skip

MAX_BARS = 20
"""Only so many amounts of `Bars` are drawn."""
_DIGITS = 4


class Estimate(Struct, frozen=True):
    """A value with its interval."""

    name: str
    value: float
    low: float
    high: float


class ForestPlot(Struct, frozen=True, tag="forest"):
    """Estimates with their intervals, one below the other. Leave out the intercept, which has another scale."""

    title: str
    axis: str
    """The kind of the values, such as "odds ratio"."""
    estimates: list[Estimate]
    ratios: bool = False
    """Whether the values are ratios. The axis is then logarithmic, and its line is at 1 instead of 0."""


class StepCurve(Struct, frozen=True):
    """A share that is 1 at time 0, and takes each of `values` at its time. The band is from `low` to `high`."""

    name: str
    times: list[float]
    values: list[float]
    low: list[float]
    high: list[float]


class StepCurves(Struct, frozen=True, tag="steps"):
    """Survival curves. Each ends at its last time."""

    title: str
    axis: str
    """The name of the time."""
    curves: list[StepCurve]
    merged: bool = False
    """Whether a step has the events of all times since the step before. The curve is then known only at its times."""
    rising: bool = False
    """Whether the shares are 0 at time 0 instead, as for cumulative incidence."""


class Bars(Struct, frozen=True, tag="bars"):
    """Amounts that are not negative, such as the importance of columns. They are drawn largest first."""

    title: str
    amounts: dict[str, float]
    as_shares: bool = True
    """Whether each is labelled with its share of the sum, or as it is."""


Picture = ForestPlot | StepCurves | Bars


class ShownResult(Struct, frozen=True):
    """All that people see of a result."""

    sentence: str
    """The headline, such as "740 rows of 4 sites"."""
    legend: str = ""
    notes: list[str] = []
    tables: list[TextTable] = []
    pictures: list[Picture] = []


def worded(value: float | None, deviation: float | None = None) -> str:
    """A number with four digits, or with as many more as its whole part and its deviation need.

    >>> [worded(*each) for each in ((53.09729,), (1234567.8,), (2019.512, 0.5), (0.0,), (2.5e-9,), (None,))]
    ['53.1', '1,234,568', '2,019.51', '0', '2.5e-09', '']
    """
    if value is None or not math.isfinite(value):
        return "" if value is None else str(value)
    size = math.log10(abs(value)) if value else 0.0
    digits = max(_DIGITS, math.floor(size) + 1 if size < 15 else 0)
    if deviation and math.isfinite(deviation):
        digits = max(digits, math.floor(size) - math.floor(math.log10(abs(deviation))) + 2)
    return f"{value:,.{min(digits, 15)}g}"
