"""The models of methods on tables in `predict`, `evaluate`, `export`, `load_run` and the verdict."""

import asyncio
import io
import re
import shutil
import subprocess
import sys

import numpy as np
import orjson
import pandas as pd
import pytest
from sklearn.metrics import log_loss, roc_auc_score

import p2pfl
from p2pfl.cli.evaluate import evaluate_command
from p2pfl.cli.export import export_command
from p2pfl.cli.predict import predict_command
from p2pfl.cli.simulate import simulate_command
from p2pfl.course.build import prepare
from p2pfl.course.config import course_text, from_mapping, load_config
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.model_inputs import WHOLE, read_inputs
from p2pfl.course.runs.method_results import shown_result
from p2pfl.course.trained_models.table_run import open_table_run
from p2pfl.course.verdict.of_tables import table_verdict
from p2pfl.errors import ConfigError
from tests.end_to_end.process import places
from tests.node.kit import until
from tests.sweeps import full

pytestmark = pytest.mark.slow
BOOST = {"name": "boost", "rounds": 8, "depth": 3, "lr": 0.4, "holdout": 0.3}


def patients(rows, seed):
    draw = np.random.default_rng(seed)
    frame = pd.DataFrame(
        {
            "age": draw.uniform(20, 90, rows).round(1),
            "Blood pressure": draw.normal(130, 15, rows).round(2),
            "town": draw.choice(["Bern", "Ulm", "Graz"], rows),
        }
    )
    risk = (frame["age"] - 55) / 15 + 1.5 * (frame["town"] == "Ulm")
    ill = np.where(draw.logistic(size=rows) < risk, "yes", "no")
    return frame.assign(ill=ill, days=draw.exponential(np.exp(-risk)))


def course_file(home, course, change=lambda frame, seat: frame, **data):
    for seat in range(1, 4):
        change(patients(200, seat), seat).to_csv(home / f"{seat}.csv", index=False)
    data = {"source": str(home / "{seat}.csv"), "label": "ill", "drop": ["days"], **data}
    tables = {"course": course, "topology": {"n": 4}, "data": data, "partition": {"scheme": "own"}}
    (home / "course.toml").write_text(course_text(from_mapping(tables)))
    return str(home / "course.toml")


def run(home, course, **more):
    assert simulate_command([course_file(home, course, **more), "--runs", str(home), "--run", "run"]) == 0
    return home / "run"


def report_of(folder):
    return orjson.loads((folder / "report.json").read_bytes())


@pytest.fixture
def predicted(capsys, tmp_path):
    def predict(folder, frame, *options, **how):
        frame.to_csv(tmp_path / "new.csv", index=False, **how)
        capsys.readouterr()
        assert predict_command([str(folder), str(tmp_path / "new.csv"), *options]) == 0
        return pd.read_csv(io.StringIO(capsys.readouterr().out), **how)

    return predict


@pytest.fixture
def evaluated(capsys):
    def evaluate(folder, *options):
        capsys.readouterr()
        assert evaluate_command([str(folder), "--json", *map(str, options)]) == 0
        found = orjson.loads(capsys.readouterr().out)
        return found["num_examples"], found["metrics"]

    return evaluate


@pytest.fixture(scope="module")
def boosted(tmp_path_factory):
    return run(tmp_path_factory.mktemp("boosted"), BOOST)


def test_another_export_of_the_same_rows_gets_the_same_predictions(boosted, predicted):
    new = patients(50, 9)
    new.loc[0, "age"], new.loc[1, "town"], new.loc[2, "town"] = np.nan, "Oslo", None
    plain = predicted(boosted, new)
    assert list(plain) == [*new, "predicted", "probability no", "probability yes"]
    assert plain["probability yes"].nunique() > 5 and plain["predicted"].notna().all()
    other = new.drop(columns=["ill", "days"]).assign(town=new["town"].str.lower(), remark="x").iloc[:, ::-1]
    again = predicted(boosted, other.rename(columns=str.upper), "--id", "AGE", sep=";", decimal=",")
    assert again.iloc[:, 1:].equals(plain.iloc[:, -3:])
    model = p2pfl.load_run(boosted)
    assert model.classes == ["no", "yes"]
    np.testing.assert_allclose(model(other).softmax(1)[:, 1], plain["probability yes"], atol=1e-6)


def test_xgboost_predicts_the_same_from_the_export_alone(boosted, predicted, tmp_path):
    xgboost = pytest.importorskip("xgboost")
    assert export_command([str(boosted), "--to", str(tmp_path / "out")]) == 0
    new, terms = patients(80, 9), []
    new.loc[0, "age"], new.loc[1, "town"] = np.nan, "Oslo"
    for column in orjson.loads((tmp_path / "out/columns.json").read_bytes())["columns"]:
        cells = new[column["name"]]
        terms += [cells == value for value in column["values"]] if "values" in column else [cells]
    booster = xgboost.Booster(model_file=tmp_path / "out/model.json")
    found = booster.inplace_predict(np.column_stack(terms).astype(float))
    np.testing.assert_allclose(found, predicted(boosted, new)["probability yes"], atol=1e-5)
    assert (boosted / "model.json").read_bytes() == (tmp_path / "out/model.json").read_bytes()


def test_evaluate_agrees_with_scikit_learn_and_with_the_verdict(boosted, predicted, evaluated, tmp_path):
    found = predicted(boosted, patients(120, 9))
    count, metrics = evaluated(boosted, "--data", tmp_path / "new.csv", "--metrics", "f1")
    truth, chance = found["ill"] == "yes", found["probability yes"]
    assert (count, list(metrics)) == (120, ["loss", "accuracy", "auc", "f1"])
    assert metrics["auc"] == pytest.approx(roc_auc_score(truth, chance), abs=1e-4)
    assert metrics["loss"] == pytest.approx(log_loss(truth, chance), abs=1e-5)
    quality, (count, metrics) = report_of(boosted)["verdict"]["quality"], evaluated(boosted)
    assert (count, metrics["accuracy"]) == (quality["rows"], pytest.approx(quality["metrics"]["accuracy"]))
    assert 120 < count < 240


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda new: new.drop(columns="age"), "lacks 'age'"),
        (lambda new: new.assign(age=[*new["age"][1:], "old"]), "line 21, column 'age'"),
        (lambda new: new.drop(columns="ill"), "lacks 'ill'"),
        (lambda new: new.assign(ill=None), "no row with a label"),
    ],
)
def test_bad_rows_are_named(boosted, tmp_path, change, words):
    change(patients(20, 9)).to_csv(tmp_path / "new.csv", index=False)
    with pytest.raises(ConfigError, match=words):
        evaluate_command([str(boosted), "--data", str(tmp_path / "new.csv")])


@pytest.mark.smoke
def test_rows_of_a_class_that_the_model_lacks_are_left_out_with_a_note(boosted, tmp_path, capsys):
    patients(20, 9).assign(ill=["perhaps"] * 3 + ["yes"] * 17).to_csv(tmp_path / "new.csv", index=False)
    assert evaluate_command([str(boosted), "--json", "--data", str(tmp_path / "new.csv")]) == 0
    printed = capsys.readouterr()
    assert orjson.loads(printed.out)["num_examples"] == 17 and "'perhaps'" in printed.err and "3 rows" in printed.err


def test_a_site_without_held_out_rows_does_not_hinder_an_evaluation(boosted):
    opened, table = open_table_run(boosted), prepare(load_config(boosted)).tables[1]
    assert opened.measured([table.take(np.zeros(len(table), bool)), table], ()) == opened.measured([table], ())


@pytest.mark.smoke
def test_options_for_networks_are_refused(boosted):
    for command, options in (
        (evaluate_command, ["--untrained"]),
        (evaluate_command, ["--seat", "1"]),
        (export_command, ["--format", "torch"]),
    ):
        with pytest.raises(ConfigError, match=options[0]):
            command([str(boosted), *options])
    with pytest.raises(ConfigError, match="data frame"):
        p2pfl.load_run(boosted)(np.zeros((2, 3)))


@pytest.mark.smoke
def test_a_damaged_result_is_refused(boosted, predicted, tmp_path):
    figures = report_of(folder := shutil.copytree(boosted, tmp_path / "run"))
    figures["boost"]["rounds"][0]["splits"][0] = 10**9
    (folder / "report.json").write_bytes(orjson.dumps(figures))
    with pytest.raises(ConfigError, match="damaged"):
        predicted(folder, patients(5, 9))


def test_report_and_status_need_no_torch(boosted, tmp_path):
    program = """
import sys, pathlib
from p2pfl.cli.report import report_command
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.runs.method_results import _CLASSES
from p2pfl.course.status.stored import stored_status
for entry in (entry for entry in CATALOGUE.values() if entry.kind == "tables"):
    __import__("p2pfl.tables." + _CLASSES[entry.result].split(":")[0])
report_command([sys.argv[1], "--html", sys.argv[2]])
assert stored_status(pathlib.Path(sys.argv[1])).result.figures and "torch" not in sys.modules
"""
    command = [sys.executable, "-c", program, boosted, tmp_path / "run.html"]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert all("AUC" in each and "Importance" in each for each in (text, (tmp_path / "run.html").read_text()))


def test_a_site_that_lacks_a_class_does_worse_alone(tmp_path):
    def graded(frame, seat):
        frame = frame.assign(ill=pd.cut(frame["age"], [0, 45, 65, 99], labels=["a", "b", "c"]))
        return pd.concat([frame[frame["ill"] != "a"], frame[frame["ill"] == "a"][: 12 if seat == 1 else None]])

    verdict = report_of(run(tmp_path, BOOST | {"holdout": 0.5, "rounds": 4}, change=graded))["verdict"]
    first, *others = verdict["comparison"]["sites"]
    assert first["together"] > first["alone"] > 0.7
    assert [site["alone"] > 0.85 for site in others] == [True, True]
    assert sum(site["rows"] for site in (first, *others)) == verdict["quality"]["rows"]


@pytest.mark.parametrize("course", [BOOST, full({"name": "glm"}), {"name": "cox"}])
def test_more_visits_of_the_same_persons_do_not_narrow_the_interval(tmp_path, course):
    def interval(visits):
        def repeated(frame, seat):
            return frame.assign(who=frame.index + 1000 * seat).loc[frame.index.repeat(visits)]

        (home := tmp_path / str(visits)).mkdir()
        roles = {"drop": [], "time": "days"} if course["name"] == "cox" else {}
        return report_of(run(home, course, change=repeated, person="who", **roles))["verdict"]["quality"]["interval"]

    assert np.ptp(interval(9)) == pytest.approx(np.ptp(interval(1)), rel=0.3)


def test_noise_is_no_better_than_guessing_although_trees_memorise_it(tmp_path, predicted):
    def shuffled(frame, seat):
        return frame.assign(ill=np.random.default_rng(seat + 10).normal(size=len(frame)))

    folder = run(tmp_path, BOOST | {"depth": 6, "lr": 1.0}, change=shuffled, task="regression")
    verdict = report_of(folder)["verdict"]
    assert verdict["cause"] and any(line.startswith("WARNING") for line in verdict["lines"])
    assert [site["alone"] > 0.9 for site in verdict["comparison"]["sites"]] == [True] * 3  # the rows are new to it
    assert list(predicted(folder, patients(5, 9)))[-1] == "predicted"


def test_a_regression_says_that_it_is_measured_on_its_training_rows(tmp_path, predicted, evaluated):
    api = pytest.importorskip("statsmodels.formula.api")
    folder, new = run(tmp_path, {"name": "glm"}), patients(30, 9)
    rows = pd.concat(patients(200, seat) for seat in range(1, 4)).assign(y=lambda each: 1 * (each["ill"] == "yes"))
    oracle = api.logit("y ~ age + Q('Blood pressure') + town", rows).fit(disp=False)
    new.loc[0, "age"] = np.nan
    np.testing.assert_allclose(predicted(folder, new)["probability yes"], oracle.predict(new), atol=1e-6)
    assert predicted(folder, new.assign(age=np.nan)).iloc[:, -1].isna().all()
    count, metrics = evaluated(folder)
    assert (count, metrics["loss"]) == (600, pytest.approx(-oracle.llf / 600))
    verdict = report_of(folder)["verdict"]
    assert verdict["on_training_rows"] and "600 training rows" in verdict["lines"][0]
    assert all(1.5 < float(each) < 2.1 for each in re.findall(r"\d\.\d", verdict["notes"][0]) or [0])  # the root of 3
    assert (folder / "coefficients.csv").is_file()


def test_cox_predicts_risks_and_curves_predict_nothing(tmp_path, predicted, evaluated):
    folder = run(tmp_path, {"name": "cox"}, drop=[], time="days")
    found = predicted(folder, patients(60, 9).drop(columns=["ill", "days"]))
    assert np.corrcoef(np.log(found["relative risk"]), found["age"])[0, 1] > 0.7
    quality = report_of(folder)["verdict"]["quality"]
    assert evaluated(folder) == (600, pytest.approx(quality["metrics"])) and quality["metrics"]["concordance"] > 0.7
    assert evaluated(folder, "--data", tmp_path / "1.csv")[0] == 200
    folder = run(tmp_path, {"name": "kaplan-meier", "step": 0.1}, drop=[], time="days")
    assert shown_result(report_of(folder)).pictures[0].merged
    for command in (evaluate_command, export_command):
        with pytest.raises(ConfigError, match="no model"):
            command([str(folder)])


@pytest.mark.parametrize("change", [{"by": "loss"}, {"rare": 7}, {"guessing": {}}, {"metrics": {"<b>": 1.0}}])
def test_malformed_metrics_of_a_server_give_no_verdict(boosted, change):
    figures = report_of(boosted)
    figures["boost"]["quality"] |= change
    assert table_verdict(prepare(load_config(boosted)), figures, "never")["verdict"]["quality"] is None


def test_clusters_are_predicted_but_not_evaluated(tmp_path, predicted):
    folder = run(tmp_path, {"name": "kmeans"})
    found = predicted(folder, pd.concat(patients(200, seat) for seat in range(1, 4)))
    assert found["cluster"].value_counts().sort_index().tolist() == report_of(folder)["kmeans"]["sizes"]
    assert "verdict" not in report_of(folder)
    with pytest.raises(ConfigError, match="no label"):
        evaluate_command([str(folder)])


@pytest.mark.sockets
async def test_a_host_judges_and_predicts_with_its_own_names_of_columns(boosted, tmp_path, predicted, evaluated):
    def renamed(frame, seat):
        return frame.rename(columns={"age": "Years"}) if seat == 2 else frame

    course = course_file(tmp_path, BOOST, change=renamed)
    hub = TrainerNode(*host_command(["--course", course, "--listen", ":0", *places(tmp_path / "0")]))
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        group.create_task(hub.run())
        await until(lambda: hub.node.seat is not None)
        for seat in "123":
            site = ["--seat", seat, "--data.source", str(tmp_path / f"{seat}.csv"), *places(tmp_path / seat)]
            site += ["--privacy-ledgers", str(tmp_path / seat / "ledgers"), *["--column", "age=Years"] * (seat == "2")]
            site += ["--peers", hub.node.addresses[0], "--listen", ":0", "--single-rows"]
            group.create_task(TrainerNode(*host_command(site)).run())
    server, site, simulated = tmp_path / "0/runs/run", tmp_path / "2/runs/run", report_of(boosted)["verdict"]
    own, new = simulated["comparison"]["sites"][1], patients(9, 9)
    assert report_of(server)["verdict"]["quality"] == report_of(site)["verdict"]["quality"] == simulated["quality"]
    assert report_of(site)["verdict"]["comparison"]["sites"] == [own]
    assert predicted(site, renamed(new, 2)).iloc[:, -1].equals(predicted(boosted, new).iloc[:, -1])
    assert dict(read_inputs(site)[WHOLE].spellings)["Years"].type == "number"
    count, metrics = evaluated(site)
    assert (count, metrics["auc"]) == (own["rows"], pytest.approx(own["together"], abs=1e-6))
    with pytest.raises(ConfigError, match="--data"):
        evaluated(server)
