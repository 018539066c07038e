"""The study of examples/compare/without_a_server/, with a tiny model."""

import pytest

from tests.benchmarks.without_a_server.report import plot, stored, table, tuning
from tests.benchmarks.without_a_server.runs import FOLDER, METHODS, absences, measure, tables_of


def test_two_nodes_are_absent_at_any_time():
    assert {sum(since <= at < until for _, since, until in absences(2000)) for at in range(2, 2002)} == {2}


@pytest.mark.slow
def test_methods_learn_and_their_traffic_is_counted(tmp_path):
    (tmp_path / "a.txt").write_text("The quick brown fox jumps over the lazy dog.\n" * 50)
    runs = []
    for name in ("one-node", "data-parallel", "diloco", "gossip-100"):
        tables = tables_of(METHODS[name], tmp_path / "a.txt", 0.03, 50)
        tables["model"]["parameters"], tables["data"]["window"] = {"layers": 1, "width": 16}, 4
        runs.append(measure(name, tables, 1))
    assert all(run.curve[-1].loss < 5.4 for run in runs)  # guessing gives ln 256 = 5.55
    assert [run.batches for run in runs] == [48, 384, 400, 296]
    assert [run.traffic for run in runs[:3]] == pytest.approx([0, 1, 5 * 4 / (50 * 7)], rel=0.1)  # five models
    assert runs[3].traffic < 0.05
    plot(runs, tmp_path / "loss.png")
    assert len(table(runs).splitlines()) == len(tuning(runs).splitlines()) == 6


def test_the_page_shows_the_stored_runs_and_they_have_the_rates_of_the_command():
    runs = stored(FOLDER / "runs.jsonl")
    page = (FOLDER.parents[2] / "tests/benchmarks/README.md").read_text("utf-8")
    assert table(runs) in page
    tried = {name: len(method.rates) for name, method in METHODS.items() if len(method.rates) != 2}
    assert tried == {"one-node": 4, "gossip-1000": 3, "gossip-10": 1, "gossip-1000-signs": 1}  # as its docstring says
    planned = {(name, rate) for name, method in METHODS.items() for rate in method.rates}
    assert {(run.method, run.rate) for run in runs if run.seed == 1} == planned
