"""A column's entry in a data dictionary: how each of its cells is read, whatever the other cells hold."""

from dataclasses import dataclass
from typing import Literal

from p2pfl.errors import require

__all__ = ["ColumnRule"]


@dataclass(frozen=True, slots=True)
class ColumnRule:
    """The fixed reading of one column. Raises ConfigError if its fields contradict each other."""

    type: Literal["number", "date", "truth", "category", "text"]
    """`text` is a category whose values are not listed, as ids are."""
    levels: tuple[str, ...] = ()
    """The categories in order; any others follow them. In a column of numbers: the labels of `codes`."""
    codes: tuple[float, ...] = ()
    """The number behind each level."""
    ordered: bool = False
    """Whether the order of the levels is declared, although it may be that of the alphabet."""
    unit: str = ""
    """The unit of the numbers. A cell may have it before or behind its number."""
    missing_values: tuple[str, ...] = ()
    """Texts that mean a missing value here, besides those of the whole table."""
    decimal: Literal["", ".", ","] = ""
    """Without it, a cell such as 1,250 cannot be read."""
    dates: Literal["", "day-first", "month-first", "year-first"] = ""
    """Without it, a cell such as 01/02/2024 cannot be read."""
    real: tuple[str, ...] = ()
    """The doubts about this column that are unfounded; see doubts.py."""

    def __post_init__(self) -> None:
        require(len({*self.levels}) == len(self.levels), "levels has a value twice; keep one")
        require(len({*self.codes}) == len(self.codes), "codes has a number twice; keep one")
        needs_codes = bool(self.codes) or self.type == "number"
        is_paired = len(self.codes) == len(self.levels)
        require(is_paired or not needs_codes, "levels and codes differ in length; give one code for each level")
        has_levels = self.type in ("category", "number")
        require(has_levels or not self.levels, f"a {self.type} has no levels; remove them, or change the type")
