"""A module of the user gets its tensors as they are. The oracle is that module, called in plain torch."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.arguments import model_name
from p2pfl.course.trained_models.trained_model import open_run
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError
from p2pfl.results.inference.new_examples import labelled_examples, new_examples

pytestmark = pytest.mark.slow
GAP = [0, 2, 3, 10]  # "10" sorts before "2" as a text


def examples(classes: list[int], shape: tuple[int, ...] = (4,), seed: int = 0) -> tuple[Tensor, Tensor]:
    y = torch.tensor(classes).repeat(12)
    noise = torch.randn(len(y), *shape, generator=torch.Generator().manual_seed(seed))
    return noise + y.clamp(-1, 12).reshape(-1, *(1 for _ in shape)) / 4, y


def linear(inputs: int = 4, classes: int = 12) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, classes))


def flexible(outputs: int) -> nn.Module:
    return nn.Linear(4, outputs)


def convolution() -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 12, 6), nn.Flatten())


def read(model: Any, data: Any, **settings: Any) -> Dataset:
    tables = {"course": {"name": "fedavg"}, "topology": {"n": 3}, "model": {"name": model_name(model)}}
    return prepare(from_mapping(tables | {"data": settings}), data=data).dataset


def trained(model: Any, data: Any, **settings: Any) -> p2pfl.Outcome:
    return p2pfl.simulate(model=model, data=data, rounds=1, settings={"topology.n": 3, **settings})


def assert_as_in_torch(outcome: p2pfl.Outcome, x: Tensor, y: Tensor) -> None:
    module, known = outcome.module(), y >= 0
    outputs, metrics = module.forward(x)[known], outcome.frame().iloc[-1]  # `forward` runs no hook that could scale
    assert metrics.loss == pytest.approx(cross_entropy(outputs, y[known]).item(), rel=1e-4)
    assert metrics.accuracy == pytest.approx((outputs.argmax(1) == y[known]).float().mean().item())


def frame(x: Tensor, y: Tensor) -> pl.DataFrame:
    return pl.DataFrame(x.numpy()).with_columns(label=pl.Series(y.numpy()))


Form = Callable[[Tensor, Tensor], Any]
FORMS: dict[str, Form] = {
    "tensors": lambda x, y: (x, y),
    "doubles": lambda x, y: (x.double().numpy(), y.double().numpy()),
    "column": lambda x, y: (x, y[:, None]),
    "texts": lambda x, y: (x, y.numpy().astype(str)),
    "dataset": TensorDataset,
    "loader": lambda x, y: DataLoader(TensorDataset(x, y), batch_size=7),
    "dicts": lambda x, y: [{"image": each, "label": label} for each, label in zip(x, y, strict=True)],
}


@pytest.mark.parametrize("form", [*FORMS, "live"])
@pytest.mark.parametrize("shape", [(4,), (6, 6, 3)])
def test_the_module_has_the_reported_metrics_in_plain_torch(form: str, shape: tuple[int, ...]) -> None:
    """The features are far from 1, the channels are last, and the test part has a class of its own."""
    (x, y), (x_test, y_test) = examples([*GAP, -100], shape), examples([2, 5, 10, -100], shape, seed=1)
    x, x_test, given = x + 20, x_test + 20, FORMS.get(form, TensorDataset)
    settings = {"data.live": form == "live", "train.lr": 1e-4}
    outcome = trained(linear(x[0].numel()), (given(x, y), given(x_test, y_test)), **settings)
    assert_as_in_torch(outcome, x_test, y_test)


@pytest.mark.parametrize(
    ("classes", "form"),
    [
        ([1, 2, 3], FORMS["tensors"]),
        ([-1, 0, 1], FORMS["tensors"]),
        ([-1, 1], FORMS["tensors"]),
        ([1], lambda x, y: (x, y.bool())),
        (GAP, lambda x, y: (x, one_hot(y, 12))),
        (GAP, frame),
        ([1, 2, 3], frame),
    ],
)
def test_class_k_is_output_k(classes: list[int], form: Form) -> None:
    x, y = examples(classes)
    assert read(linear(), form(x, y)).y.tolist() == y.tolist()


@pytest.mark.smoke
@pytest.mark.parametrize("scheme", ["dirichlet", "classes"])
def test_classes_without_rows_and_rows_without_classes_can_be_dealt(scheme: str) -> None:
    x, y = examples([*GAP, -100])
    assert_as_in_torch(trained(linear(), (x, y, x, y), **{"partition.scheme": scheme}), x, y)


@pytest.mark.parametrize("model", [linear(), flexible])
def test_sites_with_other_classes_and_large_features(model: Any) -> None:
    (x, y), parts = examples([1, 3]), {seat: examples(own) for seat, own in ((1, [1, 3]), (2, [0, 7]))}
    data = {seat: (20 * own_x, own_y, 20 * x, y) for seat, (own_x, own_y) in parts.items()}
    assert_as_in_torch(trained(model, data, **{"partition.scheme": "own", "train.lr": 1e-4}), 20 * x, y)


def test_a_stored_run_reads_new_examples_as_its_own(tmp_path: Path) -> None:
    (x, y), (new_x, new_y) = examples(GAP, (6, 6, 3)), examples([1, 11, -100], (6, 6, 3))
    np.savez(tmp_path / "old.npz", x=x, y=y)
    np.savez(new := tmp_path / "new.npz", x=new_x, y=new_y)
    (tmp_path / "mine.py").write_text(
        "from torch import nn\ndef net(): return nn.Sequential(nn.Flatten(), nn.Linear(108, 12))"
    )
    name = f"{tmp_path}/mine.py:net"
    options = ["--model.name", name, "--data.source", str(tmp_path / "old.npz"), "--course.rounds", "1"]
    (course := tmp_path / "course.toml").write_text('course.name = "fedavg"\ntopology.n = 3')
    assert main(["simulate", str(course), *options, "--runs", str(tmp_path), "--run", "run"]) == 0
    run = open_run(tmp_path / "run", [name], None)
    assert len(run.kind.classes) == 12, "predict needs a class for each output"
    assert torch.equal(new_examples(str(new), run).x, new_x)
    assert main(["predict", str(tmp_path / "run"), str(new), "--code", name]) == 0
    found, _ = labelled_examples(str(new), run)
    inputs, targets = found.batch(found.test_indices.sort().values)
    assert torch.equal(inputs, new_x[new_y >= 0])
    assert torch.equal(targets, new_y[new_y >= 0])


def test_a_class_beyond_the_outputs_is_refused_with_a_setting_that_works() -> None:
    x, y = examples([*range(1, 13)])
    with pytest.raises(ConfigError, match=r"class 12 in y.*0 to 11") as refusal:
        read(linear(), (x, y))
    (advised,) = re.findall(r"data.labels = (\[.*\])", str(refusal.value))
    assert read(linear(), (x, y), labels=json.loads(advised)).y.tolist() == (y - 1).tolist()


@pytest.mark.parametrize("model", [linear(), flexible])
def test_a_huge_class_number_is_refused(model: Any) -> None:
    with pytest.raises(ConfigError, match=r"class 1000000000000 in y.*data\.labels"):
        read(model, examples([0, 10**12]))


@pytest.mark.parametrize(
    ("model", "classes", "form"),
    [
        ("mlp", [1, 2], FORMS["tensors"]),
        (linear(classes=2), [-1, 1], FORMS["tensors"]),
        (linear(classes=2), [1, 2], frame),
        (flexible, [1, 2], frame),
    ],
)
def test_codes_are_numbered_from_0_with_a_note(model: Any, classes: list[int], form: Form) -> None:
    found = read(model, form(*examples(classes)))
    assert found.y.tolist() == [0, 1] * 12
    assert sum("outputs 0 to 1" in note for note in found.notes) == 1


def test_names_do_not_renumber_classes() -> None:
    x, y = examples([0, 2])
    for names in (["dog", "cat", "bird"], ["1", "10", "2"]):
        assert read(linear(), {"x": x, "y": y, "class_names": names}).y.tolist() == y.tolist()
    found = read(linear(), (x, y), labels=["dog", "cat", "bird"])
    assert (found.y.tolist(), found.classes) == (y.tolist(), ("dog", "cat", "bird"))


@pytest.mark.smoke
@pytest.mark.parametrize("form", ["tensors", "loader", "live"])
@pytest.mark.parametrize(
    ("model", "shape", "kind"),
    [(convolution, (6, 6, 3), torch.float), (convolution, (6, 6, 3), torch.uint8), (linear(36), (6, 6), torch.uint8)],
)
def test_one_note_has_the_expression_for_changed_inputs(
    form: str, model: Any, shape: tuple[int, ...], kind: torch.dtype
) -> None:
    x, y = examples(GAP, shape)
    x = x.abs().to(kind)
    found = read(model, FORMS.get(form, TensorDataset)(x, y), live=form == "live")
    (note,) = (each for each in found.notes if re.search(r"\bx\b", each))
    (expression,) = re.findall("gets (.*) in place", note)
    assert torch.equal(found.train.batch(torch.arange(len(x))).inputs, eval(expression))


def test_scaling_is_for_tables_or_on_request() -> None:
    x, y = examples(GAP)
    plain = read(linear(), (100 * x, y))
    assert torch.equal(plain.x, 100 * x)
    assert any("data.standardise" in note for note in plain.notes)
    assert read(linear(), (100 * x, y), standardise=True).x.std() < 2
    assert read(linear(), frame(100 * x, y)).x.std() < 2
    assert read("mlp", (100 * x, y)).x.std() < 2
    assert torch.equal(read(linear(classes=1), (x, 100.0 * y), task="regression").y, 100.0 * y)


def test_a_former_run_keeps_its_reading() -> None:
    x, y = examples([-100, *GAP])
    found = read(linear(), (100 * x, y), reading=("converted-arrays",))
    assert (found.classes, found.y.tolist()) == (("-100", "0", "2", "3", "10"), [*range(5)] * 12)
    assert (len(found.train) + len(found.test), found.scaling is None) == (60, False)
    x, y = examples(GAP, (6, 6, 3))
    assert torch.equal(read(linear(108), (x, y), reading=("converted-arrays",)).x, x.movedim(-1, 1))
