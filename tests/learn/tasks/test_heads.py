"""A model that ends with a sigmoid or a softmax has the metrics, predictions and exports of its twin with logits."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import course_text, from_mapping
from p2pfl.learn.seeded import seeded
from p2pfl.learn.tasks.many import MasksTask, MultiLabelTask, SegmentationTask
from p2pfl.learn.tasks.task import LOSSES
from p2pfl.learn.tasks.usual import ClassificationTask, RegressionTask
from tests.learn.tasks.test_many import figures_of

pytestmark = pytest.mark.slow
OWN = ("auc", "f1", "precision")


def binary(outputs, y):
    return functional.binary_cross_entropy(outputs.reshape(y.shape), y.float())


def squared(outputs, y):
    return (outputs.reshape(y.shape) - y).square().mean()


def of_chances(outputs, y):
    return functional.nll_loss(outputs.log(), y)


def measured(task, last, x, y, *own):
    found = figures_of(nn.Sequential(nn.PReLU(init=1.0), *last), task, x, y, *own)
    return {name: value for name, value in found.items() if name != "loss"}


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("loss", "last"), [(squared, [nn.Sigmoid(), nn.Flatten()]), (binary, [nn.Sigmoid(), nn.Hardtanh(0.001, 0.999)])]
)
@pytest.mark.parametrize(
    ("kind", "shape"),
    [(ClassificationTask, ()), (MultiLabelTask, (3,)), (MasksTask, (1, 4, 4)), (SegmentationTask, (4, 4))],
)
def test_a_final_sigmoid(kind, shape, loss, last):
    draws, of_classes = torch.Generator().manual_seed(0), issubclass(kind, ClassificationTask)
    y = torch.randint(2, (40, *shape), generator=draws).to(torch.int64 if of_classes else torch.float32)
    x = (torch.randn(y.shape, generator=draws) + y - 0.5).reshape(40, *shape or (1,))
    task, own = kind(loss, 2) if of_classes else kind(loss), OWN + ("calibration",) * of_classes
    expected = measured(kind(squared, 2) if of_classes else kind(squared), [], x, y, *own)
    assert measured(task, last, x, y, *own) == pytest.approx(expected, abs=1e-5) and expected["accuracy"] > 0.55


def test_a_final_softmax():
    x, y = torch.randn(60, 3, generator=torch.Generator().manual_seed(0)) * 3, torch.arange(60) % 3
    expected = measured(ClassificationTask(None, 3), [], x, y, "calibration", "auc")
    found = measured(ClassificationTask(of_chances, 3), [nn.Softmax(1)], x, y, "calibration", "auc")
    assert found == pytest.approx(expected, abs=1e-5)


def test_small_logits_and_bounded_numbers_are_no_probabilities():
    x, y = torch.linspace(0.1, 0.4, 8)[:, None], torch.ones(8)
    inside = ClassificationTask(lambda outputs, y: binary(outputs.sigmoid(), y), 2)
    assert measured(inside, [], x, y.long())["accuracy"] == 1
    assert measured(RegressionTask(), [nn.Sigmoid()], x, y, "mae")["mae"] == pytest.approx(1 - x.sigmoid().mean())


class Ending(nn.Linear):
    def __init__(self, outputs, last, modes):
        with seeded(0):
            super().__init__(2, outputs)
        self.last, self.modes = last, modes

    def forward(self, x):
        logits = super().forward(x)
        return self.last(logits) if self.training in self.modes else logits


@pytest.mark.parametrize("modes", [(True, False), (False,)], ids=["always", "in an evaluation"])
@pytest.mark.parametrize(
    ("loss", "outputs", "last"),
    [("bce", 1, nn.Sigmoid()), ("cross_entropy", 2, nn.Softmax(1)), ("cross_entropy", 2, nn.LogSoftmax(1))],
)
def test_a_built_in_loss_trains_and_scores_probabilities_as_their_logits(loss, outputs, last, modes):
    x = torch.randn(100, 2, generator=torch.Generator().manual_seed(0))
    settings = {"topology.n": 2, "model.loss": loss, "train.lr": 0.5}
    found, twin = (
        p2pfl.simulate(model=Ending(outputs, last, each), data=(x, (x[:, 0] > 0).long()), rounds=2, settings=settings)
        for each in (modes, ())
    )
    torch.testing.assert_close(found.params, twin.params)
    assert found.rounds[-1].metrics == pytest.approx(twin.rounds[-1].metrics, abs=1e-5)


@pytest.mark.parametrize("kind", [MultiLabelTask, RegressionTask])
@pytest.mark.parametrize("last", [nn.Sigmoid(), nn.Softmax(1)])
def test_the_bce_of_probabilities_is_that_of_torch(kind, last):
    x = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    y = (x > 0).float()
    found = figures_of(nn.Sequential(nn.PReLU(init=1.0), last), kind(LOSSES["bce"]), x, y)
    assert found["loss"] == pytest.approx(binary(last(x), y).item(), abs=1e-5)


def logistic():
    return nn.Sequential(nn.Linear(2, 1), nn.Sigmoid())


def test_the_verdict_predict_and_export_give_the_probabilities_of_the_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).normal(size=(300, 2)).astype("f")
    np.savez("rows.npz", x=x, y=(x[:, 0] > 0).astype(int))
    tables = {"course": {"name": "fedavg", "rounds": 5}, "topology": {"n": 2}, "data": {"source": "rows.npz"}}
    tables |= {"model": {"name": f"{__name__}:logistic", "loss": f"{__name__}:binary"}, "train": {"lr": 1.0}}
    Path("course.toml").write_text(course_text(from_mapping(tables)))
    assert main(["simulate", "course.toml", "--run", "a"]) == 0
    assert json.loads(Path("runs/a/report.json").read_text())["verdict"]["quality"]["metrics"]["accuracy"] > 0.9
    code = ["--code", f"{__name__}:logistic", f"{__name__}:binary"]
    assert main(["predict", "runs/a", "rows.npz", "--to", "said.csv", *code]) == main(["export", "runs/a", *code]) == 0
    expected = p2pfl.load_run("runs/a", code=code[1:])(torch.from_numpy(x)).detach()[:, 0]
    said = [float(row["probability 1"]) for row in csv.DictReader(Path("said.csv").read_text().splitlines())]
    exported = torch.export.load("runs/a/export/model.pt2").module()(torch.from_numpy(x))[:, 1]
    np.testing.assert_allclose([said, exported], [expected] * 2, atol=1e-5)


def one_mask():
    return nn.Conv2d(1, 1, 1)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32])
def test_masks_of_0_and_255_are_those_of_0_and_1(dtype, live):
    x = torch.randn(20, 1, 4, 4, generator=torch.Generator().manual_seed(0))
    tables = {"course": {"name": "fedavg"}, "topology": {"n": 2}, "data": {"live": live}}
    config = from_mapping(tables | {"model": {"name": f"{__name__}:one_mask", "loss": "bce"}})
    sets = (torch.utils.data.TensorDataset(x, ((x[:, 0] > 0) * white).to(dtype)) for white in (1, 255))
    plain, grey = (prepare(config, data=each).dataset for each in sets)
    assert (grey.task, grey.classes) == (plain.task, plain.classes) and any("255" in note for note in grey.notes)
    assert torch.equal(*(each.train.batch(each.train_indices).targets for each in (plain, grey)))
