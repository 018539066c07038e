"""The fields that format 8 adds to the results of hosts, simulations and searches keep their meaning."""

from pathlib import Path

import polars as pl
import pytest

from p2pfl.course.runs.summaries import Result
from tests.releases.kit import EIGHTH, p2pfl, unpacked
from tests.releases.test_releases import equal, model, stored

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("results", tmp_path, EIGHTH))


def test_a_host_reads_one_new_row_with_its_own_names_and_spellings():
    """Only data.json says that `pay` is the course's `income`, and that its point divides thousands."""
    table = Path("ann.csv")
    Path("new.csv").write_text("\n".join(table.read_text().splitlines()[:2]))
    table.unlink()
    assert p2pfl("predict", "ann/runs/run", "new.csv", "--to", "now.csv") == 0
    now = pl.read_csv("now.csv", separator=";", decimal_comma=True)["probability yes"][0]
    then = pl.read_csv("predictions.csv")["probability yes"][0]
    assert now == pytest.approx(then, abs=2e-4)


def test_a_simulation_goes_on_with_its_share_of_the_ids():
    assert p2pfl("simulate", "runs/killed", "--resume") == 0
    assert equal(model(Path("runs/killed/model.safetensors")), model(Path("runs/killed/uninterrupted.safetensors")))


def test_the_reports_have_the_dealt_rows_and_the_kept_round():
    assert Result.read(Path("ann/runs/run"), may_be_empty=True).report["rows_dealt"] == 95
    result = Result.read(Path("runs/best"))
    losses = {row["round"]: row["metrics"]["loss"] for row in result.rows}
    assert result.report["kept_round"] == 2
    assert result.kept("loss") == losses[2] != losses[5]


def test_a_search_over_seeds_finds_its_best_settings_without_a_new_trial():
    folder = Path("runs/search")
    assert stored("runs/search/search.json")["over_seeds"] == "mean"
    before = {file: file.read_text() for file in (folder / "best.toml", *folder.glob("*.jsonl"))}
    (best := folder / "best.toml").unlink()
    before[best] = before[best].replace("\n\n[model]", '\nreading = ["none-missing"]\n\n[model]')  # as its trials read
    over = ("--over", "train.lr=0.001..1", "--over", "seed=1,2")
    assert p2pfl("tune", "course.toml", *over, "--trials", "2", "--run", "search") == 0
    assert {file: file.read_text() for file in before} == before
