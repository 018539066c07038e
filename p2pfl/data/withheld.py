"""Keeps values of categories and classes out of a description of data, and matches such a description to own data.

A placeholder stands for a withheld value, so that all hosts still build the same model. Values are in sorted order.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING

from p2pfl.data.names import in_order
from p2pfl.data.persons import persons_by_code
from p2pfl.data.schema import NO_LINK, DataSchema, is_withheld, placeholder
from p2pfl.data.specs import DataSpec, calendar_columns

if TYPE_CHECKING:
    from p2pfl.data.dataset import Dataset

__all__ = ["Values", "guesses", "matched", "unlisted_values", "withhold"]

Values = Mapping[str | None, Sequence[str]]
"""Values by the name of their column. None stands for the classes."""


def unlisted_values(dataset: Dataset, spec: DataSpec, may_leave: Callable[[str, str, int], bool]) -> Values:
    """The values that the course does not list, and for which `may_leave(column, value, rows)` is false."""
    found: dict[str | None, list[str]] = {}
    for column, value, rows in _counted(dataset, spec):
        if not may_leave(spec.label if column is None else column, value, rows):
            found.setdefault(column, []).append(value)
    return found


def _counted(dataset: Dataset, spec: DataSpec) -> Iterator[tuple[str | None, str, int]]:
    """Each value that was found in the data, with its column and the number of its rows or persons."""
    found = [name for name in dataset.classes if name != NO_LINK]  # that one is no value of the data
    numbered = found == [*map(str, range(len(found)))]  # tells no more than the model's shape
    if not (spec.labels or numbered):
        persons = None if dataset.persons is None else dataset.persons.numpy()
        counts = persons_by_code(dataset.y.flatten().long().numpy(), len(dataset.classes), persons)
        yield from ((None, name, rows) for name, rows in zip(dataset.classes, counts, strict=True) if name != NO_LINK)
    for column in dataset.columns:
        if column.kind == "categories" and not (calendar_columns(spec) | spec.categories).get(column.name):
            yield from ((column.name, *each) for each in zip(column.values, column.rows, strict=True))


def withhold(kind: DataSchema, values: Values) -> DataSchema:
    """The description with a placeholder for each of these values."""
    classes = {value: placeholder(number) for number, value in enumerate(values.get(None, ()), 1)}
    features = {
        f"{column}={value}": f"{column}={placeholder(number)}"
        for column, withheld in values.items()
        for number, value in enumerate(withheld, 1)
        if column is not None
    }
    return _renamed(kind, features, classes)


def matched(kind: DataSchema, dataset: Dataset) -> tuple[DataSchema, list[str]]:
    """The description with values of these data for its placeholders, and a note for each column with such a guess.

    A value takes the placeholder that has its place in the sorted order, if that leaves no choice.
    """
    classes, notes = guesses(kind.classes, dataset.classes), []
    features: dict[str, str] = {}
    if classes:
        notes.append(_note("the classes", classes, "data.labels"))
    for column in (each for each in dataset.columns if each.kind == "categories"):
        start = f"{column.name}="
        theirs = [name.removeprefix(start) for name in kind.features if name.startswith(start)]
        if found := guesses(theirs, column.values):
            features |= {start + unknown: start + value for unknown, value in found.items()}
            notes.append(_note(f"column {column.name!r}", found, "data.categories"))
    return _renamed(kind, features, classes), notes


def guesses(theirs: Sequence[str], own: Sequence[str]) -> dict[str, str]:
    """Own values by the placeholders that they take.

    >>> guesses(["a", placeholder(1), "m", placeholder(2)], ["a", "z"])
    {'(withheld 2)': 'z'}
    """
    named = {value for value in theirs if not is_withheld(value)}
    if len(named) == len(theirs) or named.issuperset(own):
        return {}
    every = own if named.issubset(own) else in_order({*named, *own})  # a file may declare the order of its classes
    free = dict(_gaps(every, named))
    gaps = ((unknown, free.get(before, [])) for before, unknown in _gaps(theirs, named))
    return {
        a: b for unknown, values in gaps if len(unknown) == len(values) for a, b in zip(unknown, values, strict=True)
    }


def _gaps(values: Sequence[str], named: set[str]) -> Iterator[tuple[str | None, list[str]]]:
    """Each run of values that are not named, with the named one before it."""
    before = None
    for is_named, run in groupby(values, named.__contains__):
        if is_named:
            *_, before = run
        else:
            yield before, list(run)


def _renamed(kind: DataSchema, features: Mapping[str, str], classes: Mapping[str, str]) -> DataSchema:
    return replace(
        kind,
        features=tuple(features.get(name, name) for name in kind.features),
        classes=tuple(classes.get(name, name) for name in kind.classes),
    )


def _note(where: str, found: Mapping[str, str], setting: str) -> str:
    values = ", ".join(map(repr, [*found.values()][:8]))
    return (
        f"another site withholds rare values of {where}, and this host assumes by their order that they are {values}; "
        f"to be sure, list all values in {setting}"
    )
