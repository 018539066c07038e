"""Measures DP-SGD. `speed`: a step against each mode of Opacus. `fashion`: the accuracy on Fashion-MNIST.

The network and the settings of `fashion` are those of F. Tramèr, D. Boneh: "Differentially Private Learning Needs
Better Features (or Much More Data)", ICLR 2021, https://arxiv.org/abs/2011.11660.

One backward pass gives all norms if the trainable weights are in linear layers, convolutions, embeddings, and layer or
group normalisation, and each is used once. Other models take `torch.func`, or one pass for each example, as do
`data.augment` and tasks with batches of their own. These ways are slower.

`speed` has batches of 64 and 256. Only p2pfl's noise is cryptographically secure here.
"""

import argparse
import time
import warnings
from collections.abc import Callable
from functools import partial

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.data.dataset import Dataset
from p2pfl.learn.model import Model
from p2pfl.learn.models.builtin import mlp
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.backends import fit_one
from p2pfl.learn.training.private import PrivateSteps
from p2pfl.learn.training.train import Fit

ROWS, STEPS, REPEATS = 4096, 8, 5


def tanh_cnn() -> nn.Module:
    """The paper's network, with 26,010 weights."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 8, stride=2, padding=2), nn.Tanh(), nn.MaxPool2d(2, stride=1),
        nn.Conv2d(16, 32, 4, stride=2), nn.Tanh(), nn.MaxPool2d(2, stride=1),
        nn.Flatten(), nn.Linear(512, 32), nn.Tanh(), nn.Linear(32, 10),
    )  # fmt: skip


def by_p2pfl(module: nn.Module, data: Dataset, batch: int) -> Callable[[], object]:
    model = Model.of(module, functional.cross_entropy, data.x[:2], data.y[:2])
    spec = TrainSpec(steps=STEPS, batch_size=batch)
    return partial(fit_one, Fit(model.initial, model, data.train, spec, 0, private=PrivateSteps(1.0, 1.0)))


def by_opacus(module: nn.Module, data: Dataset, batch: int, mode: str) -> Callable[[], object]:
    """Its batches are drawn here, because its data loader would take longer. Its noise is not the secure one."""
    import opacus

    criterion = nn.CrossEntropyLoss()
    module, optimizer, *rest = opacus.PrivacyEngine().make_private(
        module=module, optimizer=torch.optim.SGD(module.parameters(), 0.1), criterion=criterion,
        data_loader=DataLoader(TensorDataset(data.x, data.y), batch), noise_multiplier=1.0, max_grad_norm=1.0,
        grad_sample_mode=mode, poisson_sampling=False,
    )  # fmt: skip
    criterion = rest[0] if mode == "ghost" else criterion

    def train() -> None:
        for _ in range(STEPS):
            x, y = data.batch((torch.rand(ROWS) < batch / ROWS).nonzero().flatten())
            optimizer.zero_grad()
            criterion(module(x), y).backward()
            optimizer.step()

    return train


def speed() -> None:
    rows = torch.arange(ROWS)
    data = Dataset("random", torch.rand(ROWS, 1, 28, 28), rows % 10, tuple("0123456789"), rows, rows[:0])
    wide = partial(mlp, (784,), 10, (128,))
    for title, make, batch in ("mlp", wide, 64), ("mlp", wide, 256), ("cnn", tanh_cnn, 64), ("cnn", tanh_cnn, 256):
        modes = ("ghost", "hooks") if title == "mlp" else ("ghost", "hooks", "ew")
        ways = {"p2pfl": by_p2pfl(make(), data, batch)} | {mode: by_opacus(make(), data, batch, mode) for mode in modes}
        best = dict.fromkeys(ways, float("inf"))
        for _ in range(REPEATS):
            for name, train in ways.items():
                began = time.process_time()
                train()
                best[name] = min(best[name], 1000 * (time.process_time() - began) / STEPS)
        times = ", ".join(f"{name} {ms:.1f} ms" for name, ms in best.items())
        print(f"{title}, batches of {batch}: {times}; ratio {best['p2pfl'] / min(map(best.__getitem__, modes)):.2f}")


def fashion(source: str, passes: int) -> None:
    tables = {
        "course": {"name": "fedavg", "rounds": 1},
        "topology": {"n": 2},
        "data": {"source": source},
        "model": {"name": "tests.benchmarks.private_steps:tanh_cnn"},
        "train": {"steps": round(passes * 60_000 / 2048), "batch_size": 2048, "lr": 4.0, "momentum": 0.9},
        "privacy": {"mode": "ldp", "unit": "example", "clip": 0.1, "noise_multiplier": 2.15},
    }
    setup, began = prepare(from_mapping(tables)), time.process_time()
    accuracy = simulate(setup).rounds[-1].metrics["accuracy"]
    print(f"accuracy {accuracy:.4f} after {time.process_time() - began:.0f} CPU seconds; {setup.report()}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", choices=("speed", "fashion"))
    parser.add_argument("--data", default="fashion-mnist", help="a folder with the files of Fashion-MNIST")
    parser.add_argument("--passes", type=int, default=40)
    given = parser.parse_args()
    torch.set_num_threads(1)
    if given.study == "fashion":
        fashion(given.data, given.passes)
        return
    with warnings.catch_warnings(action="ignore"):  # Opacus warns of its noise, and torch of its hooks
        speed()


if __name__ == "__main__":
    main()
