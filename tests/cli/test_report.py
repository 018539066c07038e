"""`p2pfl report`: the command."""

import csv
import io
import re
from pathlib import Path

import orjson
import pytest

from p2pfl.cli.main import main

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def as_wide_as_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where nothing says how wide a line may be."""
    monkeypatch.delenv("COLUMNS", raising=False)


def leave(path: Path, *accuracies: float, run: str = "", **more: float) -> str:
    path.mkdir(parents=True)
    rows = [{"round": n, "participants": 2, "metrics": {"accuracy": a, **more}} for n, a in enumerate(accuracies, 1)]
    (path / "metrics.jsonl").write_text("".join(orjson.dumps(row).decode() + "\n" for row in rows))
    (path / "course.json").write_text('{"course": {"name": "dpsgd"}}')
    (path / "report.json").write_text('{"seconds": 1.5, "bytes_sent": 2000000}')
    if run:
        (path / "run.json").write_bytes(orjson.dumps({"run": run}))
    return str(path)


@pytest.fixture
def runs(tmp_path: Path) -> list[str]:
    return [leave(tmp_path / "a", 0.5, 0.75, 0.7), leave(tmp_path / "b", 0.875, 0.25)]


def shown(capsys: pytest.CaptureFixture[str]) -> list[list[str]]:
    lines = capsys.readouterr().out.splitlines()
    return [[cell.strip() for cell in re.split("[│┃]", line)[1:-1]] for line in lines if line[:1] in "│┃"]


def test_the_table_has_a_line_for_each_run(runs: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", *runs, "--tolerance", "0.1"]) == 0
    assert shown(capsys) == [
        ["run", "course", "best", "in round", "last", "within 0.1 of best", "rounds", "updates", "MB", "real s"],
        ["a", "dpsgd", "0.7500", "2", "0.7000", "2", "3", "6", "2.00", "1.50"],
        ["b", "dpsgd", "0.8750", "1", "0.2500", "1", "2", "4", "2.00", "1.50"],
    ]


def test_json_csv_and_page(runs: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = [tmp_path / "page.html", tmp_path / "all.csv"]
    assert main(["report", *runs, "--json", "--target", "0.75", "--html", str(files[0]), "--csv", str(files[1])]) == 0
    rows = [orjson.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(row["run"], row["reached_round"]) for row in rows] == [("a", 2), ("b", 1)]
    assert "reaches 0.75" in files[0].read_text()
    told = list(csv.DictReader(io.StringIO(files[1].read_text())))
    assert [(row["run"], row["best"], row["virtual_seconds"]) for row in told] == [
        ("a", "0.75", ""),
        ("b", "0.875", ""),
    ]
    assert main(["report", *runs, "--csv", "-", "--target", "0.75"]) == 0
    assert capsys.readouterr().out == files[1].read_text()


def test_no_cell_of_a_csv_file_is_a_formula(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    names = ["=1+1", "+1", "-1", "@SUM(A1)", "plain"]
    runs = [leave(tmp_path / name, -0.5) for name in names]
    assert main(["report", *runs, "--csv", "-"]) == 0
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    assert [row["run"] for row in rows] == ["'=1+1", "'+1", "'-1", "'@SUM(A1)", "plain"]
    assert {row["best"] for row in rows} == {"-0.5"}, "a negative number stays one"


def test_nodes_of_one_run_tell_how_even_they_are(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    nodes = [leave(tmp_path / str(n), 0.1, accuracy, run="r1") for n, accuracy in enumerate((0.5, 0.75))]
    assert main(["report", *nodes, leave(tmp_path / "alone", 0.5, run="r2")]) == 0
    cells = shown(capsys)
    assert ["std", "0.1250"] in cells and ["min", "0.5000"] in cells


@pytest.mark.parametrize(
    ("more", "sentence"),
    [
        (["--metric", "f1"], "--metric is 'f1', which these runs do not have; choose one of ['accuracy']"),
        (["--tolerance", "-1"], "--tolerance is -1.0; it must not be negative"),
        (["--html", "/nowhere/page.html"], "--html: /nowhere/page.html cannot be written"),
        (["/nowhere"], "/nowhere is no run folder: it does not exist"),
    ],
)
def test_mistakes(runs: list[str], more: list[str], sentence: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", *runs, *more]) == 2
    assert sentence in capsys.readouterr().err


def test_a_run_without_metrics_points_to_its_log(runs: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    (Path(runs[0]) / "metrics.jsonl").write_text('{"round": 1, "participants": 2, "metrics": {}}\n')
    assert main(["report", runs[0]]) == 2
    assert "log.txt" in capsys.readouterr().err


def test_a_peer_that_never_led_shows_its_verdict(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = leave(tmp_path / "peer")
    Path(run, "metrics.jsonl").write_text('{"round": 1, "participants": 3, "metrics": {}}\n')
    Path(run, "report.json").write_text('{"verdict": {"lines": ["AUC 0.836"]}}')
    assert main(["report", run]) == 0
    assert "AUC 0.836" in capsys.readouterr().out
    assert main(["report", run, "--metric", "loss"]) == 2


def test_a_torn_line_is_told(runs: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with (Path(runs[0]) / "metrics.jsonl").open("a") as file:
        file.write('{"round": 4, "met')
    assert main(["report", *runs]) == 0
    assert re.search(r"note: 1 lines of .*a/metrics\.jsonl cannot be read", capsys.readouterr().err)


def test_what_is_too_wide_goes_down_instead_of_across(
    runs: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("p2pfl.terminal.console._WIDE", 60)
    assert main(["report", *runs]) == 0
    assert shown(capsys)[:3] == [["run", "a", "b"], ["course", "dpsgd", "dpsgd"], ["best", "0.7500", "0.8750"]]


@pytest.mark.slow
def test_the_commands_on_the_page_about_simulation_compare_two_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page = (ROOT / "docs/how-to/simulate-courses.md").read_text(encoding="utf-8")
    text = page.partition("## Comparing runs\n\n")[2]
    monkeypatch.setenv("COLUMNS", "80")  # a column for each run
    monkeypatch.chdir(tmp_path)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    for line in text.partition("\n\n")[0].splitlines():
        _, name, *arguments = line.split()
        shorter = ["--course.rounds", "2"] if name == "simulate" else []
        assert main([name, *arguments, *shorter]) == 0
    lines = [re.split("[│┃]", line) for line in capsys.readouterr().out.splitlines()]
    rows = {cells[1].strip(): cells[2:4] for cells in lines if len(cells) > 3}
    assert [cell.strip() for cell in rows["course"]] == ["fedprox", "scaffold"]
    assert all(name in rows for name in ("best", "reaches 0.9", "MB", "bottom10"))
    assert (tmp_path / "compare.html").is_file()


def test_a_script_has_no_empty_verdict_and_no_flops(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = leave(tmp_path / "courses/first/course", 0.5)
    Path(run, "report.json").write_text('{"train_flops": 0, "verdict": {"lines": ["none, because"]}}')
    assert main(["report", run, leave(tmp_path / "b", 0.5), "--html", "-"]) == 0
    assert re.findall("GFLOP|none, because", capsys.readouterr().out) == []
    Path(run, "metrics.jsonl").write_text('{"round": 1, "participants": 2, "metrics": {}}')
    assert main(["report", run]) == 0, "a script need not pool a number"
