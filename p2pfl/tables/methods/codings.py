"""Refuses sites that call a column by different names, or write its two values differently.

Either would change a model without an error. Texts are compared by the values that sites name. Numbers, and values
that are too rare to be named, are compared by a masked count of the sites that use each coding.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from itertools import combinations

import numpy as np

from p2pfl.data.expression_syntax import parse
from p2pfl.data.input_comparison import absence_notes, check_inputs, check_units, difference_notes, unit_notes
from p2pfl.data.names import FLAG_WORDS, lacking, listed, value_key
from p2pfl.data.site_table import Counts, SiteColumn, SiteTable
from p2pfl.errors import CourseError
from p2pfl.tables.methods.levels import is_truth_coded
from p2pfl.tables.methods.questions import AskedColumn, NamedColumn, SiteNames
from p2pfl.text import name_key

__all__ = ["check_coding", "check_column_names", "check_named_values", "codings_of", "compared_inputs", "naming_notes"]

_OF_CODING = "\2"
"""The prefix of a column's `_coding` in a sum."""


def check_column_names(sites: Sequence[tuple[str, Sequence[str]]]) -> None:
    """Raise CourseError if a site seems to have another name for a column. `sites`: their names and their columns."""
    keyed = [(site, {name_key(name): name for name in names}) for site, names in sites]
    holders = Counter(key for _, own in keyed for key in own)
    for (_, one), (site, other) in (pair for each in combinations(keyed, 2) for pair in (each, each[::-1])):
        unused = [key for key in other if key not in one]
        lacked = [key for key in one if key not in other] if unused else []
        if missing := [one[key] for key in lacked if 2 * holders[key] >= len(sites) or get_close_matches(key, unused)]:
            sentence = lacking(site or "a site", missing, [other[key] for key in unused])
            raise CourseError(f"{sentence}; if they are different columns, list them in data.drop")


def _refusal(column: str, how: str, *, label: bool) -> CourseError:
    """The refusal of a column, with its cures."""
    fix = "list all its classes in data.labels" if label else "list them all in data.categories"
    return CourseError(
        f"{'data.label' if label else 'column'} {column!r} is coded differently at the sites: {how}; write the same "
        f"values at all sites or, if they do mean different things, {fix}"
    )


def _by_name(sites: Sequence[SiteNames]) -> list[list[NamedColumn]]:
    """Each column in the versions of all sites that have it."""
    found = defaultdict(list)
    for column in (column for site in sites for column in site.columns):
        found[name_key(column.name)].append(column)
    return list(found.values())


def _other_namings(sites: Sequence[SiteNames]) -> dict[str, str]:
    """The columns whose two values have other names at some site, such as yes/no and Y/N, with words for that."""
    found: dict[str, str] = {}
    for versions in _by_name(sites):
        if is_truth_coded(versions):
            continue
        named = [{*map(value_key, each.values)} for each in versions]
        for one, other in combinations(named, 2) if max(map(len, named)) == 2 else ():
            usual = len(one | other) == 4 and max(named.count(one), named.count(other)) > 1
            if not one & other and (usual or (len(one | other) > 2 and one | other <= FLAG_WORDS)):
                found.setdefault(
                    versions[0].name, f"one has {listed(sorted(one))}, and another {listed(sorted(other))}"
                )
    return found


def check_named_values(sites: Sequence[SiteNames], label: str, derive: Mapping[str, str]) -> None:
    """Raise CourseError if the two values of a column have other names at some site.

    Crossed columns are exempt: sites that each have one arm of a trial share no combination of arm and sex.
    """
    crossed = {name_key(name) for name, text in derive.items() if parse(text).kind == "interaction"}
    for name, how in _other_namings(sites).items():
        if name_key(name) not in crossed:
            raise _refusal(name, how, label=name == label)


def naming_notes(sites: Sequence[SiteNames]) -> list[str]:
    """The same as notes, for a description of the data, in which such differences are to be seen."""
    return [f"column {name!r} seems to be coded differently: {how}" for name, how in _other_namings(sites).items()]


def compared_inputs(sites: Sequence[SiteNames], *, is_dealt: bool) -> list[str]:
    """Notes on the columns that expressions read. Raises CourseError if sites have other codings or units.

    `is_dealt`: whether all rows come from one table, whose parts differ only by chance.
    """
    inputs = [site.inputs for site in sites]
    notes: list[str] = []
    if not is_dealt:
        check_inputs(inputs, CourseError)
        for versions in _by_name(sites):
            check_units(versions[0].name, (each.unit for each in versions), CourseError)
            notes += unit_notes(versions[0].name, [each.unit for each in versions])
        notes += difference_notes(inputs)
    notes += absence_notes(inputs, max(site.min_rows for site in sites))
    return list(dict.fromkeys(notes))


def codings_of(columns: Sequence[AskedColumn], table: SiteTable) -> dict[str, list[int]]:
    """The counts that a site adds for `check_coding`."""
    return {_OF_CODING + each.name: [*map(int, _coding(each, table.columns[each.name]))] for each in columns}


def _coding(asked: AskedColumn, column: SiteColumn) -> list[bool]:
    """Whether a site has the usual two values, two that replace them, any others, or numbers in place of texts."""
    cells = np.unique(column.cells[~np.isnan(column.cells)])
    few = SiteColumn(cells[:3], column.values).as_categories()
    values = {value_key((few.values or ())[int(cell)]) for cell in few.cells}
    usual = values == ({*map(value_key, column.listed)} or {"0", "1"}) and len(cells) == 2
    replaced = len(cells) == len(column.listed) == 2 if column.listed else values in ({"1", "2"}, {"-1", "1"})
    as_numbers = len(cells) > 0 and column.values is None and asked.values is not None
    as_numbers = as_numbers and not _are_truths(asked, column)
    return [usual, replaced and not usual, len(cells) > 1 and not (usual or replaced), as_numbers]


def _are_truths(asked: AskedColumn, column: SiteColumn) -> bool:
    """Whether the 0 and 1 of a site stand for the False and True of others."""
    is_flag = sorted(value.lower() for value in asked.values or ()) == ["false", "true"]
    return is_flag and bool(np.isin(column.cells[~np.isnan(column.cells)], (0, 1)).all())


def check_coding(columns: Sequence[AskedColumn], counts: Mapping[str, Counts], label: str) -> None:
    """Raise CourseError if the totals of `_coding` show that sites differ."""
    for name in (each.name for each in columns if _OF_CODING + each.name in counts):
        usual, replaced, others, as_numbers = counts[_OF_CODING + name].tolist()
        if as_numbers:
            raise CourseError(
                f"column {name!r} has numbers at some sites, and texts at others; write the same values at all sites, "
                "list texts for unknown values in data.missing_values, or list the column in data.drop"
            )
        if usual and replaced and not others:
            raise _refusal(name, "each has two values, but not the same, as 0/1 and 1/2", label=name == label)
