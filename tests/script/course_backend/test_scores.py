"""A score belongs to the model that it was measured on, and the manual's way makes the best round the result."""

import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from torch import nn

import p2pfl
from p2pfl.course.status.stored import read_result
from p2pfl.peer_protocol.status.history_file import HISTORY, HistoryReader

pytestmark = pytest.mark.slow
TOPOLOGIES = {
    "peers": {"nodes": 3},
    "star": {"nodes": 3, "topology.family": "star"},
    "ring": {"nodes": 4, "topology.family": "ring", "unmasked": True},
}
everywhere = pytest.mark.parametrize("topology", TOPOLOGIES)
PAGE = (Path(__file__).parents[3] / "docs/how-to/rounds.md").read_text("utf-8")
RECIPE = re.search(r"def train_and_keep_best.*?(?=```)", PAGE, re.DOTALL)[0]
DATA = SimpleNamespace(train=[0], validation=[1.0], test=[1.5])


def new_model():
    model = nn.Linear(1, 1)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias).requires_grad_(False)
    return model


def train(model, group):
    """The mean moves the weight by 0.5, so the validation is best after two rounds."""
    model.weight.data += 0.5 + 0.01 * (group.index - (group.size - 1) / 2)


def loss_on(model, rows):
    return (model.weight.item() - rows[0]) ** 2


def warnings_in(capfd, caplog):
    printed = "".join(capfd.readouterr()) + caplog.text
    return [line for line in printed.splitlines() if "warning" in line.lower()]


@everywhere
@pytest.mark.parametrize("changers", [(), (2,), (0, 1, 2, 3)], ids=["none", "one", "all"])
def test_a_score_of_a_changed_model_is_not_the_final_models(topology, changers, tmp_path):
    def script():
        model = new_model()
        with p2pfl.Group() as group:
            told = []
            emit = group.node.emit
            group.node.emit = lambda event: (told.append("was changed after the loop" in str(event)), emit(event))[1]
            for round in group.rounds(model, 2):
                train(model, group)
                round.average()
            group.average(model.weight.item(), weight=1, name="before")
            model.requires_grad_(True)  # as for fine-tuning; that alone is no change
            if group.index in changers:
                model.weight.data += 6
            score = group.average(model.weight.item(), weight=1, name="test")
            group.sum(1, name="rows")
            return score, sum(told), group.history[-2]

    results = p2pfl.simulate(script, settings=TOPOLOGIES[topology], folder=tmp_path).results
    changed = [index in changers for index in range(len(results))]
    score = pytest.approx(1 + 6 * np.mean(changed), abs=1e-4)
    for is_changer, (got, warnings, entry) in zip(changed, results, strict=True):
        assert (got, warnings) == (score, is_changer)
        assert (entry["name"], entry["value"], "changed_model" in entry) == ("test", score, any(changed))

    name, other = ("test (changed model)", "test") if changers else ("test", "test (changed model)")
    metrics = read_result(tmp_path, "it").rows[-1]["metrics"]
    assert metrics[name] == score and other not in metrics and metrics["before"] == pytest.approx(1, abs=1e-4)
    files = [*tmp_path.rglob(HISTORY)]
    assert len(files) == len(results) + (topology == "star")
    for file in files:
        reader = HistoryReader(file.parent)
        reader.update()
        curves = {curve.name for curve in reader.curves.shown()[-1].curves}
        assert name in curves and other not in curves


@everywhere
def test_a_changed_model_without_a_weight_leaves_the_score_to_the_final_model(topology):
    def script():
        model = new_model()
        with p2pfl.Group(may_be_left_out=True) as group:
            for round in group.rounds(model, 1):
                train(model, group)
                round.average()
            model.weight.data += group.index == 0
            group.average(model.weight.item(), weight=group.index, name="test")

    last = p2pfl.simulate(script, settings={**TOPOLOGIES[topology], "nodes": 4}).history[-1]
    assert last["name"] == "test" and "changed_model" not in last


@pytest.mark.parametrize("topology", ["peers", "star"])
@pytest.mark.parametrize(("count", "restarts"), [(8, False), (2, False), (5, True)], ids=["early", "last", "restart"])
def test_the_best_round_becomes_the_result(topology, count, restarts, tmp_path, capfd, caplog):
    names = {}
    exec(RECIPE, names)

    def script():
        model = new_model()
        with p2pfl.Group() as group:
            return names["train_and_keep_best"](group, model, count, lambda _: train(model, group), loss_on, DATA)

    settings = {**TOPOLOGIES[topology], "train_seconds": 100}
    if restarts:  # all sites, in the fourth round, when only their folders have the best model
        changes = (f"{site},{at},{is_up}" for at, is_up in ((350, 0), (355, 1)) for site in range(settings["nodes"]))
        (tmp_path / "outage.csv").write_text("\n".join(changes))
        settings["availability.trace"] = str(tmp_path / "outage.csv")
    outcome = p2pfl.simulate(script, settings=settings, folder=tmp_path / "run")
    assert {site.restarts for site in outcome.sites} == {restarts}
    assert restarts or not warnings_in(capfd, caplog)
    assert p2pfl.load_run(tmp_path / "run")["weight"].item() == pytest.approx(1, abs=1e-4)
    assert read_result(tmp_path / "run", "it").rows[-1]["metrics"]["test"] == pytest.approx(0.25, abs=1e-4)
