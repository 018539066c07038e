"""Ids are compared in a plain form, and reports say how many rows match."""

import pytest

from p2pfl.tables.vertical.matching import RowsMatched, plain_form


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("001", "1"),
        ("AB 12", "ab12"),
        (" x ", "X"),
        ("43.0", "43"),
        ("A-007", "a-7"),
        ("\uff11\uff12", "12"),
        ("0", "000"),
    ],
)
def test_ids_that_differ_only_in_form(one: str, other: str) -> None:
    assert plain_form(one) == plain_form(other)


@pytest.mark.parametrize(("one", "other"), [("10", "1"), ("1.05", "1.5"), ("101", "11"), ("a1", "b1"), ("", "0")])
def test_ids_that_differ(one: str, other: str) -> None:
    assert plain_form(one) != plain_form(other)


def test_a_report_is_short_where_all_rows_match() -> None:
    assert str(RowsMatched(9, {1: (9, 9), 2: (9, 9)}, 9)) == "rows matched: all 9"
    some = "rows matched: 5 of 9 are in all tables (8 of 20 of seat 1, 6 of 6 of seat 2)"
    assert str(RowsMatched(9, {1: (20, 8), 2: (6, 6)}, 5)) == some
