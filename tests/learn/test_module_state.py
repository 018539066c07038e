"""The state that a module holds besides its vector ends with each use."""

import random
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.import_path import load_callable
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.backends import fit_all, tier_of
from p2pfl.learn.training.train import Fit

WIDTH, CLASSES, ROWS = 6, 3, 20


class Notes:
    """An object of the user that a forward writes to."""

    def __init__(self) -> None:
        self.count = 0

    def step(self) -> float:
        self.count += 1
        return float(self.count)


def grow(items: Any) -> float:
    items.append(0)
    return float(len(items))


def add(members: set[int]) -> float:
    members.add(len(members))
    return float(len(members))


def enter(names: dict[int, int]) -> float:
    names[len(names)] = 0
    return float(len(names))


def count(numbers: Any) -> float:
    numbers += 1
    return float(numbers[0])


KINDS: dict[str, tuple[Callable[[], Any], Callable[[Any], float]]] = {
    "list": (list, grow),
    "deque": (deque, grow),
    "set": (set, add),
    "dict": (dict, enter),
    "in a tuple": (lambda: ([],), lambda value: grow(value[0])),
    "tensor": (lambda: torch.zeros(1), count),
    "array": (lambda: np.zeros(1), count),
    "object": (Notes, Notes.step),
    "generator of torch": (torch.Generator, lambda value: torch.rand((), generator=value).item() + 0.5),
    "generator of numpy": (lambda: np.random.default_rng(1), lambda value: value.random() + 0.5),
    "old generator of numpy": (lambda: np.random.RandomState(1), lambda value: value.rand() + 0.5),
    "generator of Python": (lambda: random.Random(1), lambda value: value.random() + 0.5),
}


class Remembering(nn.Module):
    """Divides by a number that changes with every batch."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        make, self.change = KINDS[kind]
        self.value = make()
        self.last = nn.Linear(WIDTH, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        return self.last(x) / self.change(self.value)


def examples() -> Dataset:
    x = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(1))
    return Dataset("some", x, torch.arange(ROWS) % CLASSES, (), torch.arange(ROWS), torch.arange(0))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_client_finds_what_another_left_behind(kind: str) -> None:
    dataset = examples()
    model = Model.of(Remembering(kind), functional.cross_entropy, *dataset.batch(torch.arange(2)))
    assert tier_of(model, TrainSpec()).name == "plain"
    works = [
        Fit(model.initial, model, Shard(dataset, torch.arange(size)), TrainSpec(batch_size=4), 3) for size in (12, 20)
    ]
    first, second = (found.params for found in fit_all(works))
    again, before = (found.params for found in fit_all(works[::-1]))
    assert torch.equal(first, before) and torch.equal(second, again)
    other = Fit(model.initial, model.copy(), works[0].shard, works[0].spec, 3)
    assert torch.equal(fit_all([other])[0].params, first)
    assert evaluate(first, model, dataset.train).loss == evaluate(first, model, dataset.train).loss
    if "generator" in kind:
        drawn = fit_all([Fit(model.initial, model, works[0].shard, works[0].spec, 4)])[0].params
        assert not torch.equal(drawn, first)


def test_a_generator_of_the_users_file_is_seeded_and_goes_on_afterwards(tmp_path: Path) -> None:
    file = tmp_path / "drawing.py"
    file.write_text(
        "import numpy as np\nfrom torch import nn\nrng = np.random.default_rng(0)\n\n\nclass Net(nn.Linear):\n"
        "    def forward(self, x):\n        return super().forward(x) * rng.random()\n"
    )
    net, dataset = load_callable("model.name", f"{file}:Net"), examples()
    model = Model.of(net(WIDTH, CLASSES), functional.cross_entropy, *dataset.batch(torch.arange(2)))
    work = Fit(model.initial, model, dataset.train, TrainSpec(), 3)
    first, second = fit_all([work, work])
    assert torch.equal(first.params, second.params)
    assert net.forward.__globals__["rng"].random() == np.random.default_rng(0).random()


def test_new_tensors_for_running_statistics_reach_the_vector() -> None:
    class Centred(nn.Linear):
        def __init__(self) -> None:
            super().__init__(WIDTH, CLASSES)
            self.register_buffer("mean", torch.zeros(WIDTH))

        def forward(self, x: Tensor) -> Tensor:
            if self.training:
                self.mean = 0.5 * self.mean + 0.5 * x.mean(0)
            return super().forward(x - self.mean)

    dataset = examples()
    model = Model.of(Centred(), functional.cross_entropy, *dataset.batch(torch.arange(2)))
    (found,) = fit_all([Fit(model.initial, model, dataset.train, TrainSpec(), 0)])
    mean = model.layout.views(found.params)[-1]
    torch.testing.assert_close(mean, 0.5 * dataset.x.mean(0))


@pytest.mark.parametrize("change", ["clamp_", "mul_"])
def test_an_evaluation_leaves_weights_alone_that_the_forward_changes(change: str) -> None:
    class Bounded(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            getattr(self.weight.data, change)(0.5)
            return super().forward(x)

    dataset = examples()
    model = Model.of(Bounded(WIDTH, CLASSES), functional.cross_entropy, *dataset.batch(torch.arange(2)))
    params = model.initial.clone().fill_(0.25)
    evaluate(params, model, dataset.train)
    assert torch.equal(params, torch.full_like(params, 0.25))
