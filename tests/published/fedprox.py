"""FedProx' synthetic data, on which devices differ, and most of a round's devices are slow.

T. Li, A. K. Sahu, M. Zaheer, M. Sanjabi, A. Talwalkar, V. Smith: "Federated Optimization in Heterogeneous Networks",
MLSys 2020, https://arxiv.org/abs/1812.06127, section 5 and figure 1: synthetic(1, 1), logistic regression, 30 devices,
of which 10 train in each of 200 rounds, for 20 passes with batches of 10 and a learning rate of 0.01. A share of the 10
are stragglers, which have less time. FedAvg drops them. FedProx takes what they have done.

The paper has curves and no table. The figures here are what the authors' program (https://github.com/litian96/FedProx)
printed on the authors' data. They are kept in the folders `synthetic_1_1` and `log_synthetic` of
https://github.com/yahui624/FedAux_Experiment.

The authors' training data are not published, and were drawn without a seed. Their test data are, in
`data/synthetic_1_1/data/test/mytest.json`, and tell how many examples each device has. Our data are drawn in the same
way for devices of these sizes. So the figures differ from the published ones as much as two draws do. `by_hand` plays
the authors' program on our data, to tell what is due to the data.

`python -m tests.published.fedprox` plays the first 50 rounds on three draws. `--rounds 200` plays all of them,
`--stragglers 0.9` only a part of the table, and `--by-hand` the authors' program in place of p2pfl. The first 8 rounds
are played with the tests.

With 90 % stragglers, FedAvg trains on a single device in each round. So its loss in rounds 41 to 50 ranged from 0.53
to 5.84 on ten more draws.
"""

import argparse
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.data.files import read_npz
from p2pfl.learn.evaluation.evaluate import evaluate

Array = npt.NDArray[np.float32]

TESTS = (
    *(8, 18, 9, 17, 16, 50, 14, 9, 6, 19, 17, 6, 9, 6, 7),
    *(662, 6, 13, 7, 12, 8, 5, 6, 44, 6, 14, 31, 45, 8, 6),
)
"""Test examples of each of the authors' devices. They are a tenth of its examples, rounded up."""

FEATURES, CLASSES = 60, 10


@dataclass(frozen=True, slots=True)
class Found:
    """Means over the last ten rounds, or over all if there are fewer."""

    loss: float
    """Of the global model, over all training examples."""
    accuracy: float
    """Of the global model, on all test examples."""


PUBLISHED: Mapping[int, Mapping[tuple[float, str], Found]] = {  # after so many rounds, by the share of stragglers
    8: {
        (0.9, "FedAvg"): Found(2.457, 0.388),
        (0.9, "FedProx, mu 0"): Found(2.349, 0.453),
        (0.9, "FedProx, mu 1"): Found(2.224, 0.363),
    },
    50: {
        (0.0, "FedAvg"): Found(1.700, 0.563),
        (0.0, "FedProx, mu 1"): Found(0.879, 0.602),
        (0.5, "FedAvg"): Found(1.643, 0.551),
        (0.5, "FedProx, mu 0"): Found(1.716, 0.564),
        (0.5, "FedProx, mu 1"): Found(0.924, 0.580),
        (0.9, "FedAvg"): Found(3.852, 0.484),
        (0.9, "FedProx, mu 0"): Found(1.645, 0.567),
        (0.9, "FedProx, mu 1"): Found(0.888, 0.602),
    },
    200: {  # the authors' program does not print the last loss, so losses are those of rounds 190 to 199
        (0.0, "FedAvg"): Found(1.013, 0.653),
        (0.0, "FedProx, mu 1"): Found(0.623, 0.694),
        (0.5, "FedAvg"): Found(1.921, 0.613),
        (0.5, "FedProx, mu 0"): Found(1.079, 0.646),
        (0.5, "FedProx, mu 1"): Found(0.652, 0.671),
        (0.9, "FedAvg"): Found(3.570, 0.583),
        (0.9, "FedProx, mu 0"): Found(0.822, 0.687),
        (0.9, "FedProx, mu 1"): Found(0.645, 0.687),
    },
}


def draw(path: Path, seed: int, alpha: float = 1.0, beta: float = 1.0) -> None:
    """Write a data set synthetic(alpha, beta) for `data.source`.

    `alpha`: how much the devices' models differ; `beta`: how much their features do.
    """
    rng = np.random.default_rng(seed)
    models, centres = rng.normal(0, alpha, len(TESTS)), rng.normal(0, beta, len(TESTS))
    spread = np.arange(1, FEATURES + 1) ** -0.6  # a variance of j to the power of -1.2
    parts: dict[str, list[np.ndarray]] = {"x": [], "y": [], "groups": [], "x_test": [], "y_test": []}
    for device, tests in enumerate(TESTS):
        train = 9 * tests - 5
        middle = rng.normal(centres[device], 1, FEATURES)
        weights, bias = rng.normal(models[device], 1, (FEATURES, CLASSES)), rng.normal(models[device], 1, CLASSES)
        x = middle + spread * rng.normal(size=(train + tests, FEATURES))
        y = (x @ weights + bias).argmax(1)
        found = (x[:train], y[:train], np.full(train, device), x[train:], y[train:])
        for part, values in zip(parts.values(), found, strict=True):
            part.append(values)
    arrays = {name: np.concatenate(part) for name, part in parts.items()}
    np.savez(path, **{name: each.astype(np.float32) if name[0] == "x" else each for name, each in arrays.items()})


def played(algorithm: str, stragglers: float, source: Path, rounds: int = 200) -> Found:
    """The result of an algorithm on a data set."""
    if algorithm == "FedAvg":  # a device that is dropped might as well not have been drawn
        course = {"name": "fedavg", "fraction": round(10 * (1 - stragglers)) / len(TESTS)}
    else:
        course = {"name": "fedprox", "fraction": 10 / len(TESTS), "stragglers": stragglers, "mu": float(algorithm[-1])}
    config = from_mapping(
        {
            "course": {"rounds": rounds, **course},
            "topology": {"n": 1 + len(TESTS)},
            "data": {"source": str(source)},
            "partition": {"scheme": "natural"},
            "model": {"name": "logistic"},
            "train": {"epochs": 20, "batch_size": 10, "lr": 0.01},
        }
    )
    setup, losses = prepare(config), []

    def measure(round: int, params: torch.Tensor) -> None:
        if round > rounds - 10:
            losses.append(evaluate(params, setup.model, setup.dataset.train).loss)

    ended = simulate(setup, learned=measure).rounds[-10:]
    return Found(fmean(losses), fmean(done.metrics["accuracy"] for done in ended))


def by_hand(algorithm: str, stragglers: float, source: Path, rounds: int = 200) -> Found:
    """The same from plain numpy, with the devices that the authors' program draws in each round."""
    data = read_npz(source)
    x, x_test = (np.insert(data[name], 0, 1, axis=1) for name in ("x", "x_test"))
    y, y_test = np.eye(CLASSES, dtype=np.float32)[data["y"]], data["y_test"]
    devices = [(x[data["groups"] == device], y[data["groups"] == device]) for device in range(len(TESTS))]
    pull = 0.0 if algorithm == "FedAvg" else float(algorithm[-1])
    model = np.random.default_rng(0).uniform(-0.1, 0.1, (1 + FEATURES, CLASSES)).astype(np.float32)
    found = []
    for round_ in range(rounds):
        cohort = np.random.RandomState(round_).choice(len(TESTS), 10, replace=False)
        fast = np.random.RandomState(round_).choice(cohort, round(10 * (1 - stragglers)), replace=False)
        rng = np.random.default_rng(round_)
        mean, total = np.zeros_like(model), 0
        for device in fast if algorithm == "FedAvg" else cohort:
            passes = 20 if device in fast else int(rng.integers(1, 20))
            mean += len(devices[device][0]) * _trained(model, *devices[device], passes, pull, rng)
            total += len(devices[device][0])
        model = mean / total
        right = (x_test @ model).argmax(1) == y_test
        found.append((-np.log((_softmax(x @ model) * y).sum(1) + 1e-30).mean(), right.mean()))
    loss, accuracy = np.mean(found[-10:], axis=0)
    return Found(float(loss), float(accuracy))


def _trained(model: Array, x: Array, y: Array, passes: int, pull: float, rng: np.random.Generator) -> Array:
    order, start = rng.permutation(len(x)), model
    for _ in range(passes):
        for batch in np.split(order, range(10, len(order), 10)):
            slope = x[batch].T @ (_softmax(x[batch] @ model) - y[batch]) / len(batch)
            model = model - 0.01 * (slope + pull * (model - start))
    return model


def _softmax(scores: Array) -> Array:
    powers = np.exp(scores - scores.max(1, keepdims=True))
    shares: Array = powers / powers.sum(1, keepdims=True)
    return shares


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.published.fedprox", description=__doc__)
    parser.add_argument("--rounds", type=int, default=50, choices=list(PUBLISHED))
    parser.add_argument("--stragglers", type=float, nargs="+", default=[0.0, 0.5, 0.9], choices=[0.0, 0.5, 0.9])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="of the data")
    parser.add_argument("--by-hand", action="store_true", help="play the authors' program in place of p2pfl")
    options = parser.parse_args()
    torch.set_num_threads(1)
    play = by_hand if options.by_hand else played
    print("| stragglers | algorithm | training loss | ours | test accuracy | ours |\n|---:|---|---:|---:|---:|---:|")
    with TemporaryDirectory() as folder:
        sources = [Path(folder) / f"synthetic-{seed}.npz" for seed in options.seeds]
        for source, seed in zip(sources, options.seeds, strict=True):
            draw(source, seed)
        for (stragglers, algorithm), theirs in PUBLISHED[options.rounds].items():
            if stragglers in options.stragglers:
                ours = [play(algorithm, stragglers, source, options.rounds) for source in sources]
                losses = ", ".join(f"{each.loss:.2f}" for each in ours)
                accuracies = ", ".join(f"{each.accuracy:.3f}" for each in ours)
                cells = f"{theirs.loss:.2f} | {losses} | {theirs.accuracy:.3f} | {accuracies}"
                print(f"| {stragglers:.0%} | {algorithm} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
