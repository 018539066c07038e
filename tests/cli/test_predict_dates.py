"""Models that were trained on dates, and runs of releases that read dates as categories."""

import csv
import io
from datetime import date, timedelta
from pathlib import Path

import orjson
import pytest

from p2pfl.cli.main import main
from p2pfl.course.config import stored_course

pytestmark = pytest.mark.slow
DAYS = [date(2024, 1, 13) + timedelta(days=31 * month) for month in range(4)]


@pytest.fixture(autouse=True)
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.csv").write_text("day,size,label\n" + "".join(f"{day},1,{day.month > 2}\n" for day in DAYS * 10))
    Path("course.toml").write_text('course = {name = "fedavg", rounds = 2}\ntopology.n = 3\ndata.source = "a.csv"')


def predicted(capsys: pytest.CaptureFixture[str], cells: list[str], *more: str) -> list[str]:
    Path("new.csv").write_text("day;size\n" + "".join(f"{cell};1\n" for cell in cells))
    capsys.readouterr()
    assert main(["predict", "runs/a", "new.csv", *more]) == 0
    return [row["probability True"] for row in csv.DictReader(io.StringIO(capsys.readouterr().out), delimiter=";")]


def test_new_dates_may_have_another_spelling(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "course.toml", "--run", "a"]) == 0
    expected = predicted(capsys, [str(day) for day in DAYS])
    assert len(set(expected)) == len(DAYS)
    for spelling in ("%d.%m.%Y", "%m/%d/%y", "%B %d, %Y"):
        assert predicted(capsys, [day.strftime(spelling) for day in DAYS]) == expected
    assert predicted(capsys, ["01/02/2024"], "--data.dates", "day-first") == predicted(capsys, ["2024-02-01"])
    for row, named in (("01/02/2024;1", "--data.dates"), ("45304;1", "'day'"), ("2024-01-13;2024-01-13", "'size'")):
        Path("new.csv").write_text(f"day;size\n{row}\n")
        assert main(["predict", "runs/a", "new.csv"]) == 2
        assert named in capsys.readouterr().err


def test_a_site_with_numbers_in_place_of_dates_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    for seat in range(3):
        Path(f"{seat}.csv").write_text(Path("a.csv").read_text())
    arguments = ["simulate", "course.toml", "--partition.scheme", "own", "--data.source", "{seat}.csv"]
    Path("2.csv").write_text("day,size,label\n" + "".join(f"{day:%d.%m.%Y},1,{day.month > 2}\n" for day in DAYS * 10))
    assert main(arguments) == 0
    Path("2.csv").write_text("day,size,label\n" + "".join(f"{day:%Y%m%d},1,{day.month > 2}\n" for day in DAYS * 10))
    assert main(arguments) == 2
    assert "numbers in column 'day'" in capsys.readouterr().err


@pytest.mark.smoke
def test_a_run_of_an_earlier_release_keeps_its_categories(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "course.toml", "--run", "a", "--data.dates", "categories"]) == 0
    expected, run = predicted(capsys, [str(day) for day in DAYS]), Path("runs/a")
    course = orjson.loads((run / "course.json").read_bytes())
    del course["data"]["dates"], course["data"]["reading"]
    (run / "course.json").write_bytes(orjson.dumps(course))
    assert stored_course(run).data.dates == "categories"
    (run / "data.json").write_text('{"whole": {"kind": {"features": ["size", "sex=f"]}}}')
    assert not stored_course(run).data.dates  # older hosts can still read it
    (run / "data.json").unlink()
    assert predicted(capsys, [str(day) for day in DAYS]) == expected
    assert main(["simulate", "runs/a", "--resume", "--course.rounds", "3"]) == 0
