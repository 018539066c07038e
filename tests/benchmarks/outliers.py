"""Trains a small network among sites of which one has an accident, and among healthy sites that differ much.

`accidents` compares a real group with a hand-written FedAvg loop that leaves that site out while its accident lasts.
`healthy` counts false alarms. Both exit with 1 if a bound is missed. Fashion-MNIST needs
`apt-get install dataset-fashion-mnist`.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl import run_virtual
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from tests.peer_protocol.members import Hosts

ACCIDENTS = ("rate", "inputs", "variance", "weight")
MOST_BEHIND = 1.0  # points of accuracy
_BATCH = 32


@dataclass(frozen=True)
class Trial:
    """Site 0 has the accident."""

    source: str = "fashion-mnist"
    rows: tuple[int, ...] = (1000, 1000, 1000, 1000)
    rounds: int = 12
    steps: int = 10  # in a round; 0 for one epoch
    concentration: float = 1.0  # of the Dirichlet distribution of a site's classes
    optimizer: str = "Adam"
    is_weighted: bool = True
    warm_up: int = 0  # rounds
    accident: str = ""
    first_round: int = 0  # of the accident, which lasts to the end
    seed: int = 0


_UNEQUAL = Trial(rows=(3200, 100, 64, 32), steps=0)
HEALTHY = {
    "alike": Trial(concentration=100),
    "few classes each": Trial(concentration=0.05),
    "eight sites": Trial(rows=(2000, 1000, 500, 250, 120, 64, 32, 32), steps=0, concentration=0.1),
    "100 to 1 rows, same steps": replace(_UNEQUAL, steps=10),
    "100 to 1 rows, epochs": _UNEQUAL,
    "100 to 1 rows, epochs, warm-up": replace(_UNEQUAL, warm_up=5),
    "100 to 1 rows, epochs, weight=1": replace(_UNEQUAL, is_weighted=False),
    "warm-up": Trial(warm_up=5),
    "converged": Trial(rows=(10, 10, 10, 200), rounds=30, steps=5, concentration=0.1),
}


@cache
def _examples(source: str) -> tuple[tuple[Tensor, Tensor], ...]:
    """Those for training and those for testing."""
    dataset = load_dataset(DataSpec(source=source))
    parts = (dataset.batch(indices[:10_000]) for indices in (dataset.train_indices, dataset.test_indices))
    return tuple((x.flatten(1).float(), y) for x, y in parts)


class Site:
    def __init__(self, trial: Trial, number: int) -> None:
        self._trial = trial
        self._is_unlucky = number == 0
        self._random = np.random.default_rng([trial.seed, number])
        x, y = _examples(trial.source)[0]
        chances = (self._random.dirichlet(np.full(10, trial.concentration)) + 1e-9)[y]
        rows = self._random.choice(len(y), trial.rows[number], p=chances / chances.sum())
        self._x, self._y = x[rows], y[rows]
        torch.manual_seed(trial.seed)
        self.model = nn.Sequential(nn.Linear(x.shape[1], 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))
        self._optimizer = getattr(torch.optim, trial.optimizer)(self.model.parameters(), fused=True)

    def accident_in(self, round: int) -> str:
        return self._trial.accident if self._is_unlucky and round >= self._trial.first_round else ""

    def train(self, round: int) -> float:
        """Returns the weight."""
        trial = self._trial
        accident = self.accident_in(round)
        rate = {"Adam": 0.003, "SGD": 0.1}[trial.optimizer] * (100 if accident == "rate" else 1)
        self._optimizer.param_groups[0]["lr"] = rate * min(1, 0.001 + round / trial.warm_up if trial.warm_up else 1)
        for rows in self._random.integers(len(self._y), size=(trial.steps or len(self._y) // _BATCH, _BATCH)):
            self._optimizer.zero_grad()
            logits = self.model(self._x[rows] * (255 if accident == "inputs" else 1))
            functional.cross_entropy(logits, self._y[rows]).backward()
            self._optimizer.step()
        if accident == "variance":
            self.model[1].running_var.fill_(1e12)
        return 1e9 if accident == "weight" else len(self._y) if trial.is_weighted else 1

    def accuracy(self) -> float:
        """In percent, at the end."""
        x, y = _examples(self._trial.source)[1]
        with torch.no_grad():
            return 100 * float(self.model.eval()(x).argmax(1).eq(y).float().mean())


@cache
def by_hand(trial: Trial) -> float:
    """The accuracy of FedAvg without the site that has an accident."""
    sites = [Site(trial, number) for number in range(len(trial.rows))]
    for round in range(trial.rounds):
        trained = [(site.train(round), site.model.state_dict()) for site in sites if not site.accident_in(round)]
        total = sum(weight for weight, _ in trained)
        mean = {name: sum(weight / total * state[name] for weight, state in trained) for name in trained[0][1]}
        for site in sites:
            site.model.load_state_dict(mean)
    return sites[-1].accuracy()


class Outcome(NamedTuple):
    accuracy: float
    sat_out: int
    """Rounds, of all sites."""


def in_group(trial: Trial, **options: Any) -> Outcome:
    """`options`: those of `rounds`."""
    sat_out = []

    async def program(group, number):
        site = Site(trial, number)
        async for round in group.rounds(site.model, trial.rounds, **options):
            await round.average(weight=site.train(round.number))
            sat_out.append(not round.counted)
        return site.accuracy()

    accuracies = run_virtual(Hosts(len(trial.rows), seed=trial.seed, may_be_left_out=True).run(program))
    assert len(set(accuracies)) == 1, accuracies
    return Outcome(accuracies[0], sum(sat_out))


def accidents(base: Trial) -> Iterator[bool]:
    print("| optimizer | accident | from round | by hand | skip | skip, 8 bits | sat out |")
    print("|---|---|---:|---:|---:|---:|---:|")
    for first_round, accident in product((0, base.rounds // 2), ACCIDENTS):
        trial = replace(base, accident=accident, first_round=first_round)
        wanted = by_hand(replace(trial, accident=ACCIDENTS[0]))  # the same for all accidents
        wide, narrow = (in_group(trial, outliers="skip", bits=bits) for bits in (32, 8))
        cells = f"{wanted:.1f} | {wide.accuracy:.1f} | {narrow.accuracy:.1f}"
        print(f"| {trial.optimizer} | {accident} | {first_round + 1} | {cells} | {wide.sat_out}, {narrow.sat_out} |")
        yield min(wide.accuracy, narrow.accuracy) >= wanted - MOST_BEHIND


def healthy(base: Trial, bits: int) -> Iterator[bool]:
    print("| optimizer | sites | accuracy | sat out |\n|---|---|---:|---:|")
    for name, trial in HEALTHY.items():
        found = in_group(replace(trial, optimizer=base.optimizer, seed=base.seed), outliers="skip", bits=bits)
        print(f"| {base.optimizer} | {name} | {found.accuracy:.1f} | {found.sat_out} |")
        yield not found.sat_out


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.outliers", description=__doc__)
    parser.add_argument("study", choices=["accidents", "healthy"])
    parser.add_argument("--optimizers", nargs="+", choices=["Adam", "SGD"], default=["Adam", "SGD"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--bits", type=int, default=32, help="for the healthy sites")
    options = parser.parse_args(arguments)
    bounds_held: list[bool] = []
    for optimizer, seed in product(options.optimizers, options.seeds):
        base = Trial(optimizer=optimizer, seed=seed)
        bounds_held += accidents(base) if options.study == "accidents" else healthy(base, options.bits)
    return 0 if all(bounds_held) else 1


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.exit(main())
