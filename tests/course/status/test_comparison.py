"""The sentence, the clients and the table of a comparison."""

import json
from pathlib import Path

import pytest

from p2pfl.course.runs.summaries import read_all
from p2pfl.course.status.comparison import comparison_of
from p2pfl.rounds.stopping import Goal
from tests.course.status.run_folders import two_runs, write_run


@pytest.mark.parametrize(
    ("other", "names"),
    [
        ("ditto-222222-20260101-130000", ["fedavg", "ditto"]),
        ("fedavg-222222-20260101-130000", ["fedavg-111111", "fedavg-222222"]),
        ("fedavg-111111-20260101-130000", ["fedavg-120000", "fedavg-130000"]),
        ("fedavg-111111-20260102-120000", ["fedavg-111111-20260101-120000", "fedavg-111111-20260102-120000"]),
    ],
)
def test_default_names_are_as_short_as_they_can_be(tmp_path: Path, other: str, names: list[str]) -> None:
    folders = [write_run(tmp_path / "fedavg-111111-20260101-120000", [0.9]), write_run(tmp_path / other, [0.8])]
    runs = comparison_of(read_all(folders), Goal()).runs
    assert [run.name for run in runs] == names and runs[1].folder == other


def test_two_runs(tmp_path: Path) -> None:
    found = comparison_of(read_all(two_runs(tmp_path)), Goal())
    assert found.sentence == "quick gets to 0.9 in 2 fewer rounds, and sends 50\xa0% more for it"
    assert found.detail == "quick serves 2 of 3 clients better. Its weakest has 0.85, and 0.70 with slow."
    assert (found.about, found.clients[0].name) == ("digits, the same data and seed", "client 2")
    assert {column.title: (*column.cells, *column.best) for column in found.columns} == {
        "rounds to 0.9": ("2", "4", 0),
        "MB to 0.9": ("6.00", "4.00", 1),
        "seconds to 0.9": ("4.0", "8.0", 0),
        "best accuracy": ("0.960", "0.910", 0),
        "worst client": ("0.850", "0.700", 0),
        "MB in all": ("12.00", "4.00", 1),
    }


def test_targets_that_are_missed(tmp_path: Path) -> None:
    results = read_all(two_runs(tmp_path))
    assert comparison_of(results, Goal(target=0.99)).sentence == "No run gets to 0.99"
    assert comparison_of(results, Goal(target=0.95)).columns[0].cells == ["3", "not reached"]


def test_a_lower_loss_is_better(tmp_path: Path) -> None:
    a = write_run(tmp_path / "a", [1.0, 0.5, 0.128], [0.1, 0.4], metric="loss")
    b = write_run(tmp_path / "b", [1.0, 0.14, 0.1], [0.2, 0.3], metric="loss")
    found = comparison_of(read_all([a, b]), Goal())
    assert found.sentence == "b gets to loss 0.15 in 1 fewer round, and sends 33\xa0% less for it"
    assert [(client.name, client.gains) for client in found.clients] == [("client 2", True), ("client 1", False)]


def test_clients_with_other_data_are_not_paired(tmp_path: Path) -> None:
    found = comparison_of(read_all([write_run(tmp_path / n, [0.1, 0.9], [0.5], seed=n) for n in "ab"]), Goal())
    assert found.sentence == "a and b get to 0.9 in round 2" and found.about.endswith("different seeds")
    assert not found.clients and not any(column.best for column in found.columns)


def test_the_traffic_of_a_host_is_not_compared_with_that_of_a_simulation(tmp_path: Path) -> None:
    runs = two_runs(tmp_path)
    row = {"round": 1, "participants": 2, "time": 5.0, "bytes": 7, "metrics": {"accuracy": 0.9}}
    (runs[0] / "metrics.jsonl").write_text(json.dumps(row))
    found = comparison_of(read_all(runs), Goal())
    assert "sends" not in found.sentence and not any("MB" in column.title for column in found.columns)


def test_all_runs_of_a_tie_are_named(tmp_path: Path) -> None:
    runs = [write_run(tmp_path / name, [0.9], megabytes=size) for size, name in enumerate("abc", 1)]
    found = comparison_of(read_all([*runs, write_run(tmp_path / "late", [0.1, 0.9])]), Goal())
    assert found.sentence == "a, b and c get to 0.9 in round 1; a sends 50\xa0% less for it than b"
