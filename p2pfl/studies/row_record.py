"""Records the rows behind a site's answers, so that no two answers differ by a few persons unnoticed.

This catches mistakes and plain attacks. Three questions, or clever arithmetic, can still show a person.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.app.course.building.derived_tables import course_table
from p2pfl.app.course.config import Config
from p2pfl.data.expression_syntax import Expression, in_sequence
from p2pfl.data.expressions.formula import read_formula
from p2pfl.data.names import matches
from p2pfl.data.site_table import Counts, Numbers, SiteColumn, SiteTable
from p2pfl.errors import JournalError, require
from p2pfl.studies.objections import Objection
from p2pfl.studies.store import save

__all__ = ["RowRecord", "RowSets", "row_sets"]

_Mask = NDArray[np.bool_]
_MAX_SETS = 5000  # of one job
_NEARLY_IDENTICAL = ("abs", "coalesce", "pmax", "pmin", "Mod", "FloorDiv", "round", "trunc", "floor", "ceiling")
"""Functions that can leave all but a few cells as they are."""
_NEARLY_ALL = 0.99  # of the squared deviations of a column


@dataclass(frozen=True)
class RowSets:
    """The sets of rows that one job adds up, as bitmaps, each with a few words for it."""

    sets: dict[int, str]
    persons: Counts
    """The number of each row's person; -1 for a row that only earlier versions have."""
    version: int = 0
    columns: frozenset[str] = frozenset()
    """The site's columns that the job reads."""
    edits: Mapping[str, Mapping[int, int]] = field(default_factory=dict)
    """For those of them with corrected cells: the rows in which each version has changed them."""


class _Answered(msgspec.Struct, frozen=True):
    """The content of a .sets file."""

    version: int
    columns: frozenset[str]
    sets: list[bytes]


@dataclass(frozen=True)
class _Reading:
    """The cells that a job has read. The records of releases before 0.5.0 do not say which columns."""

    version: int = 0
    columns: frozenset[str] | None = None

    def has(self, column: str) -> bool:
        return self.columns is None or column in self.columns


class RowRecord:
    """The sets of all accepted jobs on all versions of the data, in a folder. Its methods raise JournalError."""

    def __init__(self, path: Path, min_rows: int) -> None:
        self._path, self._least = path, min_rows
        self._known = defaultdict[int, set[_Reading]](set)
        try:
            for file in path.glob("*.rows"):
                self._note(msgspec.msgpack.decode(file.read_bytes(), type=list[bytes]), _Reading())
            for file in path.glob("*.sets"):
                answered = msgspec.msgpack.decode(file.read_bytes(), type=_Answered)
                self._note(answered.sets, _Reading(answered.version, answered.columns))
        except (OSError, msgspec.DecodeError) as error:
            raise JournalError(f"the record of rows in {path} cannot be read ({error}); restore it") from error

    def _note(self, sets: list[bytes], reading: _Reading) -> None:
        for each in sets:
            self._known[int.from_bytes(each)].add(reading)

    @property
    def is_empty(self) -> bool:
        """Whether no job has been recorded."""
        return not self._known

    def objections(self, job: RowSets) -> list[Objection]:
        """One objection with all reasons to ask a person, or none. A study logs it if all are differences."""
        size, few = len(job.persons), f"fewer than {self._least} persons"
        present = job.persons >= 0
        most_rows = int(np.sort(np.bincount(job.persons[present]))[::-1][: self._least - 1].sum() + (~present).sum())

        def few_in(rows: int) -> int:
            """The number of persons in these rows if they are too few, and otherwise 0."""
            if not 0 < rows.bit_count() <= most_rows:
                return 0
            bits = np.unpackbits(np.frombuffer(rows.to_bytes((size + 7) // 8), np.uint8), count=size)
            # Rows that are gone may be earlier forms of those that are there, so they add no person.
            persons = max(1, len(np.unique(job.persons[present & (bits > 0)])))
            return persons if persons < self._least else 0

        others = dict.fromkeys(self._known, "those of an earlier job")
        reasons = list[tuple[str, int]]()
        has_small_set = False
        for rows, name in job.sets.items():
            if rows not in self._known:
                if persons := few_in(rows):
                    reasons.append((f"{name} are those of {few}", persons))
                    has_small_set = True
                elif near := [other for other in others if few_in(rows ^ other)]:
                    persons = min(few_in(rows ^ other) for other in near)
                    reasons.append((f"{name} and {others[near[0]]} differ by {few}", persons))
            others[rows] = name
            for column, edits in job.edits.items():
                if persons := min(filter(None, map(few_in, self._differences(rows, column, edits))), default=0):
                    corrected = f"{name} differ from an earlier job's in {few}, as {column!r} was corrected since"
                    reasons.append((corrected, persons))
        if not reasons:
            return []
        sentence = f"{'; '.join(dict(reasons))}; the answers can show these persons"
        fewest = min(persons for _, persons in reasons)
        return [Objection("min_rows", sentence, "waits" if has_small_set else "logged", fewest)]

    def _differences(self, rows: int, column: str, edits: Mapping[int, int]) -> Iterator[int]:
        """For each set that was answered before a column was corrected: the rows in which the column differs now."""
        if any(each.version >= max(edits) and each.has(column) for each in self._known.get(rows, ())):
            return
        for other, readings in self._known.items():
            for version in {each.version for each in readings if each.has(column)}:
                since = reduce(or_, (edited for number, edited in edits.items() if number > version), 0)
                if since & rows & other:
                    yield (rows ^ other) | (since & rows)

    def add(self, job: RowSets) -> None:
        """Save the sets of a job that this site accepts."""
        reading = _Reading(job.version, job.columns)
        if new := sorted(rows for rows in job.sets if reading not in self._known.get(rows, ())):
            sets = [each.to_bytes((each.bit_length() + 7) // 8) for each in new]
            content = msgspec.msgpack.encode(_Answered(job.version, job.columns, sets))
            save(self._path / f"{hashlib.sha256(content).hexdigest()[:32]}.sets", content)
            self._note(sets, reading)


def row_sets(config: Config[Any], table: SiteTable, min_rows: int) -> RowSets:
    """The sets of a course. `table`: all rows, read without its subset and derived columns. Raises ConfigError."""
    used, sets = course_table(config, table, parts := dict[str, SiteColumn]()), dict[int, str]()
    for name, chosen in _masks(config, table, used, parts, min_rows):
        rows = np.zeros(len(table), bool)
        rows[used.origins[chosen]] = True
        sets.setdefault(int.from_bytes(np.packbits(rows).tobytes()), name)
        require(len(sets) <= _MAX_SETS, f"the job has more than {_MAX_SETS:,} groups of rows; use fewer categories")
    persons = np.arange(len(table)) if table.persons is None else np.unique(table.persons, return_inverse=True)[1]
    return RowSets(sets, persons)


def _masks(
    config: Config[Any], table: SiteTable, used: SiteTable, parts: dict[str, SiteColumn], least: int
) -> Iterator[tuple[str, _Mask]]:
    settings, rows = config.shape.settings, np.ones(len(used), bool)
    if config.shape.result in ("coefficients", "hazards") or config.data.missing == "drop":
        rows &= ~np.isnan([each.cells for each in used.columns.values()]).any(0)
    if settings.weight:
        rows &= used.numbers(settings.weight) > 0
    yield "the job's rows", rows
    groups = {name: _groups(column) for name, column in used.columns.items()}
    for name in groups.keys() & table.columns.keys():  # the methods protect values that are rare in the table itself
        own = table.columns[name]
        whole = _groups(own if used.columns[name].values is None else own.as_categories())
        counts = np.bincount(whole + 1)[whole + 1]
        groups[name] = np.where(np.minimum(counts, (whole >= 0).sum() - counts) < least, -1, whole)[used.origins]
    by = [groups[name] for name in matches([settings.by], groups).values()]
    for name, column in used.columns.items():
        yield f"the rows that have {name}", (known := rows & ~np.isnan(column.cells))
        yield from _cells(name, known, [groups[name]])
        yield from _cells(f"{settings.by} that have {name}", known, by)
    formula = read_formula(settings.formula)
    for name, spline in formula.splines.items():
        yield from _beyond_knots(spline.call, used.numbers(name), rows, least)
    for names in (*formula.interactions, settings.strata):
        yield from _cells(":".join(names), rows, [groups[name] for name in matches(names, groups).values()])
    yield from _of_parts(config.data.derive, parts, rows, least)


def _of_parts(
    derive: Mapping[str, str], parts: dict[str, SiteColumn], rows: _Mask, least: int
) -> Iterator[tuple[str, _Mask]]:
    """The sets behind each step of the derived columns."""
    for part in (part for each in in_sequence(derive).values() for part in each.parts()):
        if part.arguments and (found := parts.get(part.text)) is not None:
            name, known = part.text[:80], rows & ~np.isnan(found.cells)
            yield from _cells(name, known, [_groups(found)])
            yield f"the rows that decide {name}", _deciding(found.cells, known, least)
            for given in part.arguments if part.kind in _NEARLY_IDENTICAL else ():
                if given.text in parts:
                    yield f"the rows that {name} changes", known & (found.cells != parts[given.text].cells)


def _beyond_knots(spline: Expression, x: Numbers, rows: _Mask, least: int) -> Iterator[tuple[str, _Mask]]:
    """The few rows that decide a spline's end. Its columns are unknown while the course names only some knots."""
    for knot in (*(spline.arguments[1].value or ()), *(spline.arguments[2].value or ())):
        for side in (np.maximum(x, knot), np.minimum(x, knot)):
            yield f"the rows that decide {spline.text[:80]}", _deciding(side, rows, least)


def _groups(column: SiteColumn) -> Counts:
    """The category of each row; for numbers, whether it has the value of most rows, if there is one. -1: missing."""
    known, cells = ~np.isnan(column.cells), column.cells
    if column.values is None and known.any():
        values, counts = np.unique(cells[known], return_counts=True)
        cells = (cells == values[counts.argmax()]) * (2 * counts.max() >= counts.sum())
    return np.where(known, cells, -1).astype(np.int64)


def _cells(name: str, rows: _Mask, factors: list[Counts]) -> Iterator[tuple[str, _Mask]]:
    """The rows of each combination of groups."""
    if factors := [each for each in factors if (each >= 0).any()]:
        cell = np.ravel_multi_index([each + 1 for each in factors], [each.max() + 2 for each in factors])
        for each in np.unique(cell[rows & (np.min(factors, 0) >= 0)]):
            yield f"the rows with one value of {name}", rows & (cell == each)


def _deciding(cells: Numbers, known: _Mask, least: int) -> _Mask:
    """The few rows with nearly all the variation of a column, as in 1 / (age - 43.01); none if there are no such."""
    chosen = np.zeros(len(cells), bool)
    if known.any():
        squares = np.where(known, cells - np.median(cells[known]), 0.0) ** 2
        largest = np.argsort(-squares, kind="stable")[: least - 1]
        chosen[largest] = squares[largest].sum() > _NEARLY_ALL * squares.sum()
    return chosen
