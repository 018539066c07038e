"""Keeps what a file or a data frame declares about a column, so that only the rest is guessed."""

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal
from unicodedata import normalize

import numpy as np
import polars as pl

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.names import code_name, names_codes, places_of, value_key
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.table_readers.numerals import Numerals

__all__ = ["GUESSED", "SECONDS", "Declared", "declared_by", "hides_numbers", "labelled", "places_of_cells", "stored_as"]

SECONDS = "seconds"
"""The unit of durations and of times of day."""
_TRUTHS = ("False", "True")
_EXACT = 2**53  # float64 has all whole numbers up to this one
_FRACTION = re.compile(r"\d+\.\d*[1-9]\d*")
_CODED = r"^[+-]?0\d|\d[A-Z]$"  # as in 007 and 614S


@dataclass(frozen=True, slots=True)
class Declared:
    """The declaration of one column."""

    kind: Literal["", "numbers", "dates", "text", "categories"] = ""
    """Empty if the cells must tell it. Text may still spell dates or missing values; categories are only names."""
    levels: tuple[str, ...] = ()
    """The categories in their order, if they have one."""
    labels: Mapping[float, str] = field(default_factory=dict)
    """The value labels by code. The cells are the labels if the kind is categories, and otherwise the codes."""
    codebook: Mapping[float, str] = field(default_factory=dict, kw_only=True)
    """All value labels, if `labels` lacks some whose code does not occur."""
    text_labels: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    """The labels of a column of texts that keeps its codes, because not each has a label of its own."""
    unit: str = ""
    is_truth: bool = False
    is_computed: bool = False
    """Whether an expression has computed the cells, so that none of them stands for a missing value."""
    converted: SiteColumn | None = field(default=None, kw_only=True)
    """The whole column, if a data dictionary has read it already."""
    fault: str = field(default="", kw_only=True)
    """A sentence about the cells that the dictionary cannot read. Without noise, it stops whoever reads the column."""

    @property
    def codes(self) -> dict[str, float]:
        """The code behind each label of a column of categories."""
        return {label: code for code, label in self.labels.items()} if self.kind == "categories" else {}

    @property
    def labels_hash(self) -> str:
        """A hash of the value labels, by which sites compare them; empty if there are none."""
        pairs = sorted((float(code), value_key(label)) for code, label in (self.codebook or self.labels).items())
        return hashlib.sha256(repr(pairs).encode()).hexdigest()[:16] if pairs else ""

    def names_of(self, cells: Sequence[str]) -> set[str]:
        """The names of different cells. `1.0` is called 1, unless that would merge two codes such as 250 and 250.0."""
        names = [*map(class_name, cells)]
        has_codes = self.kind in ("text", "categories") or any(_FRACTION.fullmatch(name) for name in names)
        spellings = Counter(map(class_name, {normalize("NFC", cell) for cell in cells}))
        pairs = zip(cells, names, strict=True)
        return {normalize("NFC", cell) if has_codes and spellings[name] > 1 else name for cell, name in pairs}

    def in_order(self, values: Sequence[str]) -> tuple[str, ...]:
        """Sorted values in the order of the levels, if there are some."""
        places = {level: place for place, level in enumerate(map(class_name, self.levels))}
        return tuple(sorted(values, key=lambda value: places.get(class_name(value), len(places))))

    def with_counterparts(self, missing: Sequence[str]) -> tuple[str, ...]:
        """Texts for missing values, with the label of each code among them and the code of each label."""
        keys = {*map(value_key, missing)}
        pairs = ((code_name(code), label) for code, label in self.labels.items())
        return (*missing, *(text for pair in pairs if keys & {*map(value_key, pair)} for text in pair))

    def applied_to(self, column: SiteColumn) -> SiteColumn:
        """A column that was read from these cells, with the declaration. Its values must be `in_order`."""
        if column.values is None:
            return replace(column, labels=self.labels, unit=self.unit or column.unit, is_truth=self.is_truth)
        if self.is_truth:
            cells = np.where(np.isnan(column.cells), np.nan, column.places(_TRUTHS))
            return replace(column, cells=cells, values=_TRUTHS, is_truth=True)
        by_label = {class_name(label): code for label, code in self.codes.items()} | self.codes
        codes = tuple(by_label[value] for value in column.values) if by_label else None
        return replace(column, codes=codes, labels=self.labels, is_ordered=bool(self.levels))

    def as_numbers(self, cells: pl.Series) -> tuple[pl.Series, Declared]:
        """The column for whoever needs numbers: codes in place of labels, and texts that may be read as numbers."""
        if codes := self.codes:
            numbers = cells.cast(pl.String).replace_strict(codes, return_dtype=pl.Float64)
            return numbers, Declared("numbers", labels=self.labels)
        return cells, GUESSED if self.kind in ("text", "categories") else self

    def as_names(self, cells: pl.Series, listed: Collection[str]) -> tuple[pl.Series, Declared]:
        """A labelled column for whoever needs categories: its labels, or its codes if those are `listed`."""
        if not self.labels:
            return cells, self
        numbers = self.as_numbers(cells)[0]
        if names_codes(listed, self.labels):
            return numbers, Declared("numbers")
        if self.kind == "categories":
            return cells, self
        uses = Counter(self.labels.values())
        names = {code: code_name(code) for code in numbers.drop_nulls().unique()}
        names |= {code: label for code, label in self.labels.items() if uses[label] == 1}
        return labelled(numbers, names)


GUESSED = Declared()
"""The declaration of a column that has none."""


def places_of_cells(cells: Sequence[str], names: Sequence[str]) -> list[int]:
    """Like `places_of`, but `1.0` is also called 1."""
    exact = {name: place for place, name in enumerate(names)}
    similar = places_of(map(class_name, cells), [*map(class_name, names)])
    return [exact.get(cell, place) for cell, place in zip(cells, similar, strict=True)]


def declared_by(cells: pl.Series) -> Declared:
    """The declaration that the type of a column makes."""
    kind = cells.dtype
    if isinstance(kind, pl.Enum):
        return Declared("categories", tuple(level.strip() for level in kind.categories))
    if kind == pl.Boolean:
        return Declared("categories", is_truth=True)
    if kind == pl.Categorical or _outgrows_floats(cells):
        return Declared("categories")
    if kind in (pl.Duration, pl.Time):
        return Declared("numbers", unit=SECONDS)
    if kind in (pl.Date, pl.Datetime):
        return Declared("dates")
    if kind == pl.String:
        return Declared("text")
    return Declared("numbers") if kind.is_numeric() else GUESSED


def _outgrows_floats(cells: pl.Series) -> bool:
    """Whether a column has whole numbers that float64 cannot tell apart. These are codes, and no quantities."""
    if not cells.dtype.is_integer():
        return False
    numbers = cells.cast(pl.Float64)
    return bool((numbers.abs() >= _EXACT).any()) and numbers.n_unique() < cells.n_unique()


def labelled(cells: pl.Series, labels: Mapping[float, str]) -> tuple[pl.Series, Declared]:
    """A column of codes as categories if each code that occurs has a label of its own, and otherwise as numbers."""
    codes = cells.drop_nulls().unique().sort().to_list()
    names = [labels[code] for code in codes if code in labels]
    if not codes or len(set(names)) < len(codes):
        return cells, Declared("numbers", labels=labels)
    own = {code: label for code, label in labels.items() if code in codes or label not in names}
    levels = tuple(dict.fromkeys(own[code] for code in sorted(own)))
    declared = Declared("categories", levels, own, codebook=labels)
    return cells.replace_strict(codes, names, return_dtype=pl.Enum(names)), declared


def hides_numbers(cells: pl.Series, numerals: Numerals, raw: pl.Series) -> bool:
    """Whether a column of text has only numbers, in spellings that kept a program from storing them as numbers.

    A frame that was read from a CSV file has such columns, with `?` or `81,5` in them. `cells`: without missing values.
    """
    texts = raw.str.strip_chars().replace("", None)
    if texts.cast(pl.Float64, strict=False).null_count() == texts.null_count() or cells.str.contains(_CODED).any():
        return False
    numbers, wrong = numerals.values()
    return wrong is None and len(np.unique(numbers[~np.isnan(numbers)])) == numerals.cells.drop_nulls().n_unique()


def stored_as(name: str, column: SiteColumn) -> tuple[pl.Series, Declared]:
    """A computed column as the cells of a table."""
    cells = pl.Series(name, column.cells, nan_to_null=True)
    if column.values is not None:
        texts = pl.Series(name, [*column.values, None], pl.String).gather(cells.cast(pl.Int64))
        levels = column.values if column.is_ordered else ()
        labels = (
            {} if column.codes is None else {**column.labels, **dict(zip(column.codes, column.values, strict=True))}
        )
        return texts, Declared("categories", levels, labels, is_truth=column.is_truth, is_computed=True)
    if column.date:
        moments = (cells * 86_400e3).round().cast(pl.Int64, strict=False).cast(pl.Datetime("ms"))
        return moments, Declared("dates", is_computed=True)
    return cells, Declared(
        "numbers", labels=column.labels, unit=column.unit, is_truth=column.is_truth, is_computed=True
    )
