"""Columns that single out rows are found and named, and ordinary ones are not."""

from typing import Any

import numpy as np
import pytest

from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.tables.vertical.columns import screened, telling_columns

NAMES = [f"c{number}" for number in range(20)]
RNG = np.random.default_rng(0)
NORMAL: Floats = RNG.normal(size=(600, 5))
COMMON: Floats = (RNG.random((600, 6)) < 0.3).astype(np.float64)


def told(*columns: Floats, combined: bool = True, least: int = 10) -> str | None:
    x = np.column_stack(columns).astype(np.float64)
    return telling_columns(x, NAMES[: x.shape[1]], least, combined=combined)


def test_ordinary_columns_are_fine() -> None:
    assert told(NORMAL) is None and told(COMMON) is None and told(NORMAL, COMMON) is None
    assert told(np.full(600, 3.0)) is None, "nobody differs"
    every = np.eye(5)[RNG.integers(0, 5, 600)]
    assert told(every) is None, "all categories, which add up to one"


@pytest.mark.parametrize(("rows", "fine"), [(1, False), (9, False), (10, True), (590, True), (591, False)])
def test_a_column_needs_ten_rows_on_either_side(rows: int, fine: bool) -> None:
    found = told(NORMAL, np.arange(600) < rows, combined=False)
    assert found is None if fine else "differ from the rest in column 'c5'" in str(found)
    assert told(np.arange(600) < rows, least=0) is None


def test_combinations_are_found() -> None:
    kind = RNG.integers(0, 4, 600)
    kind[[5, 80, 300]] = 4
    left_out = np.eye(5)[kind][:, :4]  # the rare one has no column of its own
    assert str(told(left_out)).startswith(
        "columns 'c0', 'c1', 'c2', 'c3', added up, tell 3 of the rows from the others"
    )
    assert told(left_out, combined=False) is None
    twice = COMMON[:, 0].copy()
    twice[[7, 70]] = 1 - twice[[7, 70]]
    assert str(told(COMMON, NORMAL, twice)).startswith("columns 'c0', 'c11', added up, tell 2 of the rows")


def test_a_number_far_from_all_others_is_found() -> None:
    far = NORMAL.copy()
    far[7, 3] = 90.0
    assert str(told(far)).startswith("one row is so far from the others in column 'c3' that it decides the sum; cap")


def flags(*sizes: int) -> Any:
    return np.repeat(np.eye(len(sizes)), sizes, 0)


@pytest.mark.parametrize("combined", [False, True])
@pytest.mark.parametrize(
    ("sizes", "left_out"), [((300, 80, 20), []), ((300, 79, 20, 1), [2, 3]), ((300, 68, 20, 6, 6), [3, 4])]
)
def test_rare_categories_are_left_out_with_enough_rows(sizes: Any, left_out: list[int], combined: bool) -> None:
    x, places = flags(*sizes), list(range(len(sizes)))
    kept, problem = screened(x, NAMES[: len(sizes)], [places], 10, combined=combined, persons=np.arange(400))
    assert problem is None and np.flatnonzero(~kept).tolist() == left_out


def test_categories_of_two_columns_that_differ_in_few_rows_are_not_both_used() -> None:
    x = np.c_[flags(300, 70, 30), flags(150, 217, 33)]
    kept, problem = screened(x, NAMES[:6], [[0, 1, 2], [3, 4, 5]], 10, combined=True, persons=np.arange(400))
    assert problem is None and kept.any() and told(x[:, kept], combined=True) is None
    assert told(x, combined=True) is not None
