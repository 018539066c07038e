"""A site notices answers that differ by a few persons."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.course.config import from_mapping
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.errors import JournalError
from p2pfl.studies.rows import row_record
from p2pfl.studies.rows.row_record import RowRecord, RowSets, row_sets

ROWS = np.arange(603.0)
COLUMNS = {
    "n": SiteColumn(ROWS),
    "age": SiteColumn(20 + ROWS * 7 % 61),
    "kg": SiteColumn(np.where(ROWS < 3, np.nan, 60 + ROWS % 37)),
    "m": SiteColumn(np.where(ROWS < 100, np.nan, 1.5 + ROWS % 11 / 20)),
    "sex": SiteColumn(np.where(ROWS == 7, 2, ROWS % 2), ("f", "m", "x")),
    "ill": SiteColumn(1.0 * (ROWS % 3 == 0)),
}

ORDINARY = (
    "age", "sex * age", "log(age) + m", "ns(age, knots=[50], bounds=[20, 80])", "I(age > 60) * sex", "1", "0 + sex",
    "ns(age, df = 3)", "ns(age, knots = 50)", "I(age > 60):n", "I(age %in% 30:60)",
)  # fmt: skip


def sets(formula="ill ~ age", persons=None, course=None, **data):
    config = from_mapping({"course": course or {"name": "glm", "formula": formula}, "data": data})
    return row_sets(config, SiteTable(COLUMNS, persons=persons), 10)


@pytest.mark.slow
def test_ordinary_questions_need_nobody(tmp_path):
    record = RowRecord(tmp_path, 10)
    for where in ("", "age >= 40", "sex == 'f'"):
        for terms in ORDINARY:
            job = sets(f"ill ~ {terms}", where=where)
            assert not record.objections(job)
            record.add(job)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("terms", "where"),
    [
        ("age", "n != 5"),
        ("age", "n < 9"),
        ("age + kg", ""),
        ("age + log(n)", ""),
        ("I(n == 5)", ""),
        ("I(age + 0.001 * (n == 5))", ""),
        ("I(n > 301)", ""),
        ("I(age + ill * (n < 20) * 0.5^pmin(n + 1, 30))", ""),
        ("pmin(n, 601)", ""),
        ("abs(n - 0.5)", ""),
        ("I(age + 1 / (n - 5.001))", ""),
        ("I(n >= 200) * I(n <= 200)", ""),
        ("sex", "sex == 'f' or n == 5"),
        ("bs(n, knots=[600], bounds=[0, 602])", ""),
        ("ns(age + 0.001 * (n == 5), df = 2)", ""),
        ("I(n %% 601)", ""),
        ("I(n %in% c(5, 6)):age", ""),
        ("is.na(kg)", ""),
        ("factor(n > 600)", ""),
        ("factor(n, levels = 1:9)", ""),
        ("cut(n, c(-1, 599, 700))", ""),
        ("cut(n, c(2, 200, 700))", ""),
        ("age + kg - kg", ""),
        ("1", "!(n %in% 5)"),
    ],
)
def test_a_question_about_few_persons_needs_one_approval(tmp_path, terms, where):
    RowRecord(tmp_path, 10).add(sets("ill ~ age + I(n > 300)"))
    record, job = RowRecord(tmp_path, 10), sets(f"ill ~ {terms}", where=where)
    assert [each.rule for each in record.objections(job)] == ["min_rows"]
    record.add(job)
    assert not record.objections(job)


def test_missing_cells_hide_no_difference(tmp_path):
    first, second = (sets(course={"name": "statistics"}, use=["m"], where=each) for each in ("", "n > 100"))
    record = RowRecord(tmp_path, 10)
    assert not record.objections(first) and not record.objections(second)
    record.add(first)
    assert record.objections(second)


@pytest.mark.parametrize("visits", [1, 10])
def test_it_counts_persons(tmp_path, visits):
    persons, record = (ROWS // visits).astype(np.uint64), RowRecord(tmp_path, 10)
    record.add(sets("age ~ n", persons))
    assert bool(record.objections(sets("age ~ n", persons, where="n >= 90"))) == (visits == 10)


@given(st.lists(st.frozensets(st.integers(0, 15)), min_size=2, max_size=2), st.integers(1, 5))
def test_bitmaps_agree_with_sets(tmp_path_factory, both, least):
    job = RowSets({sum(1 << 15 - row for row in each): "rows" for each in both}, np.arange(16) // 2)
    is_small = any(0 < len({row // 2 for row in each}) < least for each in (*both, both[0] ^ both[1]))
    assert bool(RowRecord(tmp_path_factory.getbasetemp() / "none", least).objections(job)) == is_small


def test_a_final_design_is_compared_with_earlier_jobs_but_not_with_its_own(tmp_path):
    RowRecord(tmp_path, 10).add(first := replace(sets(), job="first"))
    record, second = RowRecord(tmp_path, 10), sets(where="n > 0")
    (found,) = record.design_objections(second, (), 0)
    assert not record.design_objections(second, (), int.from_bytes(found.rows))  # a person has approved these rows
    assert (found.in_study, found.persons, found.earlier) == ("logged", 1, ("first",))
    assert not record.design_objections(second, first.sets, 0)


def test_a_full_record_stops_growing_and_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(row_record, "_MAX_KNOWN", 1)
    record, second = RowRecord(tmp_path, 10), sets(where="n > 300")
    record.add(sets())
    record.add(second)
    assert len(list(tmp_path.iterdir())) == 1 and not record.objections(sets())
    assert [each.in_study for each in record.objections(second)] == ["logged"]


def test_a_damaged_record_is_not_taken_for_an_empty_one(tmp_path):
    (tmp_path / "a.sets").write_bytes(b"\x92")
    with pytest.raises(JournalError):
        RowRecord(tmp_path, 10)
