"""Courses on molecules: on hosts with files of their own, and their models on new files."""

import asyncio
import csv
import io
from pathlib import Path

import orjson
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch.nn import functional

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.policy.disclosures import leaving
from p2pfl.course.policy.terms import Terms
from p2pfl.course.simulation.run import simulate
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.graphs.molecules import parse_smiles
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.evaluation.outputs import outputs_for
from p2pfl.learn.models.geometric import with_channels
from tests.course.hosting.kit import Sites, played
from tests.data.graphs.whole import molecules
from tests.sweeps import full

pytestmark = pytest.mark.slow

CLASSES, NUMBERS, SEVERAL = {"label": "acid"}, {"label": "size", "task": "regression"}, {"targets": ("acid", "ring")}
SCALED = {**NUMBERS, "standardise": True}
SPLITTING = {"name": "gcfl", "split_after": 1, "settled": 100.0, "apart": 0.0, "window": 1}


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seat in (1, 2, 3):
        molecules(Path(f"{seat}.csv"), 30)


def own_files(course, data):
    return from_mapping({
        "course": {"rounds": 3, "evaluate": "clients", **course},
        "topology": {"n": 4},
        "data": {"source": "{seat}.csv", "smiles": "smiles", **data},
        "partition": {"scheme": "own"},
        "model": {"name": "gin", "hidden": [8]},
    })  # fmt: skip


@pytest.mark.parametrize(
    ("course", "data"),
    [
        full({"name": "fedavg"}, NUMBERS),
        ({"name": "fedavg"}, SCALED),
        (SPLITTING, CLASSES),
        ({"name": "flit", "vat": 0.5}, SEVERAL),
    ],
    ids=["fedavg", "scaled", "gcfl", "flit"],
)
async def test_hosts_end_with_the_models_of_the_simulation(tmp_path, course, data):
    config = own_files(course, data)
    found = await played(Sites(tmp_path, config, min_rows=1), {seat: f"{seat}.csv" for seat in (1, 2, 3)})
    setup = prepare(config)
    outcome = await asyncio.to_thread(simulate, setup)
    assert all(torch.equal(params, outcome.own.get(seat, outcome.params)) for seat, params in found.items())
    assert not torch.equal(outcome.params, setup.model.initial)
    assert course is not SPLITTING or not all(torch.equal(found[1], found[seat]) for seat in (2, 3))


@pytest.mark.parametrize("allowed", [("acid", "ring"), ("smiles", "acid")])
async def test_the_policy_of_a_site_covers_molecules_and_targets(tmp_path, allowed):
    sites = Sites(tmp_path, own_files({"name": "fedavg"}, SEVERAL))
    async with sites.node("hub") as hub, sites.node("site") as site:
        await sites.found(hub)
        with pytest.raises(PolicyError, match="ring" if "smiles" in allowed else "smiles"):
            await sites.enrol(site, "1.csv", columns=allowed)


def test_standardise_scales_the_label_of_molecules_alike_for_all_sites():
    raw, scaled = (prepare(own_files({"name": "fedavg"}, data)).shards for data in (NUMBERS, SCALED))
    first = raw[1].dataset.y[raw[1].indices]
    for seat, shard in scaled.items():
        expected = (raw[seat].dataset.y - first.mean()) / first.std(correction=0)
        torch.testing.assert_close(shard.dataset.y, expected, atol=0.05, rtol=0.05)  # the figures are rounded
        assert torch.equal(shard.batch(shard.indices).inputs["x"], raw[seat].batch(shard.indices).inputs["x"])


@pytest.mark.parametrize(
    ("course", "data"),
    [({}, CLASSES), ({}, SEVERAL), ({}, {**NUMBERS, "prepare": "alone"}), ({"privacy": "secagg"}, NUMBERS)],
)
def test_standardise_is_refused_for_molecules_if_it_would_scale_nothing(course, data):
    with pytest.raises(ConfigError, match=r"data\.standardise"):
        prepare(own_files({"name": "fedavg", "evaluate": "none", **course}, {**data, "standardise": True}))


def test_a_site_is_told_that_the_scale_of_its_label_can_leave():
    def told(standardise):
        data = {"smiles": "smiles", "standardise": standardise}
        return leaving(Terms({"course": {"name": "fedavg"}, "partition": {"scheme": "own"}, "data": data}))

    assert told(True) == told("auto") != told(False)


def test_gaps_count_in_no_loss_or_metric():
    setup = prepare(own_files({"name": "fedavg"}, SEVERAL))
    model, shard = setup.model, setup.shards[1]
    outputs, targets, _ = outputs_for(model.initial, model, shard)
    known = ~targets.isnan()
    assert known[:, 0].all() and known[:, 1].tolist() == (shard.indices % 3 > 0).tolist()
    found = evaluate(model.initial, model, shard, batch_size=7, own=("auc",)).figures
    assert found["loss"] == pytest.approx(functional.binary_cross_entropy_with_logits(outputs[known], targets[known]))
    assert found["accuracy"] == pytest.approx(((outputs > 0) == targets)[known].float().mean())
    aucs = [roc_auc_score(y[rows], score[rows]) for y, score, rows in zip(targets.T, outputs.T, known.T, strict=True)]
    assert found["auc"] == pytest.approx(sum(aucs) / 2)


def test_a_smiles_is_not_cut_at_a_space():
    texts = {"CC O": False, "CC\tO": False, "CC\nO": False, " CCO ": True, "CCO |$a;b;c$|": True, "CC |$a;b$| O": False}
    assert parse_smiles(list(texts)).readable.tolist() == list(texts.values())


def test_whole_graphs_give_a_model_its_channels():
    kind = kind_of(load_dataset(DataSpec("1.csv", smiles="smiles", label="acid")))
    assert with_channels({"outputs": 2}, kind) == {"in_channels": 43, "out_channels": 2, "outputs": 2}


def test_a_target_that_is_no_flag_is_refused():
    with pytest.raises(ConfigError, match=r"line 2, column 'size'.*regression"):
        load_dataset(DataSpec("1.csv", smiles="smiles", targets=("acid", "size")))


@pytest.mark.parametrize(
    ("data", "column", "in_its_units"),
    [
        ('label = "acid"', "probability 1", lambda outputs: outputs.softmax(1)[:, 1]),
        ('label = "size", task = "regression"', "predicted", lambda outputs: outputs[:, 0]),
        ('label = "size", task = "regression", standardise = true', "predicted", lambda outputs: outputs[:, 0]),
        ('targets = ["acid", "ring"]', "probability ring", lambda outputs: outputs[:, 1].sigmoid()),
    ],
)
def test_predict_and_evaluate_take_a_file_of_smiles(capsys, data, column, in_its_units):
    Path("course.toml").write_text(f"""
        course = {{name = "fedavg", rounds = 2}}
        topology = {{n = 3}}
        data = {{source = "1.csv", smiles = "smiles", missing = "drop", {data}}}
        model = {{name = "gin", hidden = [8]}}
        """)
    assert main(["simulate", "course.toml", "--run", "mine"]) == 0
    texts = [line.split(",")[1] for line in Path("2.csv").read_text().splitlines()[1:]]
    Path("new.csv").write_text("smiles,id\nCC O,bad\n" + "".join(f"{text},{at}\n" for at, text in enumerate(texts)))
    capsys.readouterr()
    assert main(["predict", "runs/mine", "new.csv"]) == 0
    printed = capsys.readouterr()
    assert "no prediction" in printed.err
    bad, *rows = csv.DictReader(io.StringIO(printed.out))
    sizes = load_dataset(DataSpec("2.csv", smiles="smiles", label="size", task="regression"))
    batch = sizes.train.batch(torch.arange(30))
    with torch.no_grad():
        expected = in_its_units(p2pfl.load_run("runs/mine")(*map(batch.inputs.get, ("x", "edge_index", "batch"))))
    assert (bad["id"], bad[column]) == ("bad", "") and [row["smiles"] for row in rows] == texts
    assert [float(row[column]) for row in rows] == pytest.approx(expected.tolist(), abs=1e-4)
    assert main(["evaluate", "runs/mine", "--data", "2.csv", "--json"]) == 0
    metrics = orjson.loads(capsys.readouterr().out)["metrics"]
    assert "rmse" not in metrics or metrics["rmse"] == pytest.approx((expected - batch.targets).square().mean() ** 0.5)
    assert ("rmse" in metrics) == (column == "predicted")
