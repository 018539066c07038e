"""Compares the algorithms for clients with different models, on digits: `python -m tests.benchmarks.architectures`.

Six clients have MLPs of three kinds. A figure is the accuracy of their final models on the common test part.

The public images come from the same distribution as the clients' data, which favours distillation.
"""

import argparse
import sys
from collections.abc import Mapping
from statistics import fmean, pstdev
from typing import Any

import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.evaluation.evaluate import evaluate

COURSES: Mapping[str, Mapping[str, Any]] = {
    "local": {"name": "local"},
    "FedAvg by architecture": {"name": "feddf", "distil_lr": 1e-30},  # such a step changes no float32
    "fedmd": {"name": "fedmd"},
    "feddf": {"name": "feddf"},
}


def accuracy(course: Mapping[str, Any], seed: int, rounds: int) -> float:
    """The mean over the clients, in percent."""
    tables = {
        "seed": seed,
        "course": {**course, "rounds": rounds, "evaluate": "none"},
        "topology": {"n": 7},
        "data": {"public": 0.209},  # 300 images
        "partition": {"scheme": "dirichlet", "alpha": 0.5},
        "train": {"epochs": 2},
        "nodes": {"2,5": {"model": {"hidden": [128]}}, "3,6": {"model": {"hidden": [64, 64]}}},
    }
    setup = prepare(from_mapping(tables))
    outcome, test = simulate(setup), setup.dataset.test
    found = (evaluate(outcome.own.get(seat, outcome.params), setup.at(seat).model, test) for seat in setup.shards)
    return 100 * fmean(each.figures["accuracy"] for each in found)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=30)
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name, course in COURSES.items():
        found = [accuracy(course, seed, options.rounds) for seed in range(options.seeds)]
        sys.stdout.write(f"| {name} | {fmean(found):.1f} ± {pstdev(found):.1f} |\n")


if __name__ == "__main__":
    main()
