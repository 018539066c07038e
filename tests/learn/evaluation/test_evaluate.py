"""Evaluation on values computed by hand."""

import math
from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.tokens import PADDING
from p2pfl.learn.evaluation.evaluate import Evaluation, evaluate
from p2pfl.learn.model import LOSSES, Loss, Model
from p2pfl.learn.tasks import usual

X = torch.tensor([[2.0, 0.0], [0.0, 2.0], [1.0, 0.0], [0.0, 3.0], [5.0, 1.0]])


def evaluated(y: Tensor, loss: Loss, weights: Tensor, batch_size: int = 2) -> tuple[float, float | None, int]:
    module = nn.Linear(2, len(weights), bias=False)
    model = Model.of(module, loss, X, y)
    shard = Shard(Dataset("five", X, y, (), torch.arange(5), torch.arange(0)), torch.arange(5))
    found = evaluate(weights.flatten(), model, shard, batch_size)
    return found.loss, found.accuracy, found.num_examples


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [1, 2, 5, 100])
def test_classes(batch_size: int) -> None:
    y = torch.tensor([0, 1, 1, 1, 0])
    loss, accuracy, count = evaluated(y, functional.cross_entropy, torch.eye(2), batch_size)
    assert loss == pytest.approx(functional.cross_entropy(X, y).item(), rel=1e-6)
    assert (accuracy, count) == (0.8, 5)


@pytest.mark.parametrize("batch_size", [1, 2, 5])
def test_tokens_count_alike_and_padding_not_at_all(batch_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tokens count equally, in whatever rows they are. The exponential of the loss is the perplexity."""
    monkeypatch.setattr(usual, "_MAX_LOGITS", 3 * 4 * batch_size)
    x = torch.tensor(
        [[0, 1, 2, 0], [1, 2, PADDING, PADDING], [2, PADDING, PADDING, PADDING], [2, 1, 0, 2], [0, 1, 2, 1]]
    )
    y = torch.tensor(
        [[1, 2, 0, 2], [2, 0, PADDING, PADDING], [1, PADDING, PADDING, PADDING], [1, 0, 2, 1], [1, 2, 1, 2]]
    )

    class Table(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.weight = nn.Parameter(torch.tensor([[0.0, 1.0, 0.5], [0.0, 0.2, 2.0], [1.0, 0.0, 0.0]]))

        def forward(self, x: Tensor) -> Tensor:
            return self.weight[x.clamp(min=0)].transpose(1, 2)

    rows = torch.arange(5)
    dataset = Dataset("five", x, y, (), rows, rows[:0], vocabulary=3)
    model = replace(Model.of(Table(), functional.cross_entropy, x, y), task=usual.LanguageTask(classes=3))
    found = evaluate(model.initial, model, dataset.train)
    known = y != PADDING
    logits = model.initial.view(3, 3)[x[known]]
    assert found.loss == pytest.approx(functional.cross_entropy(logits, y[known]).item())
    assert found.accuracy == pytest.approx((logits.argmax(1) == y[known]).float().mean().item())
    assert found.num_examples == 5


def test_two_classes_by_one_logit() -> None:
    _, accuracy, _ = evaluated(torch.tensor([1, 0, 1, 0, 0]), LOSSES["bce"], torch.tensor([[1.0, -1.0]]))
    assert accuracy == 0.8


@pytest.mark.parametrize("batch_size", [1, 2, 100])
def test_metrics_of_the_users_own_see_all_examples_at_once(batch_size: int) -> None:
    y = torch.tensor([0, 1, 1, 1, 0])
    module = nn.Linear(2, 2, bias=False)
    shard = Shard(Dataset("five", X, y, (), torch.arange(5), torch.arange(0)), torch.arange(5))
    model = Model.of(module, functional.cross_entropy, X, y)
    found = evaluate(torch.eye(2).flatten(), model, shard, batch_size, ("torch.nn.functional:cross_entropy",))
    assert found.own == {"cross_entropy": functional.cross_entropy(X, y).item()}
    assert set(found.figures) == {"accuracy", "loss", "cross_entropy"}


def test_what_is_no_number_is_no_figure() -> None:
    assert Evaluation(math.nan, None, 0, {"f1": math.inf}).figures == {}


def test_numbers_have_no_accuracy() -> None:
    loss, accuracy, _ = evaluated(torch.zeros(5), LOSSES["mse"], torch.tensor([[1.0, 0.0]]))
    assert (loss, accuracy) == (6.0, None)


def test_a_regression_has_the_root_of_its_loss() -> None:
    y = torch.tensor([1.0, 0.0, 3.0, 0.0, 0.0])
    model = Model.of(nn.Linear(2, 1, bias=False), LOSSES["mse"], X, y)
    data = Dataset("five", X, y, (), torch.arange(5), torch.arange(0))
    found = evaluate(torch.tensor([1.0, 0.0]), model, data.train, 2, ["mae"])
    assert found.figures == pytest.approx({"loss": 30 / 5, "rmse": 6**0.5, "mae": 8 / 5})


def test_nothing_to_evaluate_on() -> None:
    y = torch.tensor([0, 1, 1, 1, 0])
    model = Model.of(nn.Linear(2, 2), functional.cross_entropy, X, y)
    empty = Shard(Dataset("five", X, y, (), torch.arange(5), torch.arange(0)), torch.arange(0))
    found = evaluate(model.initial, model, empty)
    assert math.isnan(found.loss)
    assert (found.accuracy, found.num_examples) == (None, 0)


def test_running_statistics_are_used_and_not_changed() -> None:
    model = Model.of(
        nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2)), functional.cross_entropy, X, torch.tensor([0, 1, 1, 1, 0])
    )
    params = model.initial.clone()
    shard = Shard(
        Dataset("five", X, torch.tensor([0, 1, 1, 1, 0]), (), torch.arange(5), torch.arange(0)), torch.arange(5)
    )
    assert evaluate(params, model, shard, 1) == evaluate(params, model, shard, 1)
    assert torch.equal(params, model.initial)


OTHER_OUTPUTS = {
    "a tuple": lambda z: (z, 2 * z),
    "a dict": lambda z: {"out": z, "hidden": 2 * z},
    "a sequence for each example": lambda z: z.unsqueeze(1).expand(-1, 5, -1),
    "a single number": lambda z: z.mean(1),
}


@pytest.mark.smoke
@pytest.mark.parametrize("form", OTHER_OUTPUTS.values(), ids=OTHER_OUTPUTS)
@pytest.mark.parametrize("batch_size", [3, 100])
def test_other_outputs_have_a_loss_alone(form, batch_size: int) -> None:
    class Other(nn.Linear):
        def forward(self, x: Tensor):
            return form(super().forward(x))

    def loss(outputs, y: Tensor) -> Tensor:
        while not isinstance(outputs, Tensor):
            outputs = outputs["out"] if isinstance(outputs, dict) else outputs[0]
        return outputs.square().mean()

    x, y = torch.randn(7, 4), torch.arange(7) % 3
    dataset = Dataset("some", x, y, ("a", "b", "c"), torch.arange(7), torch.arange(0))
    model = Model.of(Other(4, 3), loss, x, y)
    found = evaluate(model.initial, model, dataset.train, batch_size, [f"{__name__}:count"])
    assert found.accuracy is None
    assert found.figures.keys() == {"loss", "count"}
    assert found.own == {"count": 7}


def count(outputs, targets: Tensor) -> int:
    return len(targets)


def test_errors_of_a_scaled_label_are_in_its_own_units() -> None:
    prices, weights = torch.tensor([900.0, 1300.0, 700.0, 1500.0, 1000.0]), torch.tensor([0.1, 0.4])
    y, rows = (prices - 1000) / 250, torch.arange(5)
    dataset = Dataset("five", X, y, (), rows, rows[:0], label_scale=(1000.0, 250.0))
    model = Model.of(nn.Linear(2, 1, bias=False), LOSSES["mse"], X, y)
    errors = (X @ weights) * 250 + 1000 - prices
    rmse = errors.square().mean().sqrt().item()
    assert evaluate(weights, model, dataset.train).figures == pytest.approx({"loss": (rmse / 250) ** 2, "rmse": rmse})
    own = evaluate(weights, model, dataset.train, own=("mae", "rmse", f"{__name__}:highest_target")).own
    assert own == pytest.approx({"mae": errors.abs().mean().item(), "rmse": rmse, "highest_target": 1500})


def highest_target(outputs: Tensor, targets: Tensor) -> Tensor:
    return targets.max()
