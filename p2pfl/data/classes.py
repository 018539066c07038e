"""Unites the classes of several sites in one order. Nothing here needs torch."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from p2pfl.data.names import in_order, places_of
from p2pfl.data.schema import NO_LINK, DataSchema, is_withheld
from p2pfl.data.withheld import guesses

__all__ = ["are_class_numbers", "named", "union", "united_classes"]

Names = Sequence[str]


def are_class_numbers(classes: Names) -> bool:
    """Whether each class is named by the number of its output."""
    return list(classes) == [str(number) for number in range(len(classes))]


def named(values: Names) -> list[str]:
    """The values that are no placeholders."""
    return [value for value in values if not is_withheld(value)]


def union(lists: Sequence[Names], order: Callable[[Iterable[str]], list[str]] = in_order) -> list[str]:
    """The named values of all lists: in the order of the first list if that has them all, and otherwise sorted."""
    first, *others = map(named, lists)
    found = list(first)
    for values in others:
        found += [value for value, place in zip(values, places_of(values, found), strict=True) if place < 0]
    return first if found == first else order(found)


def united_classes(kind: DataSchema, others: Sequence[Names]) -> tuple[str, ...]:
    """The classes of a description, with those that other sites name. A class keeps its first spelling.

    >>> united_classes(DataSchema(classes=("1", "2"), shape=(3, 8, 8)), [("10", "2")])
    ('1', '10', '2')
    """
    if not kind.classes:
        return ()
    if kind.class_values and kind.classes[0] == NO_LINK:  # beside it, numbered relations would be sorted as texts
        relations = [[name for name in each if name != NO_LINK] for each in others]
        return (NO_LINK, *united_classes(replace(kind, classes=kind.classes[1:]), relations))
    lists = [kind.classes, *others]
    longest = max(lists, key=len)
    if all(map(are_class_numbers, lists)):
        return tuple(longest)
    if not kind.features and (declared := _common_order(lists)):
        return declared
    are_folders = len(kind.shape) == 3 and not kind.class_values
    classes = union(lists, sorted if are_folders else in_order)  # torchvision puts the folder 10 before 2
    known = guesses(longest, classes)
    filled = [known.get(name, name) for name in longest]
    if len(filled) > len(classes) and -1 not in places_of(classes, filled):
        return tuple(filled)  # no site may name one of them, so it keeps its placeholder
    return tuple(classes)


def _common_order(lists: Sequence[Names]) -> tuple[str, ...]:
    """The list that all sites have, if each has withheld other parts of it; else nothing.

    A torch Dataset may declare all classes in an order of its own, also those of which a site has no examples.
    """
    if len({*map(len, lists)}) > 1:
        return ()
    names = [set(named(each)) for each in zip(*lists, strict=True)]
    if any(len(each) != 1 for each in names):
        return ()
    classes = tuple(each.pop() for each in names)
    return classes if len(set(classes)) == len(classes) else ()
