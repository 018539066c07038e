"""Compares the columns that the sites' expressions read. `sex == 'Male'` is false, without any error, for M."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import combinations, permutations

from p2pfl.data.input_columns import InputColumn
from p2pfl.data.names import FLAG_WORDS, coded_differently, listed, places_of, value_key
from p2pfl.errors import ConfigError

__all__ = ["absence_notes", "check_inputs", "check_units", "difference_notes", "unit_notes"]

_Sites = Sequence[Sequence[InputColumn]]
_OWN_COLUMN = "--column, or with `computed` in the site.toml of a standing site"
_SHOWN = 8  # constants in a note


def _by_column(sites: _Sites) -> Iterable[list[InputColumn]]:
    found = defaultdict(list)
    for columns in sites:
        for column in columns:
            found[column.name].append(column)
    return found.values()


def check_inputs(sites: _Sites, error: type[Exception] = ConfigError) -> None:
    """Raise `error` if an expression would mean one thing at one site, and another thing at another."""
    for versions in _by_column(sites):
        name = versions[0].name
        check_units(name, [each.unit for each in versions], error)
        for one, other in permutations(dict.fromkeys(versions), 2):
            how = _other_codes(one, other) or _other_flag(one, other, versions) or _other_texts(one, other, versions)
            how = how or _other_truths(one, other)
            if how:
                raise error(
                    f"column {name!r}, which an expression reads, is coded differently at the sites: {how}; write "
                    f"the same values at all sites, or recode it at one with {_OWN_COLUMN}; if they do mean "
                    "different things, list them all in data.categories"
                )


def check_units(name: str, units: Iterable[str], error: type[Exception]) -> None:
    """Raise `error` if sites have different units for a column. An empty one is unknown."""
    different = sorted({value_key(unit): unit for unit in units if unit}.values())
    if len(different) > 1:
        raise error(
            f"column {name!r} has different units at the sites, {listed(different)}; write the same at all sites, or "
            f"convert it at one with {_OWN_COLUMN}"
        )


def unit_notes(name: str, units: Collection[str]) -> list[str]:
    """A note if only some sites know the unit of a column."""
    if all(units) or not any(units):
        return []
    return [
        f"column {name!r} is in {max(units)!r} at some sites, and others name no unit; check that theirs is the same"
    ]


def _other_codes(one: InputColumn, other: InputColumn) -> str:
    places = places_of((label for label, _ in one.codes), [label for label, _ in other.codes])
    for (label, code), place in zip(one.codes, places, strict=True):
        if place >= 0 and (theirs := other.codes[place][1]) != code:
            return f"{label!r} is {code:g} at one, and {theirs:g} at another"
    return ""


def _other_truths(one: InputColumn, other: InputColumn) -> str:
    """Yes and no against codes such as 1 and 2. Without labels, an expression takes yes for 1."""
    if one.has_odd_truths and (one.kind, other.kind) in (("codes", "texts"), ("texts", "numbers")):
        return f"one has codes other than 1 and 0 for yes and no, and another has bare {other.kind}"
    has_truths = one.kind == "texts" and {*map(value_key, one.values)} in ({"no", "yes"}, {"false", "true"})
    return _both(one, other) if has_truths and other.kind == "numbers" and {*other.values} == {"1", "2"} else ""


def _other_flag(one: InputColumn, other: InputColumn, versions: Sequence[InputColumn]) -> str:
    """0/1 against 1/2. A third site with all three numbers shows that they are one scale, and so do equal labels."""
    mine, theirs = {*one.values}, {*other.values}
    if mine != {"0", "1"} or theirs not in ({"1", "2"}, {"-1", "1"}) or one.is_listed:
        return ""
    has_all = any(len(each.values) > 2 or (each.kind == "numbers" and not each.values) for each in versions)
    if has_all or {*one.codes} & {*other.codes} or mine ^ theirs <= {*one.sought}:
        return ""
    return _both(one, other)


def _other_texts(one: InputColumn, other: InputColumn, versions: Sequence[InputColumn]) -> str:
    """M/F against Male/Female, where the expressions know only the first."""
    if not _misses(one, other) or one.is_listed:
        return ""
    if one.has_numbers or other.has_numbers:
        may_be_rare = len(other.values) == 1  # 'yes' finds a 1, too
        return "" if one.has_numbers == other.has_numbers or may_be_rare else "one has texts, and another numbers"
    named = [{*map(value_key, each.values)} for each in versions]
    mine, theirs = ({*map(value_key, each.values)} for each in (one, other))
    is_usual = len(mine) == len(theirs) == 2 and max(named.count(mine), named.count(theirs)) > 1
    are_flags = len(mine | theirs) > 2 and mine | theirs <= FLAG_WORDS
    are_apart = bool(mine and theirs) and mine.isdisjoint(theirs) and (is_usual or are_flags)
    return _both(one, other) if are_apart or coded_differently(mine, theirs) else ""


def _misses(one: InputColumn, other: InputColumn) -> bool:
    """Whether the expressions find what they look for at one site, and nothing of it at the other."""
    return bool(one.found and other.kind and not other.found)


def _both(one: InputColumn, other: InputColumn) -> str:
    return f"one has {listed(one.values)}, and another {listed(other.values)}"


def difference_notes(sites: _Sites) -> Iterator[str]:
    """Notes on columns that may have another coding at some site, or may just have other rows there."""
    for versions in _by_column(sites):
        name, distinct = versions[0].name, list(dict.fromkeys(versions))
        yield from unit_notes(name, [each.unit for each in versions if each.kind])
        known = {value_key(value) for each in versions if each.found for value in each.values}
        for one, other in permutations(distinct, 2):
            odd = [value for value in other.values if value_key(value) not in known]
            if _misses(one, other) and odd and one.values and not one.is_listed and not other.has_numbers:
                yield (
                    f"an expression looks for {', '.join(one.found[:_SHOWN])} in column {name!r}, but a site mostly "
                    f"has {listed(odd)} there; check that the sites code it alike"
                )
                break
        for one, other in combinations(distinct, 2):
            theirs = {code: label for label, code in other.codes}
            pairs = ((label, code) for label, code in one.codes if code in theirs)
            if odd_codes := [(label, code) for label, code in pairs if value_key(theirs[code]) != value_key(label)]:
                label, code = odd_codes[0]
                yield (
                    f"an expression uses the codes of column {name!r}, in which {code:g} is {label!r} at one site and "
                    f"{theirs[code]!r} at another; check that these mean the same"
                )
                break


def absence_notes(sites: _Sites, min_rows: int) -> Iterator[str]:
    """Notes on constants that no site has told. With a limit, that does not say whether a few rows have them."""
    for versions in _by_column(sites):
        found = {text for each in versions for text in each.found}
        lacking = [text for text in versions[0].sought if text not in found]
        if lacking:
            where = "which no site has" if min_rows <= 1 else f"which no site has {min_rows} times or more"
            values = sorted({value for each in versions if not each.has_numbers for value in each.values})
            common = f", as the sites have {listed(values)}" if values else ""
            yield (
                f"an expression looks for {', '.join(lacking[:_SHOWN])} in column {versions[0].name!r}, {where}; "
                f"check the spelling{common}"
            )
