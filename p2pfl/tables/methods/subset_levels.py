"""Keeps the categories of a subset that enough persons have at all sites together, though at no single one.

A site also names the values that are frequent in its whole table, which tells nothing about the subset. If any of them
is frequent in no site's subset, the stage `levels` adds up its persons. Those with too few stay without a name.
"""

from collections.abc import Sequence

import msgspec
import numpy as np

from p2pfl.data.names import matches, places_of
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.levels import united_values
from p2pfl.tables.methods.questions import MAX_CATEGORIES, AskedColumn, Enquiry, NamedColumn, SiteNames
from p2pfl.tables.methods.totals import KnownTotals, decoded
from p2pfl.tables.sums.method import UnmaskedAnswer
from p2pfl.tables.variables.persons import persons_at
from p2pfl.text import name_key

__all__ = ["ask_levels", "level_summand", "open_levels", "take_levels"]


def open_levels(sites: Sequence[SiteNames]) -> dict[str, list[str]]:
    """By column, the values that sites name only for their whole tables. There are none without a subset."""
    if any(site.whole is None for site in sites):
        return {}
    whole = [column for site in sites for column in site.whole or ()]
    subsets = [column for site in sites for column in site.columns]
    found = {}
    for key, name in {name_key(column.name): column.name for column in whole}.items():
        named = united_values([each for each in subsets if name_key(each.name) == key])
        values = united_values([each for each in whole if name_key(each.name) == key])
        if unnamed := [value for value, place in zip(values, places_of(values, named), strict=True) if place < 0]:
            found[name] = unnamed[:MAX_CATEGORIES]
    return found


def ask_levels(known: KnownTotals, told: Sequence[UnmaskedAnswer]) -> bool:
    """Begin the stage `levels` after the stage `names`, if it is needed. Returns whether it is."""
    levels = open_levels([decoded(each, SiteNames) for each in told])
    if levels:
        known.told = [(each.site, each.content) for each in told]
        known.asked.stage = "levels"
        known.asked.columns = [AskedColumn(name=name, values=values) for name, values in levels.items()]
    return bool(levels)


def level_summand(asked: Enquiry, table: SiteTable, *, complete: bool = False) -> Summand:
    """The persons of each value. `complete`: only in the rows without a missing cell. Raises CourseError."""
    own = matches((column.name for column in asked.columns), table.columns)
    if len(own) != len(asked.columns):
        raise CourseError("the question is about columns that this site does not have")
    if complete:
        has_gap = np.isnan(np.array([column.cells for column in table.columns.values()])).any(0)
        table = table.take(np.flatnonzero(~has_gap))
    counts = {}
    for column in asked.columns:
        values = column.values or []
        places = table.columns[own[column.name]].places(values)
        counts[column.name] = persons_at(table.persons, places, len(values) + 2)[: len(values)]
    return Summand(counts)


def take_levels(known: KnownTotals, total: Total) -> list[UnmaskedAnswer]:
    """End the stage `levels`. Returns the answers of the stage `names`, with the values that have enough persons."""
    asked = known.asked
    told = [UnmaskedAnswer(site, content) for site, content in known.told]
    sites = [decoded(each, SiteNames) for each in told]
    least = max(1, asked.min_rows, *(site.min_rows for site in sites))
    enough = {}
    for each in asked.columns:
        counted = zip(each.values or (), total.counts[each.name], strict=True)
        enough[name_key(each.name)] = [value for value, persons in counted if persons >= least]
    for site in sites:
        whole = {column.name: column for column in site.whole or ()}
        for column in site.columns:
            if column.name in whole and (values := enough.get(name_key(column.name))):
                _widen(column, whole[column.name], values)
    known.told = []
    asked.stage = "names"
    asked.columns = []
    return [UnmaskedAnswer(each.site, msgspec.msgpack.encode(site)) for each, site in zip(told, sites, strict=True)]


def _widen(column: NamedColumn, whole: NamedColumn, enough: list[str]) -> None:
    """Add these values to a site's column, with the order and the codes that it declares for them."""
    added = [value for value, place in zip(whole.values, places_of(whole.values, enough), strict=True) if place >= 0]
    column.values = sorted([*dict.fromkeys([*column.values, *added])][:MAX_CATEGORIES])
    column.order = [value for value in whole.order if value in column.values] or column.order
    column.codes = {value: code for value, code in whole.codes.items() if value in column.values} or column.codes
    column.apart = whole.apart or column.apart
