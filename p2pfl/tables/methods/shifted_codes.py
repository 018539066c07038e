"""Notices a column whose codes begin at 0 at some sites, and at 1 at others, by one masked count.

A site looks at its whole table and at no derived column, so that no job can aim the count at a person.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.names import matches
from p2pfl.data.persons import persons_by_code
from p2pfl.data.site_table import Counts, SiteColumn, SiteTable
from p2pfl.data.specs import DataSpec
from p2pfl.tables.methods.questions import Enquiry

__all__ = ["code_ranges", "shift_notes"]

_OF_RANGE = "\2\2"  # before the name of a column, in a sum
_CODES = 1000  # a larger number is no code
_FEWEST = 5  # persons with a code, also with a lower min_rows: a site can lack a rarer one by chance


def code_ranges(asked: Enquiry, table: SiteTable, data: DataSpec) -> dict[str, list[int]]:
    """For each column of numbers: whether its codes begin at 0, and the highest if so; then the same for 1."""
    if asked.stage != "counts":
        return {}
    names = data.underived([*(each.name for each in asked.columns if each.values is None), *data.inputs])
    least = max(_FEWEST, asked.min_rows, table.min_rows)
    ranges = {_OF_RANGE + name: [0, 0, 0, 0] for name in names}
    for source in (table if table.whole is None else table.whole, table.inputs):
        if source is not None:
            for name, own in matches(names, source.columns).items():
                ranges[_OF_RANGE + name] = _range(source.columns[own], source.persons, least)
    return ranges


def _range(column: SiteColumn, persons: NDArray[Any] | None, least: int) -> list[int]:
    cells = np.nan_to_num(column.cells, nan=-1)
    codes = np.where((cells % 1 == 0) & (cells < _CODES), cells.clip(min=-1), _CODES).astype(np.int64)
    common = [code for code, count in enumerate(persons_by_code(codes, _CODES + 1, persons)) if count >= least]
    if column.values is None and len(common) > 1 and common[0] <= 1 and common[-1] < _CODES:
        [above] = persons_by_code(np.where(codes > common[-1], 0, -1), 1, persons)
        if above < least:  # otherwise it is a count with a long tail
            return [0, 0, 1, common[-1]] if common[0] else [1, common[-1], 0, 0]
    return [0, 0, 0, 0]


def shift_notes(counts: Mapping[str, Counts]) -> Iterator[str]:
    """A note for each column in which the sites that lack the code 0 end with a higher one."""
    for key in (key for key in counts if key.startswith(_OF_RANGE)):
        from_zero, their_ends, from_one, other_ends = counts[key].tolist()
        if from_zero and from_one and other_ends / from_one > their_ends / from_zero:
            yield (
                f"column {key.removeprefix(_OF_RANGE)!r} seems to have shifted codes, as 0, 1, 2 at one site and "
                "1, 2, 3 at another; if so, this result is wrong: recode it with --column, or with `computed` in the "
                "site.toml of a standing site"
            )
