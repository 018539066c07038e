"""NIID-Bench on Fashion-MNIST: images alike on all clients, skewed by class, or of two or three classes each.

Q. Li, Y. Diao, Q. Chen, B. He: "Federated Learning on Non-IID Data Silos: An Experimental Study", ICDE 2022,
https://arxiv.org/abs/2102.02079, has the settings: 10 clients, all of them in each of 50 rounds, 10 passes with batches
of 64, a learning rate of 0.01 and a momentum of 0.9. Two groups have repeated it with programs of their own:

- FedBench has the accuracy after each round, as mean and deviation of three runs. The figures are those of the files
  `fmnist/*_rounds50_epochs10.csv` in the folder `results/agg_experiments` of
  https://github.com/NechbaMohammed/FLBenchmark. A tenth of each client's images is set aside.
- Flower has the accuracy after the last round, of one run, in the table "Expected Results" of
  https://github.com/adap/flower/blob/main/baselines/niid_bench/README.md. There, no images are set aside.

FedBench deals the images with a fixed seed, and `deal` gives each client the same ones.

`python -m tests.published.niid_bench --rounds 1` plays the first round of all cells, in a minute each on one core. All
50 rounds of a cell take an hour. `--partitions` and `--algorithms` pick cells. The images are those of Debian's package
`dataset-fashion-mnist`, or of the folder `--data`.
"""

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec

Integers = npt.NDArray[np.int64]
CLIENTS, CLASSES, SEED, LAST = 10, 10, 42, 50

FEDBENCH: Mapping[str, Mapping[str, Mapping[int, tuple[float, float]]]] = {  # mean and deviation after so many rounds
    "iid": {
        "fedavg": {1: (0.7855, 0.0191), 2: (0.8462, 0.0052), 5: (0.8778, 0.0034), 50: (0.8927, 0.0023)},
        "fedprox": {1: (0.7945, 0.0038), 2: (0.8463, 0.0007), 5: (0.8777, 0.0009), 50: (0.8921, 0.0024)},
        "fednova": {1: (0.7897, 0.0150), 2: (0.8445, 0.0031), 5: (0.8785, 0.0036), 50: (0.8929, 0.0008)},
    },
    "dirichlet": {
        "fedavg": {1: (0.4615, 0.0328), 2: (0.6314, 0.0125), 5: (0.8115, 0.0026), 50: (0.8688, 0.0038)},
        "fedprox": {1: (0.4520, 0.0272), 2: (0.6342, 0.0113), 5: (0.8211, 0.0030), 50: (0.8716, 0.0018)},
        "fednova": {1: (0.4363, 0.0260), 2: (0.6359, 0.0192), 5: (0.8260, 0.0064), 50: (0.8712, 0.0032)},
    },
    "2 classes": {
        "fedavg": {1: (0.1088, 0.0102), 2: (0.1962, 0.0710), 5: (0.5573, 0.0491), 50: (0.7930, 0.0237)},
        "fedprox": {1: (0.1046, 0.0093), 2: (0.2222, 0.0253), 5: (0.5785, 0.0107), 50: (0.7833, 0.0070)},
        "fednova": {1: (0.2817, 0.0055), 2: (0.2992, 0.0230), 5: (0.4131, 0.0596), 50: (0.7576, 0.0394)},
    },
    "3 classes": {
        "fedavg": {1: (0.3261, 0.1149), 2: (0.3966, 0.0345), 5: (0.6903, 0.0408), 50: (0.8367, 0.0055)},
        "fedprox": {1: (0.3080, 0.0450), 2: (0.3984, 0.0396), 5: (0.7218, 0.0150), 50: (0.8362, 0.0085)},
        "fednova": {1: (0.2512, 0.0210), 2: (0.4610, 0.0412), 5: (0.6719, 0.0165), 50: (0.8351, 0.0067)},
    },
}

FLOWER: Mapping[str, Mapping[str, float]] = {  # after 50 rounds
    "iid": {"fedavg": 0.890, "fedprox": 0.895, "fednova": 0.893},
    "dirichlet": {"fedavg": 0.884, "fedprox": 0.886, "fednova": 0.881},
    "2 classes": {"fedavg": 0.810, "fedprox": 0.788, "fednova": 0.705},
    "3 classes": {"fedavg": 0.832, "fedprox": 0.825, "fednova": 0.832},
}

ALGORITHMS: Mapping[str, Mapping[str, Any]] = {"fedavg": {}, "fedprox": {"mu": 0.01}, "fednova": {}}


def small_cnn() -> nn.Module:
    """The paper's network: two convolutions and three linear layers."""
    features = [nn.Conv2d(1, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
    head = [nn.Flatten(), nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)]
    return nn.Sequential(*features, *head)


def _alike(labels: Integers, rng: np.random.Generator) -> list[Integers]:
    return np.array_split(rng.choice(len(labels), len(labels), replace=False), CLIENTS)


def _dirichlet(labels: Integers, rng: np.random.Generator, alpha: float = 0.5) -> list[Integers]:
    """Clients that have their part of all images get no more of the classes that follow."""
    parts: list[Integers] = [np.empty(0, np.int64)] * CLIENTS
    for label in range(CLASSES):
        members = np.flatnonzero(labels == label)
        rng.shuffle(members)
        shares = rng.dirichlet(np.full(CLIENTS, alpha))
        shares *= [len(part) < len(labels) / CLIENTS for part in parts]
        cuts = (np.cumsum(shares / shares.sum()) * len(members)).astype(int)[:-1]
        parts = [np.concatenate(pair) for pair in zip(parts, np.split(members, cuts), strict=True)]
    return parts


def _classes(labels: Integers, rng: np.random.Generator, each: int) -> list[Integers]:
    """Client i has class i, and others that are drawn."""
    chosen: list[list[int]] = []
    for client in range(CLIENTS):
        own = [client]
        while len(own) < each:
            drawn = int(rng.choice(CLASSES, 1)[0])
            own += [drawn] if drawn not in own else []
        chosen.append(own)
    parts: list[list[Integers]] = [[] for _ in range(CLIENTS)]
    for label in range(CLASSES):
        members = np.flatnonzero(labels == label)
        rng.shuffle(members)
        holders = [client for client in range(CLIENTS) if label in chosen[client]]
        for holder, piece in zip(holders, np.array_split(members, len(holders)), strict=True):
            parts[holder].append(piece)
    return [np.concatenate(part) for part in parts]


PARTITIONS: Mapping[str, Callable[[Integers, np.random.Generator], list[Integers]]] = {
    "iid": _alike,
    "dirichlet": _dirichlet,
    "2 classes": partial(_classes, each=2),
    "3 classes": partial(_classes, each=3),
}


def deal(labels: Integers, partition: str) -> list[Integers]:
    """The images that each client trains on, as in FedBench."""
    parts = PARTITIONS[partition](labels, np.random.default_rng(SEED))
    orders = [torch.randperm(len(part), generator=torch.Generator().manual_seed(SEED)).numpy() for part in parts]
    return [part[order[: len(part) - len(part) // 10]] for part, order in zip(parts, orders, strict=True)]


def write(path: Path, partition: str, data: str) -> None:
    """Write the images as they are dealt, as a file for `data.source`."""
    images = load_dataset(DataSpec(source=data))
    x, y = (images.x * 255).round().to(torch.uint8).numpy(), images.y.numpy()
    train, test = images.train_indices.numpy(), images.test_indices.numpy()
    parts = deal(y[train], partition)
    rows, groups = train[np.concatenate(parts)], np.repeat(np.arange(CLIENTS), [len(part) for part in parts])
    np.savez(path, x=x[rows], y=y[rows], groups=groups, x_test=x[test], y_test=y[test])


def play(algorithm: str, source: Path, rounds: int, ended: Callable[[int, float], None]) -> None:
    """Play the first rounds of a cell, and report the accuracy after each."""
    config = from_mapping(
        {
            "course": {"name": algorithm, "rounds": rounds, **ALGORITHMS[algorithm]},
            "topology": {"n": 1 + CLIENTS},
            "data": {"source": str(source)},
            "partition": {"scheme": "natural"},
            "model": {"name": "tests.published.niid_bench:small_cnn"},
            "train": {"epochs": 10, "batch_size": 64, "lr": 0.01, "momentum": 0.9, "weight_decay": 1e-5},
        }
    )
    simulate(prepare(config), ended=lambda done: ended(done.round, done.metrics["accuracy"]))


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.published.niid_bench", description=__doc__)
    parser.add_argument("--partitions", nargs="+", default=list(PARTITIONS), choices=list(PARTITIONS))
    parser.add_argument("--algorithms", nargs="+", default=list(ALGORITHMS), choices=list(ALGORITHMS))
    parser.add_argument("--rounds", type=int, default=LAST)
    parser.add_argument("--data", default="fashion-mnist", help="a folder with the four files, in place of Debian's")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("| partition | algorithm | round | FedBench | Flower | ours |\n|---|---|---:|---:|---:|---:|")
    with TemporaryDirectory() as folder:
        for partition in options.partitions:
            source = Path(folder) / "images.npz"
            write(source, partition, options.data)
            for algorithm in options.algorithms:
                play(algorithm, source, options.rounds, partial(_compare, partition, algorithm))


def _compare(partition: str, algorithm: str, round: int, accuracy: float) -> None:
    """Print a round beside the published figures, if there are any."""
    fedbench = FEDBENCH[partition][algorithm].get(round)
    if fedbench is not None:
        flower = f"{FLOWER[partition][algorithm]:.3f}" if round == LAST else ""
        cells = f"{fedbench[0]:.3f} ± {fedbench[1]:.3f} | {flower} | {accuracy:.3f}"
        print(f"| {partition} | {algorithm} | {round} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
