"""Records the rows behind a site's answers, so that no two answers differ by a few persons unnoticed.

`row_sets` has those behind the sums that prepare any job, which come before its design is known. design_review.py adds
those of the final design. This catches mistakes and plain attacks; clever arithmetic can still show a person.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import chain
from operator import or_
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.course.building.derived_tables import course_table
from p2pfl.course.config import Config
from p2pfl.data.expression_syntax import Expression
from p2pfl.data.expressions.cellwise import evaluator_of
from p2pfl.data.names import matches
from p2pfl.data.site_table import Counts, Numbers, SiteColumn, SiteTable
from p2pfl.errors import JournalError, require
from p2pfl.studies.jobs.objections import Objection
from p2pfl.studies.jobs.store import save

__all__ = ["RowRecord", "RowSets", "row_sets"]

_Mask = NDArray[np.bool_]
_MAX_SETS = 5000  # of one job
_MAX_KNOWN, _MAX_KNOWN_BYTES = 200_000, 1 << 28  # of all jobs
_JOB_ROWS = "the job's rows"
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
    job: str = ""
    """The job's id, by which a study's log names it."""


class _Answered(msgspec.Struct, frozen=True):
    """The content of a .sets file."""

    version: int
    columns: frozenset[str] | None
    sets: list[bytes]
    repeated: list[bytes] = []
    """The digests of further sets, which another file has."""
    job: str = ""


class _Nearness(NamedTuple):
    """The sets from which one differs by too few persons."""

    first: int
    closest: int
    persons: int
    shown: int
    """The rows by which it differs from any of them."""


class _Reason(NamedTuple):
    sentence: str
    persons: int
    shown: int
    """The rows of these persons."""
    other: int = 0
    """The set that the job's set is close to, if any."""


@dataclass(frozen=True)
class _Reading:
    """The cells that a job has read."""

    version: int
    columns: frozenset[str] | None
    """None: any of them."""

    def has(self, column: str) -> bool:
        return self.columns is None or column in self.columns


class RowRecord:
    """The sets of all accepted jobs on all versions of the data, in a folder. Its methods raise JournalError."""

    def __init__(self, path: Path, min_rows: int) -> None:
        self._path, self._least = path, min_rows
        self._known = dict[int, set[_Reading]]()
        self._by_size = defaultdict[int, list[int]](list)
        self._bytes = 0
        self._first_jobs = dict[int, str]()
        try:
            repeated = []
            for file in path.glob("*.sets"):
                answered = msgspec.msgpack.decode(file.read_bytes(), type=_Answered)
                self._note(map(int.from_bytes, answered.sets), reading := _Reading(answered.version, answered.columns))
                repeated.append((answered.repeated, reading))
                self._first_jobs |= dict.fromkeys(map(int.from_bytes, answered.sets), answered.job)
            by_digest = {_digest(rows): rows for rows in self._known}
            for digests, reading in repeated:
                self._note([by_digest[each] for each in digests], reading)
        except (OSError, KeyError, msgspec.DecodeError) as error:
            raise JournalError(f"the record of rows in {path} cannot be read ({error}); restore it") from error

    def _note(self, sets: Iterable[int], reading: _Reading) -> None:
        for rows in sets:
            if rows not in self._known:
                self._by_size[rows.bit_count()].append(rows)
                self._bytes += rows.bit_length() // 8
            self._known.setdefault(rows, set()).add(reading)

    def _alike(self, rows: int, most_rows: int) -> Iterator[int]:
        """The known sets whose size allows them to differ from these rows in at most so many."""
        size = rows.bit_count()
        for other in range(max(0, size - most_rows), size + most_rows + 1):
            yield from self._by_size.get(other, ())

    @property
    def _is_full(self) -> bool:
        return len(self._known) >= _MAX_KNOWN or self._bytes >= _MAX_KNOWN_BYTES

    @property
    def is_empty(self) -> bool:
        """Whether no job has been recorded."""
        return not self._known

    def objections(self, job: RowSets) -> list[Objection]:
        """One objection with the reasons to ask a person, or none. Only a job on few persons waits in a study too."""
        few, fewer = _FewPersons(job.persons, self._least), f"fewer than {self._least} persons"
        reasons = list[_Reason]()
        earlier = dict[int, str]()
        is_about_few = False
        for rows, name in job.sets.items():
            if rows not in self._known:
                if persons := few.count(rows):
                    reasons.append(_Reason(f"{name} are those of {fewer}", persons, rows))
                    is_about_few |= name == _JOB_ROWS
                elif near := few.nearest(rows, chain(self._alike(rows, few.most_rows), earlier)):
                    other = earlier.get(near.first, "those of an earlier job")
                    reasons.append(
                        _Reason(f"{name} and {other} differ by {fewer}", near.persons, near.shown, near.closest)
                    )
            earlier[rows] = name
            for column, edits in job.edits.items():
                corrected = f"{name} differ from an earlier job's in {fewer}, as {column!r} was corrected since"
                for answered, differing in self._differences(rows, column, edits, few.most_rows):
                    if persons := few.count(differing):
                        reasons.append(_Reason(corrected, persons, differing, answered))
        found = self._objections(reasons, "waits" if is_about_few else "logged")
        if self._is_full and not job.sets.keys() <= self._known.keys():
            full = "the record of rows is full, so later jobs cannot be compared with the rows of this one"
            found.append(Objection("min_rows", full, "logged"))
        return found

    def design_objections(self, design: RowSets, prepared: Collection[int], approved: int) -> list[Objection]:
        """The same for the sets of a final design.

        They may differ from `prepared`, the job's own earlier sets, and from others in the rows that are `approved`.
        """
        few, reasons = _FewPersons(design.persons, self._least), []
        for rows, name in design.sets.items():
            others = (each for each in self._alike(rows, few.most_rows) if each not in prepared)
            others = (each for each in others if (rows ^ each) & ~approved)
            if rows not in self._known and (near := few.nearest(rows, others)):
                sentence = f"{name} and those of an earlier job differ by fewer than {self._least} persons"
                reasons.append(_Reason(sentence, near.persons, near.shown, near.closest))
        return self._objections(reasons, "logged")

    def _objections(self, reasons: Sequence[_Reason], in_study: Literal["logged", "waits"]) -> list[Objection]:
        if not reasons:
            return []
        sentences = "; ".join(dict.fromkeys(each.sentence for each in reasons))
        reasons = sorted(reasons, key=lambda each: each.persons)
        shown = _bytes(reduce(or_, (each.shown for each in reasons)))
        jobs = tuple(dict.fromkeys(filter(None, (self._first_jobs.get(each.other) for each in reasons))))
        sentence = f"{sentences}; the answers can show these persons"
        return [Objection("min_rows", sentence, in_study, reasons[0].persons, jobs, shown)]

    def _differences(
        self, rows: int, column: str, edits: Mapping[int, int], most_rows: int
    ) -> Iterator[tuple[int, int]]:
        """Each set that was answered before a column was corrected, with the rows in which the column differs now."""
        if any(each.version >= max(edits) and each.has(column) for each in self._known.get(rows, ())):
            return
        for other in self._alike(rows, most_rows):
            for version in {each.version for each in self._known[other] if each.has(column)}:
                since = reduce(or_, (edited for number, edited in edits.items() if number > version), 0)
                if since & rows & other:
                    yield other, (rows ^ other) | (since & rows)

    def add(self, job: RowSets) -> None:
        """Save the sets of a job that this site accepts."""
        reading = _Reading(job.version, job.columns)
        unnoted = sorted(rows for rows in job.sets if reading not in self._known.get(rows, ()))
        repeated = [rows for rows in unnoted if rows in self._known]
        new = [] if self._is_full else [rows for rows in unnoted if rows not in self._known]
        if new or repeated:
            answered = _Answered(job.version, job.columns, [*map(_bytes, new)], [*map(_digest, repeated)], job.job)
            content = msgspec.msgpack.encode(answered)
            save(self._path / f"{hashlib.sha256(content).hexdigest()[:32]}.sets", content)
            self._note((*new, *repeated), reading)
            self._first_jobs |= dict.fromkeys(new, job.job)


class _FewPersons:
    """Counts the persons in sets of rows, as far as they are too few."""

    def __init__(self, persons: Counts, least: int) -> None:
        self._persons, self._least = persons, least
        self._present = persons >= 0
        largest = np.sort(np.bincount(persons[self._present]))[::-1][: least - 1]
        self.most_rows = int(largest.sum() + (~self._present).sum())
        """The most rows that too few persons can have."""

    def count(self, rows: int) -> int:
        """The number of persons in these rows if they are too few, and otherwise 0."""
        if not 0 < rows.bit_count() <= self.most_rows:
            return 0
        size = len(self._persons)
        bits = np.unpackbits(np.frombuffer(rows.to_bytes((size + 7) // 8), np.uint8), count=size)
        # Rows that are gone may be earlier forms of those that are there, so they add no person.
        persons = max(1, len(np.unique(self._persons[self._present & (bits > 0)])))
        return persons if persons < self._least else 0

    def nearest(self, rows: int, others: Iterable[int]) -> _Nearness | None:
        """Those of the others that differ by too few persons; None if there are none."""
        near = {other: persons for other in others if (persons := self.count(rows ^ other))}
        if not near:
            return None
        closest = min(near, key=near.__getitem__)
        return _Nearness(next(iter(near)), closest, near[closest], reduce(or_, (rows ^ other for other in near)))


def _bytes(rows: int) -> bytes:
    return rows.to_bytes((rows.bit_length() + 7) // 8)


def _digest(rows: int) -> bytes:
    return hashlib.sha256(_bytes(rows)).digest()[:16]


def row_sets(config: Config[Any], table: SiteTable, min_rows: int) -> RowSets:
    """The sets of a course. `table`: all rows, read without its subset and derived columns. Raises ConfigError."""
    used, sets = course_table(config, table), dict[int, str]()

    def of_table(chosen: _Mask) -> _Mask:
        rows = np.zeros(len(table), bool)
        rows[used.origins[chosen]] = True
        return rows

    def note(name: str, rows: _Mask) -> None:
        sets.setdefault(int.from_bytes(np.packbits(rows).tobytes()), name)
        require(len(sets) <= _MAX_SETS, f"the job has more than {_MAX_SETS:,} groups of rows; use fewer categories")

    def note_part(part: Expression, found: SiteColumn, given: Sequence[SiteColumn]) -> None:
        for name, rows in _of_part(part, found, given, counting, min_rows):
            note(name, rows)

    complete = _complete_rows(config, used)
    note(_JOB_ROWS, counting := of_table(complete))
    for name, chosen in _of_columns(config.shape.settings.by, table, used, complete, min_rows):
        note(name, of_table(chosen))
    # Each part is judged as it is computed, since all together would fill the memory.
    evaluator_of(config.data, table.columns, len(table), note_part).derive(config.data.derive)
    persons = np.arange(len(table)) if table.persons is None else np.unique(table.persons, return_inverse=True)[1]
    return RowSets(sets, persons)


def _complete_rows(config: Config[Any], used: SiteTable) -> _Mask:
    rows = np.ones(len(used), bool)
    if config.shape.result in ("coefficients", "hazards") or config.data.missing == "drop":
        rows &= ~np.isnan(np.array([each.cells for each in used.columns.values()])).any(0)
    if weight := config.shape.settings.weight:
        rows &= used.numbers(weight) > 0
    return rows


def _of_columns(by: str, table: SiteTable, used: SiteTable, rows: _Mask, least: int) -> Iterator[tuple[str, _Mask]]:
    """The sets behind the counts and the mean of each column."""
    groups = {name: _groups(column) for name, column in used.columns.items()}
    for name in groups.keys() & table.columns.keys():  # the methods protect values that are rare in the table itself
        own = table.columns[name]
        whole = _groups(own if used.columns[name].values is None else own.as_categories())
        counts = np.bincount(whole + 1)[whole + 1]
        groups[name] = np.where(np.minimum(counts, (whole >= 0).sum() - counts) < least, -1, whole)[used.origins]
    for name, column in used.columns.items():
        yield f"the rows that have {name}", (known := rows & ~np.isnan(column.cells))
        yield from _cells(name, known, groups[name])
        for divider in matches([by], groups).values():
            yield from _cells(f"{by} that have {name}", known, groups[divider])


def _of_part(
    part: Expression, found: SiteColumn, given: Sequence[SiteColumn], rows: _Mask, least: int
) -> Iterator[tuple[str, _Mask]]:
    """The sets behind one step of a derived column. They can hide in the last digits of a sum."""
    name, known = part.text[:80], rows & ~np.isnan(found.cells)
    yield from _cells(name, known, _groups(replace(found, cells=np.where(rows, found.cells, np.nan))))
    yield f"the rows that decide {name}", _deciding(found.cells, known, least)
    if part.kind in _NEARLY_IDENTICAL:
        arguments = (each for each in part.arguments if each.kind != "list")
        for argument, column in zip(arguments, given, strict=True):
            if argument.kind != "constant":
                yield f"the rows that {name} changes", known & (found.cells != column.cells)


def _groups(column: SiteColumn) -> Counts:
    """The category of each row; for numbers, whether it has the value of most rows, if there is one. -1: missing."""
    known, cells = ~np.isnan(column.cells), column.cells
    if column.values is None and known.any():
        values, counts = np.unique(cells[known], return_counts=True)
        cells = (cells == values[counts.argmax()]) * float(2 * counts.max() >= counts.sum())
    return np.where(known, cells, -1).astype(np.int64)


def _cells(name: str, rows: _Mask, groups: Counts) -> Iterator[tuple[str, _Mask]]:
    """The rows of each group."""
    for each in np.unique(groups[rows & (groups >= 0)]):
        yield f"the rows with one value of {name}", rows & (groups == each)


def _deciding(cells: Numbers, known: _Mask, least: int) -> _Mask:
    """The few rows with nearly all the variation of a column, as in 1 / (age - 43.01); none if there are no such."""
    chosen = np.zeros(len(cells), bool)
    if known.any():
        squares = np.where(known, cells - np.median(cells[known]), 0.0) ** 2
        largest = np.argsort(-squares, kind="stable")[: least - 1]
        chosen[largest] = squares[largest].sum() > _NEARLY_ALL * squares.sum()
    return chosen
