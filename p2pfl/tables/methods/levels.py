"""Unites the categories that the sites name, in the order that their files declare."""

from collections.abc import Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise, product

from p2pfl.data.names import code_name, in_order, is_number, listed, names_codes, one_spelling, places_of, told_apart
from p2pfl.errors import CourseError
from p2pfl.tables.methods.questions import NamedColumn

__all__ = ["check_codes", "check_event", "is_truth_coded", "united_values"]


def united_values(versions: Sequence[NamedColumn]) -> list[str]:
    """The values that any site names. They are sorted, unless sites declare an order on which they agree."""
    apart = {key for column in versions for key in (*told_apart(column.values), *column.apart)}
    values = in_order(one_spelling((value for column in versions for value in column.values), apart))
    if is_truth_coded(versions):
        values = [value for value in values if not is_number(value)]
    order = TopologicalSorter[int](dict.fromkeys(range(len(values)), ()))
    for earlier, later in _precedences(versions, values):
        order.add(later, earlier)
    try:
        order.prepare()
    except CycleError:
        return values
    ready: list[int] = []
    found = []
    while order.is_active():
        ready = sorted([*ready, *order.get_ready()])
        found.append(values[ready[0]])
        order.done(ready.pop(0))
    return found


def is_truth_coded(versions: Sequence[NamedColumn]) -> bool:
    """Whether some sites have False and True, and the others the same or 0 and 1."""
    keys = {value.lower() for column in versions for value in column.values}
    is_mixed = any(len({*map(is_number, column.values)}) > 1 for column in versions)
    return {"false", "true"} <= keys <= {"false", "true", "0", "1"} and not is_mixed


def _precedences(versions: Sequence[NamedColumn], values: Sequence[str]) -> set[tuple[int, int]]:
    """The pairs of places among `values` of which a site declares that the first comes before the second."""
    orders = [column.order for column in versions]
    codes = {label: code for column in versions for label, code in column.codes.items()}
    if len(set(codes.values())) == len(codes) and all(each.codes.items() <= codes.items() for each in versions):
        orders.append(sorted(codes, key=codes.__getitem__))  # one codebook, of which each site may name a part
    places = ([place for place in places_of(order, values) if place >= 0] for order in orders)
    return {(earlier, later) for own in places for earlier, later in pairwise(own) if earlier != later}


def check_event(versions: Sequence[NamedColumn]) -> None:
    """Raise CourseError if sites declare the order of an outcome's two values, but that leaves the event open."""
    values = united_values(versions)
    if len(values) == 2 and any(column.order for column in versions) and len(_precedences(versions, values)) != 1:
        raise CourseError(
            f"the codes of {versions[0].name!r} at the sites do not tell which of {listed(values)} is the event; name "
            "it in course.event"
        )


def check_codes(name: str, versions: Sequence[NamedColumn]) -> None:
    """Raise CourseError if some site has codes in place of labels, or if codes are used and mean different things."""
    for one, other in product((each for each in versions if each.codes), versions):
        labels = {code: label for label, code in one.codes.items() if label != code_name(code)}
        has_codes = other.has_numbers or (not other.codes and names_codes(other.values, labels))
        if one.kind == "categories" and labels and has_codes and not is_truth_coded(versions):
            raise CourseError(
                f"column {name!r} has labels such as {listed(one.values[:2])} at some sites, and numbers without "
                "labels at others; label them alike at all sites or, if the codes agree, list these in data.categories "
                "or data.labels"
            )
        if one.kind == other.kind == "number":
            _check_meanings(name, one, other)


def _check_meanings(name: str, one: NamedColumn, other: NamedColumn) -> None:
    theirs = list(other.codes.values())
    for (label, code), place in zip(one.codes.items(), places_of(one.codes, list(other.codes)), strict=True):
        if place >= 0 and theirs[place] != code:
            raise CourseError(
                f"column {name!r} is coded differently at the sites: {label!r} is {code:g} at one, and "
                f"{theirs[place]:g} at another; give it the same codes at all sites"
            )
