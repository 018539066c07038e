"""Dates in the many ways in which people write them give the same feature."""

import random
from datetime import UTC, date, datetime, timedelta, timezone
from pathlib import Path

import numpy as np
import polars as pl
import pytest

from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import grid_of
from p2pfl.data.table_readers.features import Table, read_columns, read_csv
from p2pfl.errors import ConfigError
from tests.data.table_readers.test_numerals import read

pytestmark = pytest.mark.slow
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MOMENTS = [EPOCH + timedelta(minutes=random.Random(row).randrange(-15_000_000, 36_000_000)) for row in range(300)]


def column(folder: Path, cells: list[str], **options: object) -> Table:
    return read(folder, "a,label\n" + "".join(f'"{cell}",{row % 2}\n' for row, cell in enumerate(cells)), **options)


def days(*dates: str) -> list[int]:
    return [(date.fromisoformat(each) - EPOCH.date()).days for each in dates]


@pytest.mark.parametrize(
    "spelling",
    [
        *("%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%m-%d-%Y", "%d.%m.%y", "%m/%d/%y", "%y-%m-%d"),
        *("%d %b %Y", "%d-%b-%y", "%B %d, %Y", "%A, %d %B %Y", "%d%b%Y", "%Y-%b-%d", "%Y年%m月%d日", "%Y. %m. %d."),
    ],
)
def test_every_spelling_gives_the_days_since_1970(tmp_path: Path, spelling: str) -> None:
    found = column(tmp_path, [each.strftime(spelling) for each in MOMENTS])
    assert found.x[:, 0].tolist() == [(each - EPOCH).days for each in MOMENTS]
    told = found.columns[0]
    assert (found.features, told.kind, told.date) == (("a",), "number", True)
    assert told.values == (str(min(MOMENTS).date()), str(max(MOMENTS).date()))
    assert any("two digits" in note for note in found.notes) == ("%y" in spelling)


@pytest.mark.parametrize(
    ("spelling", "minutes"),
    [
        *[(each, 0) for each in ("%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M:%S.%fZ", "%m/%d/%Y %I:%M %p", "%d.%m.%Y, %H:%M")],
        *[(each, 0) for each in ("%a, %d %b %Y %H:%M:%S GMT", "%a %b %d %H:%M:%S %Y", "%d%b%Y:%H:%M:%S")],
        *[("%Y-%m-%dT%H:%M:%S%z", minutes) for minutes in (330, -210)],
    ],
)
def test_times_are_fractions_of_a_day(tmp_path: Path, spelling: str, minutes: int) -> None:
    column(tmp_path, [each.astimezone(timezone(timedelta(minutes=minutes))).strftime(spelling) for each in MOMENTS])
    found = read_columns(tmp_path / "people.csv", DataSpec())["a"].numbers()
    np.testing.assert_allclose(found, [each.timestamp() / 86_400 for each in MOMENTS], rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["1. März 2020", "1er août 2020", "3 de diciembre de 2020"], ["2020-03-01", "2020-08-01", "2020-12-03"]),
        (
            ["March 3rd, 2020", "2020-02-29", "31/1/2020", "1/2/2020"],
            ["2020-03-03", "2020-02-29", "2020-01-31", "2020-02-01"],
        ),
        (["2020-12", "Jan 2021", "02/2021"], ["2020-12-01", "2021-01-01", "2021-02-01"]),
        (["01/01/2020", "02/02/2020"], ["2020-01-01", "2020-02-02"]),
    ],
)
def test_names_of_months_and_mixed_spellings(tmp_path: Path, cells: list[str], expected: list[str]) -> None:
    assert column(tmp_path, cells).x[:, 0].tolist() == days(*expected)


@pytest.mark.smoke
def test_typed_dates_equal_written_ones() -> None:
    times = pl.Series(MOMENTS)
    frame = pl.DataFrame({"a": times.dt.date(), "b": times.dt.convert_time_zone("Asia/Tokyo"), "label": [0, 1] * 150})
    expected = [((each - EPOCH).days, each.timestamp() / 86_400) for each in MOMENTS]
    np.testing.assert_allclose(read_csv(Path("frame"), DataSpec(), grid_of(frame)).x, expected, rtol=1e-7)


def test_day_and_month_that_cannot_be_told_apart_are_asked_about(tmp_path: Path) -> None:
    cells = ["01/01/2024", "01/02/2024"]
    with pytest.raises(ConfigError, match=r"line 3, column 'a' .*data\.dates"):
        column(tmp_path, cells)
    assert column(tmp_path, cells, dates="day-first").x[1].tolist() == days("2024-02-01")
    assert column(tmp_path, cells, dates="month-first").x[1].tolist() == days("2024-01-02")
    assert column(tmp_path, ["24/01/02"] * 2, dates="year-first").x[1].tolist() == days("2024-01-02")
    with pytest.raises(ConfigError, match="year-first"):
        column(tmp_path, ["24-01-13", "23-05-20"])


def test_other_cells_tell_day_and_month_apart(tmp_path: Path) -> None:
    found = read(tmp_path, "a,b,label\n01/02/2024,01/13/2024,0\n")
    assert found.x[0].tolist() == days("2024-01-02", "2024-01-13")
    assert any("'a'" in note and "month-first" in note for note in found.notes)
    dropped = read(tmp_path, "a,label\n01/02/2024,0\n13/02/2024,\n", missing="drop")
    assert dropped.x[0].tolist() == days("2024-02-01")
    with pytest.raises(ConfigError, match=r"column 'a' .*data\.dates"):
        read(tmp_path, "a,b,c,label\n01/02/2024,01/13/2024,13/01/2024,0\n")


@pytest.mark.parametrize("cell", ["30/02/2023", "01/13/2024", "soon", "13/01/2024 25:00", "1 Foo 2024", "5"])
def test_a_cell_that_is_no_date_is_refused(tmp_path: Path, cell: str) -> None:
    with pytest.raises(ConfigError, match="line 4, column 'a'"):
        column(tmp_path, ["13/01/2024", "14/01/2024", cell])


@pytest.mark.parametrize("cell", ["", "NaT", "-", "0000-00-00"])
def test_a_missing_date_is_filled_like_a_number(tmp_path: Path, cell: str) -> None:
    found = column(tmp_path, ["2024-01-01", cell, "2024-01-03"], missing="fill")
    assert (found.x[1].tolist(), found.columns[0].missing) == (days("2024-01-02"), 1)


@pytest.mark.parametrize("cells", [["2011-12", "2012-13"], ["120/80"], ["1.2.3"], ["08:30"], ["May"], ["Area 2020"]])
def test_other_texts_stay_categories(tmp_path: Path, cells: list[str]) -> None:
    assert column(tmp_path, cells).columns[0].kind == "categories"


@pytest.mark.parametrize("options", [{"dates": "categories"}, {"categories": {"a": ("01/02/2024", "02/03/2024")}}])
def test_dates_can_be_categories(tmp_path: Path, options: dict[str, object]) -> None:
    assert column(tmp_path, ["01/02/2024", "02/03/2024"], **options).x.tolist() == [[1, 0], [0, 1]]
