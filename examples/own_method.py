"""A method on tables as two pure functions: the median of a column over all sites, found by halving a range.

Run this file, or name the method in a course on your own table:

    p2pfl init --data patients.csv --algorithm ./own_method.py:MEDIAN
    p2pfl simulate course.toml --course.column age
"""

from dataclasses import dataclass
from typing import Any

import polars as pl

import p2pfl
from p2pfl.algorithms import FinalResult, SiteTable, TableSettings, sum_algorithm


@dataclass(frozen=True, kw_only=True)
class MedianSettings(TableSettings):
    name: str = "median"
    column: str = "age"
    low: float = 0.0
    high: float = 128.0
    precision: float = 0.01


def answer(question: dict[str, Any], table: SiteTable) -> dict[str, Any]:
    """A site counts its values on each side of the middle. A missing cell is NaN, and so on neither side."""
    values, middle = table.numbers(question["column"]), (question["low"] + question["high"]) / 2
    return {"below": (values <= middle).sum(), "above": (values > middle).sum()}


def advance(question: dict[str, Any], total: dict[str, Any]) -> dict[str, Any] | FinalResult:
    """The median lies in the half with more values."""
    middle = (question["low"] + question["high"]) / 2
    if question["high"] - question["low"] <= question["precision"]:
        return FinalResult({"median": middle, "rows": total["below"] + total["above"]})
    return question | {"high" if total["below"] >= total["above"] else "low": middle}


MEDIAN = sum_algorithm("median", answer, advance, MedianSettings)

if __name__ == "__main__":
    ages = pl.DataFrame({"age": [row * row % 97 for row in range(301)]})
    course = {"course": {"name": f"{__file__}:MEDIAN"}, "topology": {"n": 4}}
    print(f"three sites: {p2pfl.simulate(course, data=ages).result}\none place: {ages['age'].median()}")
