"""DP-SGD on the four hospitals of the heart-disease table: logistic regression, 30 rounds of one step on all patients.

`python -m tests.benchmarks.private_heart` prints the accuracy, as the mean over the hospitals. As in FLamby, each
hospital scales its features by its own training patients, without noise. Epsilon does not cover that scaling.

With `ddp`, the shared noise must suffice without one of the four sites.
"""

import argparse
from pathlib import Path
from statistics import fmean, stdev
from tempfile import TemporaryDirectory
from typing import Any

import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from tests.published.flamby import PATIENTS, Patients

_EXAMPLE = {"unit": "example", "epsilon": 1.0, "delta": 1e-5}
_SUM = {"privacy": "secagg", "secagg": {"dropouts": 0.0, "adversaries": 0.0}}
PROTECTIONS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "no noise": ({}, {}),
    "no noise, but clipped": ({}, {"mode": "ldp", "unit": "example", "noise_multiplier": 1e-6}),
    "each example, ldp": ({}, {"mode": "ldp", **_EXAMPLE}),
    "each example, ddp": (_SUM, {"mode": "ddp", **_EXAMPLE}),
    "each node, ldp": ({}, {"mode": "ldp", "epsilon": 1.0}),
}
"""The settings of [course] and of [privacy]."""


def accuracy(protection: str, seed: int, folder: Path, **privacy: Any) -> float:
    """The result of one run. The data are written to `folder`. `privacy`: more settings of [privacy]."""
    patients, source = Patients(), folder / "heart.npz"
    patients.write(source, range(4))
    course, noise = PROTECTIONS[protection]
    tables = {
        "seed": seed,
        "course": {"name": "fedavg", "rounds": 30, "evaluate": "none", **course},
        "topology": {"n": 5},
        "data": {"source": str(source), "standardise": False},
        "partition": {"scheme": "natural"},
        "model": {"name": "tests.published.flamby:beginning", "loss": "bce", "parameters": {"seed": seed}},
        "train": {"steps": 1, "batch_size": 1000, "lr": 1.0},
        "privacy": noise | privacy,
    }
    right = patients.judge(simulate(prepare(from_mapping(tables))).params.numpy())
    return fmean(right[hospital] / PATIENTS[hospital] for hospital in range(4))


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.private_heart", description=__doc__)
    parser.add_argument("--runs", type=int, default=40)
    runs = parser.parse_args().runs
    torch.set_num_threads(1)
    print("| protected at epsilon 1 | accuracy |\n|---|---:|")
    with TemporaryDirectory() as folder:
        for name in PROTECTIONS:
            found = [accuracy(name, seed, Path(folder)) for seed in range(runs)]
            print(f"| {name} | {fmean(found):.3f} ± {stdev(found):.3f} |", flush=True)


if __name__ == "__main__":
    main()
