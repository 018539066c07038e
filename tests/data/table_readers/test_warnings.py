"""Notes on columns that may have been read wrongly, and none on other columns."""

import numpy as np
import polars as pl
import pytest

from p2pfl.data.table_readers.warnings import category_notes, number_notes

AGES = [63.0, 37.0, 41.0, 56.0, 44.0, 52.0, 39.0, 47.0, 61.0, 35.0, 58.0, 37.0]


def notes(values: list[float], name: str = "age", texts: list[str] | None = None) -> list[str]:
    cells = pl.Series(texts or [f"{value:g}" for value in values])
    return list(number_notes(name, cells, np.array(values)))


@pytest.mark.parametrize(
    ("name", "values", "words"),
    [
        ("number", [float(row) for row in range(5, 17)], "'number' has a different number in each row"),
        ("patient_id", [842302.0 + 17 * (row * 5 % 12) for row in range(12)], "like an id"),
        ("PassengerId", [3.0 * (row * 5 % 12) for row in range(12)], "like an id"),
        ("visit_date", [44196.0, 43968.0], "format the cells as dates"),
        ("day", [20240101.0 + row % 7 for row in range(12)], "differ only from their seventh digit on"),
        ("age", [*AGES, -99.0, -99.0], "has -99 in 2 cells, far from all others"),
        ("age", [*AGES, 999.0, 999.0], "has 999 in 2 cells, far from all others"),
        ("sales", [*AGES, sum(AGES)], "ends with the sum of all cells above"),
    ],
)
def test_a_doubt_is_told(name: str, values: list[float], words: str) -> None:
    (note,) = notes(values, name)
    assert words in note and repr(name) in note


def test_codes_with_zeros_in_front_are_told() -> None:
    (note,) = notes([1067.0, 4109.0, 80331.0], "postcode", ["01067", "04109", "80331"])
    assert "has '01067', read as a number" in note


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("age", AGES),
        ("age", [*AGES, 99.0]),  # an old person
        ("width", [row / 2 for row in range(12)]),  # grows, but does not count the rows
        ("balance", [-250.0, -250.0, *AGES, -3.0]),
        ("year", [2019.0, 2020.0, 2021.0] * 4),
        ("rare", [0.0] * 10 + [1.0, 1.0]),
        ("constant", [5.0] * 12),
    ],
)
def test_ordinary_numbers_raise_none(name: str, values: list[float]) -> None:
    assert notes(values, name) == []


@pytest.mark.parametrize("values", [["50 kg", "110 lb"], ["120/80"], ["2024-Q1"], ["<5", "5-9"], ["08:30"]])
def test_quantities_among_names_are_told(values: list[str]) -> None:
    (note,) = category_notes("size", values)
    assert f"'size' is read as names, such as {values[0]!r}" in note


def test_names_raise_none() -> None:
    assert not list(category_notes("town", ["Basel", "Bern", "7th district"]))


def test_blocks_of_visits_are_told_and_a_sorted_column_is_not() -> None:
    blocks = [number for number in range(1, 21) for _ in range(12 - number // 19)]
    ages = sorted(np.random.default_rng(0).normal(50, 10, 400).round())
    assert ["data.person" in note for note in notes(blocks, "Chick")] == [True]
    assert notes(ages) == notes(blocks, "week") == []
