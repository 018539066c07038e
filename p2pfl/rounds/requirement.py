"""Requirements: an option or an algorithm can require values for other fields of a course file."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

__all__ = ["ABOVE_ZERO", "SET", "UNSET", "USUAL", "Requirement", "Values", "including", "only", "other_than"]


@dataclass(frozen=True, slots=True)
class Values:
    """The values that a field may have. `text` lists them for a person."""

    allow: Callable[[Any], bool]
    text: str


SET = Values(bool, "given")
"""Any value except false, zero and empty. For a table: anything but the defaults."""
UNSET = Values(lambda value: not value, "left out")
"""The opposite of SET."""
USUAL = Values(lambda changed: not changed, "its default")
"""The default of a field, or of each field of a table; see idle_table.py."""


def only(*values: object) -> Values:
    """These values and no others.

    >>> only("server", "none").text, only("last").allow("best")
    ("'server' or 'none'", False)
    """
    return Values(lambda value: value in values, " or ".join(map(repr, values)))


def other_than(excluded: object, text: str = "") -> Values:
    """All values but this one."""
    return Values(lambda value: value != excluded, text or f"another than {excluded!r}")


ABOVE_ZERO = Values(lambda value: value > 0, "a number above 0")


def including(value: object) -> Values:
    """Lists that have this value."""
    return Values(lambda values: value in values, f"with {value!r}")


@dataclass(frozen=True, slots=True)
class Requirement:
    """If all fields of `when` have their values, all fields of `needs` must have theirs, too.

    Fields are written as in a course file: `course.keep`. A table without a field name, such as `compress`, is SET
    unless it is as by default. `algorithm.NAME` is a declaration of the algorithm: see Algorithm and Traits.
    """

    when: Mapping[str, Values]
    needs: Mapping[str, Values]
    why: str
    unless: Mapping[str, Values] | None = None
    """If all these fields have their values, the requirement does not apply."""
