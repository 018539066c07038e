"""The folder of a sweep is compared by its methods: in the terminal, in the report, and on the live page."""

import json
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import pytest

from p2pfl.cli.main import main
from p2pfl.cli.view import _folders
from p2pfl.course.runs.summaries import read_all
from p2pfl.course.status.comparison import RunComparison, comparison_of
from p2pfl.course.status.stored_runs import answer_about, runs_answer
from p2pfl.rounds.stopping import Goal
from tests.course.status.run_folders import two_runs, write_run

Output = pytest.CaptureFixture[str]
GOOD, POOR = (0.90, 0.86, 0.91), (0.80, 0.70, 0.84)
DIVERGED = {"divergence": "training has diverged"}


def write_method(folder: Path, ends: Sequence[float], rounds: int = 4, first: int = 0, **more: Any) -> None:
    """One run for each last value, which it approaches in equal steps."""
    for seed, end in enumerate(ends, first):
        write_run(folder / f"seed-{seed}", [end * n / rounds for n in range(1, rounds + 1)], seed=seed, **more)
    (folder / "search.json").write_text(json.dumps({"sweep": folder.name}))


def compared(sweep: Path, goal: Goal | None = None) -> RunComparison:
    """The comparison with which `p2pfl view` opens."""
    found = answer_about(*_folders([sweep]), goal).comparison
    assert found is not None
    return found


def cells(found: RunComparison) -> list[list[str]]:
    return [[run.name, *(each.cells[place] for each in found.columns)] for place, run in enumerate(found.runs)]


def true_mean(ends: Sequence[float]) -> str:
    return f"{fmean(ends):.4f} ± {stdev(ends):.4f}"


@pytest.mark.parametrize(
    ("ends", "more", "sentence"),
    [
        (GOOD, {}, "b beats a on accuracy in every seed"),
        ((*GOOD, 0.95), {}, "b beats a on accuracy in every seed"),
        ((0.9, 0.84, 0.9), {}, "b has the best mean accuracy, but its seeds overlap with those of a"),
        (GOOD[:1], {}, "b has the best mean accuracy, but b has only 1 seed"),
        (GOOD[:2], {}, "b has the best mean accuracy, but b has only 2 seeds"),
        (GOOD, {"rounds": 8}, "b has the best mean accuracy, but the methods differ in their number of rounds"),
        (GOOD, {"report": {"failure": "no"}}, "b has the best mean accuracy, but not all seeds of b have finished"),
        (GOOD, {"report": DIVERGED}, "Only a has a mean accuracy"),
        (POOR, {}, "a and b have the same mean accuracy"),
    ],
)
def test_the_headline_claims_what_the_seeds_support(
    tmp_path: Path, ends: Sequence[float], more: dict[str, Any], sentence: str
) -> None:
    write_method(tmp_path / "a", POOR)
    write_method(tmp_path / "b", ends, **more)
    assert compared(tmp_path).sentence == sentence


def test_the_direction_decides_the_order(tmp_path: Path) -> None:
    write_method(tmp_path / "a", GOOD, metric="loss")
    write_method(tmp_path / "lr=1%2F2", POOR, metric="loss")
    assert compared(tmp_path).sentence == "lr=1/2 beats a on loss in every seed"
    assert compared(tmp_path, Goal(better="highest")).sentence == "a beats lr=1/2 on loss in every seed"
    assert compared(tmp_path / "a").sentence == f"a has loss {true_mean(GOOD)}"


def test_broken_seeds_are_marked(tmp_path: Path, capsys: Output) -> None:
    for name in ("diverged", "killed"):
        write_method(tmp_path / name, GOOD)
    write_method(tmp_path / "diverged", [0.99], first=3, report=DIVERGED)
    write_method(tmp_path / "killed", [0.1], first=3)
    (tmp_path / "killed/seed-3/report.json").unlink()
    (tmp_path / "killed/seed-3/metrics.jsonl").write_text("")
    found = compared(tmp_path)
    assert cells(found) == [["killed", true_mean(GOOD), "3 of 4", "0 to 4"], ["diverged", "no mean", "3 of 4", "4"]]
    assert [len(run.points) for run in found.runs] == [4, 0]
    assert main(["report", str(tmp_path)]) == 0
    told = capsys.readouterr().out
    assert len(found.warnings) == 2 and all(each in told for each in (found.sentence, *found.warnings))
    assert main(["report", str(tmp_path), "--json"]) == 0
    assert [json.loads(line)["seeds"] for line in capsys.readouterr().out.splitlines()] == [4] * 4 + [3] * 3


def test_a_curve_has_the_mean_and_the_range_of_the_rounds_that_all_seeds_have(tmp_path: Path) -> None:
    write_method(tmp_path / "a", [0.8])
    write_method(tmp_path / "a", [0.6], rounds=2, first=1)
    found = compared(tmp_path, Goal(target=0.45))
    assert [(point.value, point.band) for point in found.runs[0].points] == [(0.25, (0.2, 0.3)), (0.5, (0.4, 0.6))]
    assert cells(found)[0][:5] == ["a", true_mean([0.8, 0.6]), "2", "2 to 4", "2"]


def test_more_methods_than_colours_have_different_lines(tmp_path: Path) -> None:
    for n in range(12):
        write_method(tmp_path / "table" / str(n), [n / 20], rounds=1)
    assert len({(run.colour, run.dashes) for run in compared(tmp_path / "table").runs}) == 12
    assert [run.name for run in runs_answer(tmp_path, []).runs] == ["table"]


def test_a_tolerance_without_effect_is_refused(tmp_path: Path, capsys: Output) -> None:
    write_method(tmp_path / "a", GOOD)
    assert main(["report", str(tmp_path), "--tolerance", "0.1"]) == 2
    assert "--tolerance" in capsys.readouterr().err


@pytest.mark.parametrize("report", [DIVERGED, {"failure": "training failed on seat 1"}, None])
def test_a_simulation_that_has_failed_is_marked(tmp_path: Path, report: dict[str, object] | None) -> None:
    runs = [write_run(tmp_path / "good", [0.5]), write_run(tmp_path / "bad", [0.4], report=report)]
    if report is None:
        (runs[1] / "report.json").unlink()
    found = comparison_of(read_all(runs), Goal())
    [warning] = found.warnings
    assert found.title == "2 runs" and warning.startswith('"bad" is unfinished: ')


def test_a_folder_after_html_is_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Output) -> None:
    monkeypatch.chdir(tmp_path)
    two_runs(tmp_path)
    assert main(["report", "--html", "slow", "quick"]) == 0
    assert "quick gets to 0.9 in 2 fewer rounds" in Path("report.html").read_text()
    assert main(["report", "--html", "slow"]) == 0
    assert main(["report", "--html", "page", "slow", "quick"]) == main(["report", "--html", "page", "slow"]) == 0
    before = Path("slow/metrics.jsonl").read_bytes()
    assert main(["report", "--html", "slow/metrics.jsonl", "quick"]) == 2
    assert "would overwrite" in capsys.readouterr().err and Path("slow/metrics.jsonl").read_bytes() == before


def test_a_mistyped_run_after_html_does_not_become_the_page(tmp_path: Path, capsys: Output) -> None:
    two_runs(tmp_path)
    assert main(["report", "--html", f"{tmp_path}/slwo", f"{tmp_path}/quick"]) == 2
    assert "slwo" in capsys.readouterr().err
    assert not (tmp_path / "slwo").exists()
    assert main(["report", "--html", f"{tmp_path}/slow.html", f"{tmp_path}/quick"]) == 0
