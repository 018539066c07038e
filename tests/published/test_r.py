"""`glm`, `cox` and `kaplan-meier` with the defaults of `init`, against R on its own tables; see r/values.R."""

from pathlib import Path

import orjson
import pandas as pd
import pytest

from p2pfl.cli.init import init_command
from p2pfl.cli.simulate import simulate_command
from p2pfl.course.runs.method_results import result_of

pytestmark = pytest.mark.slow
FOLDER = Path(__file__).parent / "r"
SURVIVAL = ["--label", "status", "--time", "time"]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Deals the lines of a table to three sites in turn, and gives the result of `init` and `simulate`."""
    monkeypatch.chdir(tmp_path)

    def result(table, algorithm, options, *settings):
        header, *rows = (FOLDER / f"{table}.csv").read_text().splitlines(keepends=True)
        files = [f"{site}.csv" for site in range(3)]
        for site, file in enumerate(files):
            Path(file).write_text("".join([header, *rows[site::3]]))
        assert init_command(["--data", *files, "--algorithm", algorithm, *options]) == 0
        assert simulate_command(["course.toml", "--run", "run", *settings]) == 0
        return stored("run")

    return result


def stored(run):
    return result_of(orjson.loads(Path("runs", run, "report.json").read_bytes()))


def of_r(table, method):
    values = pd.read_csv(FOLDER / "values.csv")
    return values[(values["table"] == table) & (values["method"] == method)].set_index("term")


def assert_equals_r(result, table, method):
    found = {each.name.replace("=", "").replace("(intercept", "(Intercept"): each for each in result.coefficients}
    expected = of_r(table, method)
    assert {name: each.estimate for name, each in found.items()} == pytest.approx(expected["value"].to_dict(), rel=1e-6)
    assert {name: each.error for name, each in found.items()} == pytest.approx(expected["error"].to_dict(), rel=1e-5)


@pytest.mark.smoke
def test_glm(run):
    assert_equals_r(run("birthwt", "glm", ["--label", "low"]), "birthwt", "glm")


@pytest.mark.parametrize(
    ("table", "method", "options", "merged"),
    [
        ("veteran", "cox", SURVIVAL, ["celltype"]),
        ("infert", "glm", ["--label", "case"], ["education"]),
        ("survey", "glm", ["--label", "Height"], ["W.Hnd", "Fold", "Exer", "Smoke"]),
    ],
)
def test_only_values_that_no_site_may_name_differ_and_the_first_lines_say_so(
    run, capsys, table, method, options, merged
):
    result = run(table, method, options)
    first = capsys.readouterr().out.partition(result.shown().sentence)[2].partition("Estimates")[0]
    assert [each.column for each in result.design.changes if each.kind == "levels_merged"] == merged
    assert all(f"column {name!r}" in first for name in merged)
    assert simulate_command(["course.toml", "--run", "all", "--course.min_rows", "0"]) == 0
    assert_equals_r(stored("all"), table, method)


@pytest.mark.parametrize("table", ["lung", "colon"])
def test_cox_equals_coxph_with_a_stratum_for_each_site(run, table):
    result = run(table, "cox", SURVIVAL)
    assert_equals_r(result, table, "cox")
    assert "stratified" in result.shown().sentence


@pytest.mark.parametrize(("table", "by"), [("lung", "sex"), ("veteran", "trt"), ("colon", "rx")])
def test_kaplan_meier_equals_survfit_with_log_log_intervals(run, table, by):
    result = run(table, "kaplan-meier", SURVIVAL, "--course.by", by)
    for field in ("median", "median_low", "median_high"):
        found = {each.name: getattr(each, field) for each in result.curves if getattr(each, field) is not None}
        assert found == of_r(table, field)["value"].dropna().to_dict()
    assert result.log_rank.statistic == pytest.approx(of_r(table, "log-rank")["value"]["all"], rel=1e-9)
    assert any("log-log" in note for note in result.shown().notes)
