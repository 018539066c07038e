"""The table that an exported model takes, and made-up rows of it on which the export is tried."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from p2pfl.data.names import places_of
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.guessing import MISSING
from p2pfl.data.table_readers.seasons import PARTS, date_parts

__all__ = ["CYCLE", "PROBES", "Cells", "RawColumn", "RawTable"]

Cells = dict[str, npt.NDArray[Any]]
"""Columns by name: numbers, with NaN if they are empty, or texts."""

CYCLE = 146_097  # the days of 400 years, after which weekdays and months repeat
PROBES = 200  # rows


@dataclass(frozen=True, slots=True)
class RawColumn:
    """A column of the table that an exported model takes."""

    name: str
    kind: Literal["number", "date", "category"]
    categories: tuple[str, ...] = ()
    fill: float | None = None
    """The number that replaces a missing one. None: a row with a missing number gets NaN, unless trees take it."""


@dataclass(frozen=True, slots=True)
class RawTable:
    """The columns that a model has learned from, and the settings by which they are read."""

    columns: Sequence[RawColumn]
    spec: DataSpec

    @property
    def derived(self) -> dict[str, tuple[str, str]]:
        """The columns that data.calendar adds, each with the name of its date and its part of that."""
        return {f"{part} of {name}": (name, part) for name in self.spec.calendar for part in PARTS}

    @property
    def inputs(self) -> list[RawColumn]:
        """The columns that a program has to give."""
        own = {each.name: each for each in self.columns if each.name not in self.derived}
        return [*own.values(), *(RawColumn(name, "date") for name in self.spec.calendar if name not in own)]

    @property
    def missing_texts(self) -> list[str]:
        """The texts that count as an empty cell."""
        return ["", *(each.strip() for each in self.spec.missing_values or MISSING)]

    @property
    def missing_numbers(self) -> list[float]:
        """The numbers that count as an empty cell, such as -99."""
        return [float(each) for each in self.missing_texts if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", each)]

    def places_by_day(self, column: RawColumn) -> npt.NDArray[np.int8]:
        """(CYCLE,) The category of a `derived` column on each day since 1970; after the last for any other."""
        part = self.derived[column.name][1]
        places = np.array(places_of(PARTS[part], column.categories)) % (len(column.categories) + 1)
        return places.astype(np.int8).take(date_parts(np.arange(CYCLE))[part])

    def probes(self, numbers: Mapping[str, npt.NDArray[np.float64]], optional: Collection[str]) -> Cells:
        """Made-up rows, with known, unknown and oddly spelled categories. Every fourth lacks an `optional` cell.

        `numbers`: some usual values of each column of numbers or dates.
        """
        draws, found = np.random.default_rng(0), Cells()
        for column in self.inputs:
            if column.categories:
                odd = [f" {each.swapcase() if each.isascii() else each} " for each in column.categories]
                found[column.name] = draws.choice(np.array([*column.categories, *odd, "none of them"], object), PROBES)
                continue
            values = draws.choice(numbers.get(column.name, np.arange(19_000.0, 19_366.0)), PROBES)
            if column.kind == "date":
                hours = (4 * values.clip(-700_000, 2_900_000)).round().astype(np.int64) * 6
                values = hours.astype("datetime64[h]").astype("datetime64[s]").astype(str).astype(object)
            found[column.name] = values
        names = [name for name in found if name in optional]
        for row, name in zip(range(3, PROBES, 4), cycle(draws.permutation(names)), strict=False):
            found[name][row] = "" if found[name].dtype == object else np.nan
        return found

    def matrix(self, cells: Cells) -> npt.NDArray[np.float32]:
        """(rows, inputs) Probes as the torch program takes them."""
        found = []
        for column in self.inputs:
            values = cells[column.name]
            if column.categories:
                values = np.array(places_of(map(str.strip, values), column.categories))
            elif column.kind == "date":
                values = (values.astype("datetime64[s]") - np.datetime64(0, "s")) / np.timedelta64(1, "D")
            found.append(values.astype(np.float32))
        return np.stack(found, 1)
