"""Equal seeds give equal draws from every default generator, and callers find these unchanged afterwards."""

import multiprocessing
import random

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Dataset
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.model import Model
from p2pfl.learn.seeded import SecretSeed, drawn_from, restart_loaders, seed_generators, seeded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.backends import fit_one
from p2pfl.learn.training.train import Fit

DRAWS = {
    "torch": lambda: torch.randn(()).item(),
    "numpy": lambda: float(np.random.normal()),
    "python": random.gauss,
}


class Noisy(nn.Linear):
    """Adds noise to its inputs, in training and in evaluation."""

    def __init__(self, draw) -> None:
        super().__init__(4, 2)
        self.draw = draw

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x + self.draw())


class Dropped(nn.Module):
    """Skips a layer at random."""

    def __init__(self, draw) -> None:
        super().__init__()
        self.first, self.last, self.draw = nn.Linear(4, 4), nn.Linear(4, 2), draw

    def forward(self, x: Tensor) -> Tensor:
        return self.last(x if self.training and self.draw() > 0 else self.first(x))


def examples() -> Dataset:
    x = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
    return Dataset("some", x, torch.arange(12) % 2, (), torch.arange(12), torch.arange(0))


@pytest.mark.slow
@pytest.mark.parametrize("draw", DRAWS.values(), ids=DRAWS)
@pytest.mark.parametrize("kind", [Noisy, Dropped])
def test_training_and_evaluation_can_be_repeated(draw, kind) -> None:
    dataset = examples()
    torch.manual_seed(0)
    model = Model.of(kind(draw), functional.cross_entropy, *dataset.batch(torch.arange(2)))
    with drawn_from() as drawn:
        works = [Fit(model.initial, model, dataset.train, TrainSpec(batch_size=3), seed) for seed in (7, 8)]
        found = [fit_one(work).params for work in works]
        measured = evaluate(model.initial, model, dataset.train)
    assert drawn == [False]  # the caller's generators are unchanged
    draw()
    for work, params in zip(works, found, strict=True):
        assert torch.equal(fit_one(work).params, params)
    assert evaluate(model.initial, model, dataset.train) == measured
    assert not torch.equal(*found)


@pytest.mark.parametrize("draw", DRAWS.values(), ids=DRAWS)
def test_the_generators_go_on_where_they_stood(draw) -> None:
    with seeded(1):
        first = draw()
        with seeded(2):
            other = draw()
        second = draw()
    with seeded(1):
        assert [draw(), draw()] == [first, second]
    assert other != first
    with drawn_from() as drawn:
        draw()
    assert drawn == [True]


def test_torch_uses_all_bits_of_a_secret_seed() -> None:
    def drawn(seed: int) -> list[float]:
        with seeded(seed):
            first = torch.randn(10_000)
        seed_generators(seed)
        assert torch.equal(first, torch.randn(10_000))
        assert abs(first.mean()) < 0.05 and abs(first.std() - 1) < 0.05
        return first.tolist()

    assert drawn(7) == drawn(7 + 2**32), "torch's own seeding"
    assert drawn(7) != drawn(SecretSeed(7)) != drawn(SecretSeed(7 + 2**32))


class Augmented(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 6

    def __getitem__(self, at: int) -> Tensor:
        return at + torch.rand(())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_round_with_persistent_workers_does_not_depend_on_the_rounds_before() -> None:
    class Loader(torch.utils.data.DataLoader):
        pass

    before = set(multiprocessing.active_children())
    loader, passes = Loader(Augmented(), 6, shuffle=True, num_workers=1, persistent_workers=True), []
    for seed in (2, 1, 2):
        restart_loaders()
        seed_generators(seed)
        passes.append([batch.tolist() for _ in range(2) for batch in loader])
    assert passes[0] == passes[2] != passes[1]
    restart_loaders()
    assert set(multiprocessing.active_children()) <= before
