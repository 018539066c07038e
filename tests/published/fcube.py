"""FCUBE: four clients, each of which sees two opposite corners of a cube, and a class on either side of its middle.

Q. Li, Y. Diao, Q. Chen, B. He: "Federated Learning on Non-IID Data Silos: An Experimental Study", ICDE 2022,
https://arxiv.org/abs/2102.02079, describes the data. The figures are those of FedBench, a benchmark with the paper's
settings: the files `results/agg_experiments/synthetic_partition/fcube/*_rounds50_epochs10.csv` of
https://github.com/NechbaMohammed/FLBenchmark, means of three runs. The settings are those of its program: 900 examples
for each client, a network with layers of 32, 16 and 8, and 10 passes with batches of 64, a learning rate of 0.01 and a
momentum of 0.9.

Their data and ours are drawn at random. FedBench has figures for three more algorithms, which are no oracle: its
SCAFFOLD changes the control variates of clients with the wrong sign and forgets them after each round, and its files
for FedAdagrad and FedAdam are the same but for the last line.

`python -m tests.published.fcube` plays all 50 rounds with three seeds.

The first two rounds depend on the random first model and data.
"""

import argparse
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate

CLIENTS = 4

PUBLISHED: Mapping[str, Mapping[int, float]] = {  # test accuracy after so many rounds
    "fedavg": {1: 0.9120, 2: 0.9743, 3: 0.9893, 5: 0.9947, 10: 0.9953, 50: 0.9957},
    "fedprox": {1: 0.9287, 2: 0.9760, 3: 0.9893, 5: 0.9933, 10: 0.9920, 50: 0.9967},
    "fednova": {1: 0.9237, 2: 0.9860, 3: 0.9933, 5: 0.9940, 10: 0.9967, 50: 0.9987},
}

SETTINGS: Mapping[str, Mapping[str, Any]] = {"fedprox": {"mu": 0.01}}


def draw(path: Path, seed: int, each: int = 900, tests: int = 1000) -> None:
    """Write a data set for `data.source`, with `each` examples for every client."""
    rng = np.random.default_rng(seed)
    parts = []
    for corner in ((1, 1, 1), (1, 1, -1), (1, -1, 1), (1, -1, -1)):
        opposite = np.where(np.arange(each) % 2, -1, 1)[:, None]
        parts.append(rng.random((each, 3)) * corner * opposite)
    x, x_test = np.concatenate(parts), rng.uniform(-1, 1, (tests, 3))
    groups = np.repeat(np.arange(CLIENTS), each)
    features = {"x": x.astype(np.float32), "x_test": x_test.astype(np.float32)}
    np.savez(path, **features, y=(x[:, 0] < 0).astype(int), y_test=(x_test[:, 0] < 0).astype(int), groups=groups)


def played(algorithm: str, seed: int, folder: Path, rounds: int = 50) -> list[float]:
    """The test accuracy after each round, from the first. The data are written to `folder`."""
    source = folder / f"fcube-{seed}.npz"
    draw(source, seed)
    config = from_mapping(
        {
            "seed": seed,
            "course": {"name": algorithm, "rounds": rounds, **SETTINGS.get(algorithm, {})},
            "topology": {"n": 1 + CLIENTS},
            "data": {"source": str(source)},
            "partition": {"scheme": "natural"},
            "model": {"name": "mlp", "hidden": [32, 16, 8]},
            "train": {"epochs": 10, "batch_size": 64, "lr": 0.01, "momentum": 0.9, "weight_decay": 1e-5},
        }
    )
    return [done.metrics["accuracy"] for done in simulate(prepare(config)).rounds]


def means(algorithm: str, seeds: Sequence[int], folder: Path, rounds: int = 50) -> list[float]:
    """The mean test accuracy after each round."""
    return [fmean(each) for each in zip(*(played(algorithm, seed, folder, rounds) for seed in seeds), strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.published.fcube", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    seeds = parser.parse_args().seeds
    torch.set_num_threads(1)
    rounds = list(PUBLISHED["fedavg"])
    print(f"| algorithm | {' | '.join(f'round {each}' for each in rounds)} |\n|---|{'---:|' * len(rounds)}")
    with TemporaryDirectory() as folder:
        for algorithm, theirs in PUBLISHED.items():
            ours = means(algorithm, seeds, Path(folder))
            cells = (f"{theirs[each]:.3f} / {ours[each - 1]:.3f}" for each in rounds)
            print(f"| {algorithm} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
