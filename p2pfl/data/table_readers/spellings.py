"""Records how the columns of a table are spelt, and reads new rows in that way: a few rows are too few to guess."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import polars as pl

from p2pfl.data.changes import Spelling
from p2pfl.data.column_rule import ColumnRule
from p2pfl.data.names import listed, matches
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.column import Column
from p2pfl.data.table_readers.dates import dates_of
from p2pfl.data.table_readers.declared import GUESSED
from p2pfl.data.table_readers.numerals import plain_numerals, possible_decimals, shown_decimal, shown_unit
from p2pfl.data.table_readers.ruled import has_cells, missing_texts, present_texts, read_by_rule, ruled_grid
from p2pfl.errors import require

__all__ = ["read_as_trained", "spellings_of"]

_SAMPLE = 200  # cells that show a column's currency; searching all would slow down each training
_SIGNS = {"usd": "$", "us$": "$", "eur": "€", "gbp": "£"}


def spellings_of(columns: Iterable[Column], spec: DataSpec) -> Iterator[Spelling]:
    """The spelling of each settled column, under its name in the file. With noise, no cell may decide one."""
    names = spec.own.names if isinstance(spec, SiteSpec) else {}
    for column in (each for each in columns if each.cells.count()):
        if column.is_cellwise or column.declared.is_computed or column.declared.codes or column.declared.is_truth:
            continue
        if column.dates is not None:
            order = next(iter(column.dates.readings)) if len(column.dates.readings) == 1 else ""
            rule = ColumnRule("date", dates=order)  # type: ignore[arg-type]
        elif column.numerals is not None:
            unit = column.numerals.unit or shown_unit(column.cells.drop_nulls().head(_SAMPLE))
            rule = ColumnRule("number", unit=unit, decimal=shown_decimal(column.numerals))  # type: ignore[arg-type]
        else:
            gaps = column.raw.filter(column.cells.is_null()).cast(pl.String)
            rule = ColumnRule("category", missing_values=("none",) if gaps.str.contains("(?i)none").any() else ())
        yield names.get(matches([column.name], names).get(column.name, ""), column.name), rule


def read_as_trained(path: Path, grid: Grid, spec: SiteSpec, names: Sequence[str]) -> tuple[Grid, list[str]]:
    """The table with these columns converted, and notes. Raises ConfigError for another unit and unreadable cells.

    The spelling of the run decides each ambiguous cell, unless the file clearly has another one.
    """
    rules, notes, assumed = _rules_by_column(grid, spec, names), list[str](), []
    missing = spec.own.missing_values if spec.own.dictionary else spec.missing_values
    texts = {name: _written(grid, name, each[0], missing) for name, each in rules.items()}
    # A form is a decimal mark, or an order of day and month.
    trained = {name: {str(rule.decimal or rule.dates) for rule in each} - {""} for name, each in rules.items()}
    possible = {name: _possible_forms(texts[name], each[0], spec) for name, each in rules.items()}
    shown = {form for name, forms in possible.items() if len(forms) == 1 and forms != trained[name] for form in forms}
    usual, chosen, read = set[str]().union(*trained.values()), {}, {}
    for name, (rule, *_) in rules.items():
        default = set() if texts[name].str.contains(",").any() else {"."}
        hints = {spec.dates}, shown, trained[name], usual, default
        forms = next((both for hint in hints if (both := possible[name] & hint)), possible[name])
        dates = dates_of(texts[name]) if len(forms) > 1 else None  # 01/01/2024 needs no order
        form = min(forms) if len(forms) == 1 or (dates and dates.unclear is None) else ""
        assumed += [name] * (len(possible[name]) > 1 and form not in (*shown, *default, spec.dates))
        unit = _unit(path, name, texts[name], rules[name], notes) if rule.type == "number" else rule.unit
        chosen[name] = replace(rule, unit=unit, **{"dates" if rule.type == "date" else "decimal": form})  # type: ignore[arg-type]
        cells = read[name] = read_by_rule(grid, name, chosen[name], missing)
        for row in cells.unreadable[:1].tolist():
            problem, fix = _fault(rule, forms)
            column = Column(path, name, cells.texts, grid.lines, None, cells.texts)
            raise column.error(row, f"is {cells.texts[row]!r}, {problem}", fix)
    notes += [f"ambiguous numbers or dates in {listed(assumed)} are read as in the run's data"] if assumed else []
    return ruled_grid(path, grid, chosen, read), notes


def _rules_by_column(grid: Grid, spec: SiteSpec, names: Sequence[str]) -> Mapping[str, list[ColumnRule]]:
    """The rules of the columns that need one. A column has several if the sites of a simulation differ."""
    given = defaultdict(list)
    for name, rule in spec.own.dictionary.items() or spec.spellings:
        given[name].append(rule)
    used = {own for own in matches(names, grid.columns).values() if has_cells(grid.columns[own])}
    found = {own: given[name] for name, own in matches(given, grid.columns).items() if own in used}
    if spec.own.dictionary:  # its codes apply to typed columns too
        return found
    texts = (name for name in found if grid.declared.get(name, GUESSED).kind in ("", "text"))
    found = {name: found[name] for name in texts if len({rule.type for rule in found[name]}) == 1}
    numbers = [(name, rule) for name, each in found.items() for rule in each if rule.type == "number"]
    if all(rule.decimal != "," and not rule.unit and plain_numerals(grid.columns[name]) for name, rule in numbers):
        return {name: each for name, each in found.items() if each[0].type != "number"}  # faster for wide tables
    return found


def _written(grid: Grid, name: str, rule: ColumnRule, missing: Sequence[str]) -> pl.Series:
    """The cells that are neither missing nor stored as numbers."""
    raw = grid.columns[name]
    raw = raw.filter(~grid.stored[name].fill_null(value=False)) if name in grid.stored else raw
    return present_texts(raw.clear() if raw.dtype.is_numeric() else raw, missing_texts(rule, missing)).drop_nulls()


def _possible_forms(texts: pl.Series, rule: ColumnRule, spec: DataSpec) -> set[str]:
    if rule.type == "number":
        return {spec.decimal} if spec.decimal else possible_decimals(texts)
    dates = dates_of(texts, spec.dates or rule.dates) if rule.type == "date" else None
    return set() if dates is None else {*dates.readings}


def _unit(path: Path, name: str, texts: pl.Series, rules: Sequence[ColumnRule], notes: list[str]) -> str:
    """The unit that the cells have. Raises ConfigError if the run had another, and adds a note if it may have had."""
    unit, known = shown_unit(texts), sorted({rule.unit for rule in rules} - {""})
    new, *former = (_SIGNS.get(each.lower(), each.lower()) for each in (unit, *known))
    has = f"{path}: column {name!r} has {f'the unit {unit!r}' if unit else 'no unit'}"
    differs = f"{has}, but the run's data had {listed(known) if known else 'none'}"
    require(not unit or not known or new in former, f"{differs}; convert the numbers, or remove an equivalent unit")
    if len(texts) and (new == "%") != ("%" in former):
        notes.append(f"{differs}; 5 % is read as 5, not as 0.05")
    return unit or rules[0].unit


def _fault(rule: ColumnRule, forms: Collection[str]) -> tuple[str, str]:
    """The problem of an unreadable cell, and its fix. `forms`: those that the column may still have."""
    if rule.type == "number":
        unclear = "which may have decimals or thousands", "write it like 1250 or 1.2500"
        return unclear if len(forms) > 1 else ("which is not a number", "write a plain number there")
    if rule.type != "date":
        return "which the data dictionary of the run does not list", "correct the cell"
    fix = "write the date like 2024-01-31"
    option = f"{fix}, or use p2pfl predict with --data.dates {' or '.join(sorted(forms))}"
    return ("whose day and month cannot be told apart", option) if len(forms) > 1 else ("which is not a date", fix)
