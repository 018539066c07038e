"""FLamby's heart disease: hospitals in Cleveland, Budapest, Zurich and Long Beach, and all strategies of the benchmark.

J. Ogier du Terrail and others: "FLamby: Datasets and Benchmarks for Cross-Silo Federated Learning in Realistic
Healthcare Settings", NeurIPS 2022 Datasets and Benchmarks, https://arxiv.org/abs/2210.04620. The figures are those of
the authors' result files, heart_seed42.csv to heart_seed46.csv in the folder
`flamby/results/results_benchmark_fed_heart_disease` of https://github.com/owkin/FLamby. They also hold the settings:
logistic regression, 15 rounds of 100 batches of 4.

As in the authors' program, each hospital scales its features by its own training patients; for the test on all patients
together, they are scaled by all training patients. Both programs begin with the same model, and draw other batches.

`python -m tests.published.flamby` plays all seeds and prints every figure beside ours.

FLamby's Cyclic never hands the model on, so it is compared with one client that trains alone.
"""

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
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

Figures = tuple[int, ...]
"""The number of test patients that a model classifies correctly: of each hospital, then of all together."""

PATIENTS: Figures = (104, 89, 16, 45, 254)
HOSPITALS = ("Cleveland", "Budapest", "Zurich", "Long Beach", "all")

PUBLISHED: Mapping[str, Mapping[int, Figures]] = {  # accuracies times PATIENTS, which are whole numbers; by seed
    "FedAvg": {
        42: (79, 62, 11, 28, 191), 43: (75, 66, 12, 30, 194), 44: (77, 67, 8, 26, 194),
        45: (76, 60, 12, 28, 178), 46: (73, 65, 9, 32, 193),
    },
    "FedProx": {
        42: (79, 62, 11, 28, 191), 43: (75, 66, 12, 30, 194), 44: (77, 67, 8, 26, 194),
        45: (76, 60, 12, 28, 178), 46: (73, 65, 9, 32, 193),
    },
    "Scaffold": {
        42: (78, 62, 11, 28, 191), 43: (75, 66, 12, 30, 194), 44: (77, 67, 8, 26, 194),
        45: (75, 60, 12, 28, 178), 46: (73, 65, 9, 32, 193),
    },
    "Cyclic": {
        42: (79, 68, 12, 28, 197), 43: (79, 66, 12, 30, 204), 44: (77, 69, 9, 28, 200),
        45: (81, 69, 13, 29, 200), 46: (78, 67, 11, 29, 196),
    },
    "FedAdagrad": {
        42: (79, 68, 12, 28, 199), 43: (76, 65, 12, 30, 195), 44: (80, 67, 12, 33, 199),
        45: (79, 66, 12, 31, 203), 46: (81, 69, 11, 30, 193),
    },
    "FedAdam": {
        42: (79, 67, 12, 28, 197), 43: (75, 65, 12, 29, 195), 44: (79, 66, 12, 33, 198),
        45: (79, 65, 12, 31, 204), 46: (79, 69, 11, 29, 195),
    },
    "FedYogi": {
        42: (79, 68, 12, 28, 199), 43: (76, 65, 12, 30, 195), 44: (80, 67, 12, 33, 199),
        45: (79, 66, 12, 31, 203), 46: (81, 69, 11, 30, 193),
    },
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Strategy:
    """The settings for one of FLamby's strategies."""

    course: Mapping[str, Any]
    lr: float
    alone: bool = False
    """Only the first hospital trains."""


_MOMENTS = {"server_momentum": 0.9, "server_beta2": 0.999, "tau": 1e-8}
STRATEGIES: Mapping[str, Strategy] = {
    "FedAvg": Strategy({"name": "fedavg"}, 0.001),
    "FedProx": Strategy({"name": "fedprox", "mu": 0.01}, 0.001),
    "Scaffold": Strategy({"name": "scaffold", "weights": "examples"}, 0.001),
    # The authors' program never hands the weights on: each client keeps a model of its own, and the first one's is
    # tested. It has trained in four of the 15 rounds (with some seeds, in three).
    "Cyclic": Strategy({"name": "fedavg", "rounds": 4}, 0.01, alone=True),
    "FedAdagrad": Strategy(
        {"name": "fedopt", "server_optimizer": "adagrad", "server_lr": 0.316228, "server_momentum": 0.9, "tau": 1e-8},
        0.003162,
    ),
    "FedAdam": Strategy({"name": "fedopt", "server_optimizer": "adam", "server_lr": 0.01, **_MOMENTS}, 0.01),
    "FedYogi": Strategy({"name": "fedopt", "server_optimizer": "yogi", "server_lr": 0.01, **_MOMENTS}, 0.003162),
}


def beginning(seed: int) -> nn.Module:
    """The model that the authors' program begins with."""
    torch.manual_seed(seed)
    return nn.Linear(13, 1)


class Patients:
    """The data as the authors' program deals and scales them."""

    def __init__(self) -> None:
        table = np.loadtxt(Path(__file__).with_name("heart.csv"), np.float32, delimiter=",", skiprows=1)
        self.hospital, test, ill = table[:, :3].T.astype(int)
        self.test, self.ill = test == 1, ill == 1
        pain, ecg = table[:, -2:].T
        kinds = [pain == 2, pain == 3, pain == 4, ecg == 1, ecg == 2]
        features = np.column_stack([table[:, 3:-2], *kinds]).astype(np.float32)
        self.together = _scaled(features, ~self.test)
        self.apart = np.empty_like(features)
        for hospital in range(4):
            own = self.hospital == hospital
            self.apart[own] = _scaled(features[own], ~self.test[own])

    def write(self, path: Path, hospitals: Sequence[int]) -> None:
        """Write what these hospitals train on, as a file for `data.source`."""
        rows = ~self.test & np.isin(self.hospital, hospitals)
        test = {"x_test": self.apart[self.test], "y_test": self.ill[self.test].astype(int)}
        np.savez(path, x=self.apart[rows], y=self.ill[rows].astype(int), groups=self.hospital[rows], **test)

    def judge(self, params: npt.NDArray[np.float32]) -> Figures:
        """The number of patients that a model classifies correctly."""
        apart, together = ((x @ params[:-1] + params[-1] > 0) == self.ill for x in (self.apart, self.together))
        own = (apart[self.test & (self.hospital == hospital)].sum() for hospital in range(4))
        return (*map(int, own), int(together[self.test].sum()))


def _scaled(features: npt.NDArray[np.float32], rows: npt.NDArray[np.bool_]) -> npt.NDArray[np.float32]:
    train = features[rows]
    scaled: npt.NDArray[np.float32] = (features - train.mean(0)) / (train.std(0, ddof=1) + 1e-9)
    return scaled


def played(name: str, seed: int, folder: Path) -> Figures:
    """The result of one of our algorithms in place of a strategy. The data are written to `folder`."""
    strategy, patients = STRATEGIES[name], Patients()
    hospitals = [0] if strategy.alone else [0, 1, 2, 3]
    source = folder / f"heart-{len(hospitals)}.npz"
    patients.write(source, hospitals)
    config = from_mapping(
        {
            "seed": seed,
            "course": {"rounds": 15, "evaluate": "none", **strategy.course},
            "topology": {"n": 1 + len(hospitals)},
            "data": {"source": str(source)},
            "partition": {"scheme": "natural"},
            "model": {"name": "tests.published.flamby:beginning", "loss": "bce", "parameters": {"seed": seed}},
            "train": {"steps": 100, "batch_size": 4, "lr": strategy.lr},
        }
    )
    return patients.judge(simulate(prepare(config)).params.numpy())


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.published.flamby", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[42, 43, 44, 45, 46])
    seeds = parser.parse_args().seeds
    torch.set_num_threads(1)
    print(f"| strategy | seed | {' | '.join(HOSPITALS)} |\n|---|---|{'---:|' * len(HOSPITALS)}")
    with TemporaryDirectory() as folder:
        for name, by_seed in PUBLISHED.items():
            ours = {seed: played(name, seed, Path(folder)) for seed in seeds}
            for seed in seeds:
                print(_row(name, str(seed), by_seed[seed], ours[seed], 1))
            sums = [tuple(map(sum, zip(*found, strict=True))) for found in ([by_seed[s] for s in seeds], ours.values())]
            print(_row(name, "mean", sums[0], sums[1], len(seeds)), flush=True)


def _row(name: str, seed: str, theirs: Figures, ours: Figures, times: int) -> str:
    cells = (
        f"{published / patients / times:.4f} / {found / patients / times:.4f}"
        for published, found, patients in zip(theirs, ours, PATIENTS, strict=True)
    )
    return f"| {name} | {seed} | {' | '.join(cells)} |"


if __name__ == "__main__":
    main()
