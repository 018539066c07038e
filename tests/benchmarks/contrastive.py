"""What contrastive learning is worth on digits: `python -m tests.benchmarks.contrastive`.

The accuracy of a probe on 50 labels after the last round, in percent: the mean and the deviation over seeds.
`--plain` trains by a loop in plain torch instead, with the same clients, first weights and probe.

Five non-IID clients learn the features. The deviation between three seeds is up to 2.8 points, and the plain loop
agrees within 1.2 points.
"""

import argparse
import copy
import math
from statistics import mean, pstdev
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, with_topology
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.evaluation.evaluate import evaluate

CLIENTS, METRIC = 5, "probe_50"
CASES = ("untrained", "local", "fedavg", "fedgc", "pooled")


def prepared(case: str, seed: int, rounds: int) -> Setup:
    name = case if case in ("local", "fedgc") else "fedavg"
    tables: dict[str, Any] = {
        "seed": seed,
        "course": {"name": name, "rounds": rounds, "evaluate": "none"},
        "topology": {"n": 1 + (1 if case == "pooled" else CLIENTS)},
        "data": {"task": "contrastive", "augment": ["affine", "noise"], "temperature": 0.5},
        "partition": {"scheme": "dirichlet"},
        "model": {"hidden": [128]},
        "train": {"epochs": 2, "batch_size": 64, "lr": 0.5 / (6 if case == "fedgc" else 1)},  # its loss has six parts
    }
    return prepare(with_topology(from_mapping(tables)))


def view(images: Tensor) -> Tensor:
    """The images turned by up to 15 degrees, zoomed by up to 10 %, shifted by up to a pixel, and with noise."""
    turn, zoom, right, down = 2 * torch.rand(4, len(images)) - 1
    turned = torch.polar(1 / (1 + zoom / 10), turn * math.pi / 12)
    maps = torch.stack((turned.real, -turned.imag, right / 4, turned.imag, turned.real, down / 4), 1).view(-1, 2, 3)
    grid = functional.affine_grid(maps, list(images.shape), align_corners=False)
    return functional.grid_sample(images, grid, align_corners=False) + torch.randn_like(images) / 10


def plain_pass(module: nn.Module, images: Tensor) -> None:
    """One epoch of SimCLR."""
    optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
    images = images[torch.randperm(len(images))]
    for pair in zip(view(images).split(64), view(images).split(64), strict=True):
        z = functional.normalize(module.get_submodule("projection")(module(torch.cat(pair))))
        scores = (z @ z.T / 0.5).fill_diagonal_(-math.inf).log_softmax(1)
        optimizer.zero_grad()
        torch.autograd.backward(-torch.cat((scores.diagonal(len(z) // 2), scores.diagonal(-len(z) // 2))).mean())
        optimizer.step()


def plainly(setup: Setup, rounds: int, *, averaged: bool) -> list[Tensor]:
    """The weights of each client after a plain loop; if they are averaged, only of one."""
    torch.manual_seed(setup.config.seed)
    module = copy.deepcopy(setup.model.module)
    parts = [setup.dataset.x[shard.indices] for shard in setup.shards.values()]
    shares = torch.tensor([len(part) for part in parts]) / sum(map(len, parts))
    weights = setup.model.initial.repeat(len(parts), 1)
    for _ in range(rounds):
        for own, images in zip(weights, parts, strict=True):
            nn.utils.vector_to_parameters(own, module.parameters())  # they are views of `own` now
            for _ in range(2):
                plain_pass(module, images)
        if averaged:
            weights[:] = shares @ weights
    return [*weights[: 1 if averaged else None]]


def probed(case: str, seed: int, rounds: int, *, plain: bool = False) -> float:
    """With `local`, the mean over the encoders of the clients. All are tested on the whole test part."""
    setup = prepared(case, seed, rounds)
    encoders = [setup.model.initial]
    if case != "untrained" and plain:
        encoders = plainly(setup, rounds, averaged=case != "local")
    elif case != "untrained":
        outcome = simulate(setup)
        encoders = [outcome.own[seat] for seat in setup.shards] if case == "local" else [outcome.params]
    return 100 * mean(evaluate(each, setup.model, setup.dataset.test, own=[METRIC]).own[METRIC] for each in encoders)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", default=CASES, choices=CASES)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--plain", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    for case in options.cases:
        if options.plain and case == "fedgc":
            print("| fedgc | has no plain loop |")
            continue
        found = [probed(case, seed, options.rounds, plain=options.plain) for seed in range(options.seeds)]
        print(f"| {case} | {mean(found):.1f} ± {pstdev(found):.1f} |", flush=True)


if __name__ == "__main__":
    main()
