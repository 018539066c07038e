"""The cells of a table of new rows, which predictions repeat in the format of their file. No torch."""

from collections.abc import Collection

from p2pfl.data.table_readers.cells import Grid
from p2pfl.data.table_readers.numerals import numerals_of, possible_decimals

__all__ = ["FileCells"]

_SAMPLE = 1000  # rows that show the decimal mark; searching all would slow down each prediction


class FileCells(dict[str, Collection[object]]):
    """The columns of a table by name, with the `separator` and the `decimal` mark for a file that repeats them."""

    def __init__(self, grid: Grid, decimal: str = "") -> None:
        """`decimal`: the value of `data.decimal`."""
        super().__init__(grid.columns)
        # Spaces cannot separate the empty cells of a row without a prediction.
        self.separator = grid.separator if grid.separator.strip(" ") else ","
        self.decimal = "." if self.separator == "," else _shown_decimal(grid) or decimal
        if not self.decimal:  # spreadsheets write semicolons where the comma is taken for decimals
            self.decimal = "," if self.separator == ";" else "."


def _shown_decimal(grid: Grid) -> str:
    """The decimal mark on which the columns of numbers agree; empty if they show none."""
    numbers = filter(None, (numerals_of(column.head(_SAMPLE).cast(str)) for column in grid.columns.values()))
    marks = {mark for each in numbers if len(found := possible_decimals(each.written)) == 1 for mark in found}
    return marks.pop() if len(marks) == 1 else ""
