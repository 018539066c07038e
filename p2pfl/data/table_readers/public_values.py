"""Proposes the ranges, categories and classes that a course with noise lists, without the values of a few persons."""

import math
from collections.abc import Collection, Iterator
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pfl.data.names import listed, matches
from p2pfl.data.persons import first_rows, persons_by_code
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.column import Column
from p2pfl.data.table_readers.decision import Decision
from p2pfl.data.table_readers.features import persons_of, read_columns
from p2pfl.errors import require

__all__ = ["public_values"]

_Numbers = npt.NDArray[np.float64]
_Persons = npt.NDArray[np.int64]
_MAX_DIGITS = 12  # of a range that is written as whole numbers
_UNCLEAR = r"^[+-]?[1-9]\d{0,2}[.,]\d{3}$"  # 1,250
_OWN = "They come from this table, without noise, and every site gets them."
_TEXTBOOK = "Public figures, such as those of a textbook, would reveal nothing."


def public_values(
    path: Path, spec: DataSpec, min_rows: int, *, clips: bool = False, counts_flags: bool = False
) -> list[Decision]:
    """The settings that stand in for statistics. They come from this table, unless `spec` has them.

    `clips`: whether values beyond a range are cut off; otherwise it only scales them. `counts_flags`: whether columns
    of 0 and 1 are categories. Raises ConfigError.
    """
    columns = read_columns(path, spec)
    keys, unit = persons_of(columns, spec), "persons" if spec.person else "rows"
    persons = np.arange(len(next(iter(columns.values())).cells)) if keys is None else keys
    ranges = {found: list(spec.ranges[name]) for name, found in matches(spec.ranges, columns).items()}
    has_classes = bool(spec.label) and spec.task != "regression"
    classes = _classes(columns[spec.label], persons, min_rows, unit) if has_classes and not spec.labels else []
    apart = (*filter(None, [spec.group, spec.person, spec.label * has_classes]), *ranges, *spec.drop)
    categories, rare = {}, []
    for name, column in ((name, each) for name, each in columns.items() if name not in apart):
        numbers = None if name in spec.categories else column.numbers()
        if counts_flags and numbers is not None and {*column.seen()} <= {"0", "1"}:
            categories[name] = ["0", "1"]
        elif numbers is None and (values := list(spec.categories.get(name, ())) or _common(column, persons, min_rows)):
            categories[name] = values
        elif numbers is not None and len(np.unique(persons[known := ~np.isnan(numbers)])) >= min_rows:
            ranges[name] = _range(numbers[known], persons[known], min_rows, clips=clips)
        else:
            few = f"column {name!r} has values of fewer than {min_rows} {unit}, too few to publish their range"
            require(name not in (spec.label, spec.time), f"{few}; give a public one with --data.ranges")
            rare.append(name)
    how = "Rounded means, plus and minus two deviations. Each is scaled to -2 to 2; values may lie outside."
    how = "Rounded outwards. Values outside count as the nearer end." if clips else how
    decisions = [
        Decision(
            "ranges", ranges, f"{how}\nThe extremes of fewer than {min_rows} {unit} are ignored.\n{_OWN}\n{_TEXTBOOK}"
        ),
        Decision(
            "categories", categories, f'The values of at least {min_rows} {unit}; others count as "other".\n{_OWN}'
        ),
        *_spellings(columns.values(), spec),
        Decision("labels", classes, f"The classes; add those of other sites.\n{_OWN}"),
        Decision("drop", rare and [*spec.drop, *rare], f"No value of {listed(rare)} is that of {min_rows} {unit}."),
    ]
    return [each for each in decisions if each.value or (each.field == "categories" and spec.categories)]


def _spellings(columns: Collection[Column], spec: DataSpec) -> Iterator[Decision]:
    """The settings for cells that only other cells explain. With noise, each is read on its own."""
    why = "With noise, no cell may decide how others are read. A site whose file differs gives its own."
    orders = {order for each in columns if each.dates is not None for order in each.dates.readings} - {""}
    if len(orders) == 1 and not spec.dates:
        yield Decision("dates", orders.pop(), why)
    numerals = (each.numerals for each in columns if each.numerals is not None)
    marks = {each.decimal for each in numerals if each.written.str.contains(_UNCLEAR).any()} & {".", ","}
    if len(marks) == 1 and not spec.decimal:
        yield Decision("decimal", marks.pop(), why)


def _classes(label: Column, persons: _Persons, least: int, unit: str) -> list[str]:
    if {*label.seen()} <= {"0", "1"}:  # both are listed, whichever occur
        return ["0", "1"]
    common = _common(label, persons, least)
    rare = f"fewer than {least} {unit} have the class {listed([each for each in label.seen() if each not in common])}"
    mend = "if all classes are public knowledge, list them with --data.labels"
    require(len(common) == len(label.seen()), f"data.label is {label.name!r}, and {rare}, which must not leave; {mend}")
    return common


def _common(column: Column, persons: _Persons, least: int) -> list[str]:
    """The values of a column that so many persons have."""
    seen = column.seen()
    counts = persons_by_code(column.codes(seen), len(seen), persons)
    return [value for value, count in zip(seen, counts, strict=True) if count >= least]


def _range(numbers: _Numbers, persons: _Persons, least: int, *, clips: bool) -> list[float]:
    """A range of round numbers. Values that `least` persons do not reach have no part in it.

    >>> ages = np.array([*range(20, 80), 117.0])
    >>> [_range(ages, np.arange(61), 10, clips=clips) for clips in (True, False)]
    [[20, 80], [10, 90]]
    """
    order = np.argsort(numbers)
    low, high = (numbers[way][np.sort(first_rows(persons[way]))[least - 1]] for way in (order, order[::-1]))
    if {low, high} <= {0, 1}:  # flags stay as they are
        return [0, 1] if clips else [-2, 2]
    if low >= high or len(np.unique(persons)) < 4 * least:  # most would lie outside, so only the magnitude is told
        size = float(f"1e{math.floor(math.log10(max(abs(low), abs(high)))) + 1}")
        return [-size if high < 0 else 0, size if low > 0 else 0]
    if not clips:
        _, places, rows = np.unique(persons, return_inverse=True, return_counts=True)
        usual, weights = numbers.clip(low, high), 1 / rows[places]  # each person counts once
        mean = np.average(usual, weights=weights)
        deviation = math.sqrt(np.average((usual - mean) ** 2, weights=weights))
        low, high = mean - 2 * deviation, mean + 2 * deviation
    power = math.floor(math.log10((high - low) / 4))
    ends = math.floor(low / 10**power), math.ceil(high / 10**power)
    return [end * 10**power if 0 <= power < _MAX_DIGITS else float(f"{end}e{power}") for end in ends]
