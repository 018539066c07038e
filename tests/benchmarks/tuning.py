"""Measures the methods of tuning: `python -m tests.benchmarks.tuning [branin] [bohb] [fedex] [fts]`.

In the studies on generated tables, the measured examples also guide the tuning. The methods follow these papers:

- `tpe`: Bergstra and others, 2011, https://papers.nips.cc/paper/4443-algorithms-for-hyper-parameter-optimization.
- `gp`: Snoek and others, 2012, https://arxiv.org/abs/1206.2944.
- `hyperband`: Li and others, 2018, https://arxiv.org/abs/1603.06560.
- `forest`: SMAC (Hutter and others, 2011). But it learns ranks, and takes the best of 1,000 random points instead of a
  local search.
- `bohb`: Falkner and others, 2018, https://arxiv.org/abs/1807.01774, with `tpe` instead of the paper's density model.
"""

import io
import math
import sys
from contextlib import redirect_stdout
from itertools import islice, product
from pathlib import Path
from statistics import mean, median, stdev
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import orjson

from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.course.tuning.forest import ForestGuide
from p2pfl.course.tuning.space import Point, Range, draws
from p2pfl.course.tuning.tpe import GaussianProcessGuide, Tpe

BRANIN = {"x": Range(-5.0, 10.0), "y": Range(0.0, 15.0)}
GUIDES = {"random": None, "tpe": Tpe, "forest": ForestGuide, "gp": GaussianProcessGuide}
SEEDS = range(10)


def branin(x: float, y: float) -> float:
    """Branin's function. Its least value is 0.398."""
    valley = y - 5.1 * x**2 / (4 * math.pi**2) + 5 * x / math.pi - 6
    return valley**2 + 10 * (1 - 1 / (8 * math.pi)) * math.cos(x) + 10


def least_branin(scheduler: str, seed: int) -> float:
    """The best of 30 trials, of which the first ten are random."""
    kind = GUIDES[scheduler]
    told: list[tuple[Point, float]] = []
    for trial, drawn in enumerate(islice(draws(BRANIN, seed), 30), 1):
        point = kind(BRANIN, seed).propose(trial, told) if kind and trial > 10 else drawn
        told.append((point, -branin(**point)))
    return -max(merit for _, merit in told)


def spread(values: list[float]) -> str:
    """The mean and its standard error."""
    return f"{mean(values):.3f} ± {stdev(values) / math.sqrt(len(values)):.3f}"


def study_branin() -> None:
    for name in GUIDES:
        found = [least_branin(name, seed) for seed in SEEDS]
        print(f"{name}: median {median(found):.3f}, worst {max(found):.3f}", flush=True)


def best_loss(scheduler: str, seed: int) -> float:
    """The test loss of the best trial of a search on digits."""
    course = "digits --topology.n 3 --course.rounds 9 --train.epochs 1 --data.subsample 0.2 --metric loss --json"
    over = "--over train.lr=0.001..10 --over train.momentum=0..0.95 --over train.weight_decay=0.00001..0.1"
    with TemporaryDirectory() as folder, redirect_stdout(io.StringIO()) as said:
        main(["tune", *f"{course} {over} --eta 2 --scheduler {scheduler} --seed {seed} --runs".split(), folder])
    return float(orjson.loads(said.getvalue().splitlines()[-1])["metrics"]["loss"])


def study_bohb() -> None:
    plain, guided = ([best_loss(name, seed) for seed in SEEDS] for name in ("hyperband", "bohb"))
    gains = [a - b for a, b in zip(plain, guided, strict=True)]
    print(f"hyperband {spread(plain)}, bohb {spread(guided)}, gain {spread(gains)}")
    print(f"bohb is better in {sum(gain > 0 for gain in gains)} seeds, worse in {sum(gain < 0 for gain in gains)}")


def two_halves(folder: Path, seed: int, apart: float = 10.0, **course: object) -> Config[Any]:
    """Eight clients with one task. The inputs of four are larger, so they need a rate `apart` times lower.

    Each half has columns of its own, so the model must learn from both.
    """
    rng = np.random.default_rng(seed)
    truth = rng.normal(size=10)
    for seat in range(9):
        x, large = rng.normal(size=(200, 10)), seat % 2
        columns = np.zeros((200, 20))
        columns[:, 10 * large : 10 * large + 10] = x * (apart**0.5 if large else 1)
        labels = x @ truth + rng.normal(size=200) > 0
        header = ",".join([*(f"x{n}" for n in range(20)), "y"])
        np.savetxt(folder / f"{seat}.csv", np.c_[columns, labels], "%.4g", ",", header=header, comments="")
    return from_mapping({
        "seed": seed, "course": {"evaluate": "clients", **course}, "topology": {"n": 9},
        "data": {"source": str(folder / "{seat}.csv"), "label": "y", "standardise": False},
        "partition": {"scheme": "own", "holdout": 0.3}, "model": {"hidden": []},
        "train": {"lr": 0.3, "batch_size": 8, "epochs": 1},
    })  # fmt: skip


def compare_on_halves(courses: dict[str, dict[str, object]]) -> None:
    """Print the clients' last held-out loss for each course, and its difference to the first."""
    losses: dict[str, list[float]] = {name: [] for name in courses}
    for seed, (name, course) in product(SEEDS, courses.items()):
        with TemporaryDirectory() as folder:
            config = two_halves(Path(folder), seed, evaluate_every=course["rounds"], **course)
            losses[name].append(simulate(prepare(config)).rounds[-1].metrics["client_loss"])
    first = next(iter(losses.values()))
    for name, found in losses.items():
        print(f"{name}: {spread(found)}, difference {spread([a - b for a, b in zip(found, first, strict=True)])}")


def study_fedex() -> None:
    tried = {"rounds": 40, "over": {"lr": [0.01, 0.1, 1.0, 10.0]}}
    plain = {f"fedavg, {rounds} rounds": {"name": "fedavg", "rounds": rounds} for rounds in (40, 10)}
    courses = {"fedex": {"name": "fedex", **tried}, "personal": {"name": "fedex", "personal": True, **tried}}
    compare_on_halves({**courses, "pfedhpo": {"name": "pfedhpo", **tried}, **plain})


def study_fts() -> None:
    over = {"lr": [0.001 * 2**n for n in range(14)], "weight_decay": [0.0, 0.001, 0.01, 0.1, 1.0]}
    for apart in (1.0, 10.0):
        tried = {"name": "fts", "rounds": 6, "over": over, "apart": apart}
        compare_on_halves({f"alone, rates {apart:g} times apart": {**tried, "alone": 6}, "fts": tried})


STUDIES = {"branin": study_branin, "bohb": study_bohb, "fedex": study_fedex, "fts": study_fts}

if __name__ == "__main__":
    for study in sys.argv[1:] or STUDIES:
        STUDIES[study]()
