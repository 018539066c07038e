"""Measures `RecordNoise`. `accuracy`: its price on Fashion-MNIST. `audit`: a lower bound on its epsilon.

The audit follows M. Jagielski, J. Ullman, A. Oprea: "Auditing Differentially Private Machine Learning", NeurIPS 2020,
https://arxiv.org/abs/2006.07709. Each planted record (canary) moves a weight of its own, so each is an independent
trial. The command exits with 1 if a result is not the expected one.
"""

import argparse
import asyncio
import logging
import sys
import warnings
from collections.abc import Callable
from functools import cache
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from opacus import PrivacyEngine
from scipy.stats import beta
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.learn.noise.clipping import add_noise
from p2pfl.privacy import pld
from p2pfl.script import record_noise as records
from p2pfl.sim.loop import VirtualLoop
from tests.peer_protocol.members import Hosts

DELTA = 1e-5
BATCHES = 5  # in an epoch, so a batch has a fifth of the rows


@cache
def multiplier(epsilon: float, steps: int) -> float:
    return pld.noise_multiplier(epsilon, DELTA, 1 / BATCHES, steps)


def zero_model(inputs: int, outputs: int) -> nn.Linear:
    model = nn.Linear(inputs, outputs, bias=False)
    nn.init.zeros_(model.weight)
    return model


def with_opacus(model: nn.Module, data: TensorDataset, lr: float, noise_multiplier: float) -> Any:
    """Returns the model, the optimizer and the loader."""
    return PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr),
        data_loader=DataLoader(data, len(data) // BATCHES),
        noise_multiplier=noise_multiplier,
        max_grad_norm=1.0,
    )


# -- accuracy ----------------------------------------------------------------------------------------------------------

IMAGES, MEANS, SEEDS = 4000, 50, 3
TRAINING_POOL = 7000  # the learning rates were chosen on the 3,000 images that follow
TOLERANCE = 1.5


class Cell(NamedTuple):
    lr: float
    reference: float
    """The accuracy in percent of the same training in a plain loop with Opacus, without a group."""


CELLS = {
    1: {1: Cell(4, 74.4), 3: Cell(8, 77.1), 8: Cell(8, 77.1)},
    4: {1: Cell(4, 71.7), 3: Cell(8, 75.4), 8: Cell(8, 76.4)},
    8: {1: Cell(2, 68.2), 3: Cell(4, 73.7), 8: Cell(8, 76.1)},
}
"""By the number of sites and the epsilon."""


def features(images: Tensor) -> Tensor:
    """14 x 14 pixels. Each image is scaled by its own statistics, which costs no epsilon."""
    small = nn.functional.avg_pool2d(images.reshape(-1, 1, 28, 28), 2).flatten(1)
    return nn.functional.layer_norm(small, [196]) / 2


def trained(x: Tensor, y: Tensor, sites: int, epsilon: float, seed: int) -> Tensor:
    """The weights of the global model. Each round is one step."""
    chosen = np.random.default_rng(seed).permutation(len(x))[:IMAGES]

    def script() -> Tensor:
        with p2pfl.Group(masked=sites > 1) as group:
            own = chosen[group.index :: sites]
            bare = zero_model(196, 10)
            data = TensorDataset(x[own], y[own])
            model, optimizer, loader = with_opacus(bare, data, CELLS[sites][epsilon].lr, multiplier(epsilon, MEANS))
            noise = p2pfl.RecordNoise(optimizer, loader, epsilon, DELTA)
            for round in group.rounds(model, MEANS, noise=noise):
                images, labels = next(iter(noise.loader))
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(images), labels).backward()
                optimizer.step()
                round.average(weight=len(data))
                assert round.counted
        assert noise.steps == MEANS and 0.99 * epsilon < noise.spent <= epsilon
        return bare.weight.detach()

    return p2pfl.simulate(script, nodes=sites, seed=seed).results[0]


def accuracy(source: str) -> bool:
    data = load_dataset(DataSpec(source=source))
    pool = data.train.indices[:TRAINING_POOL]
    x, y = features(data.x[pool]), data.y[pool]
    test_x, test_y = features(data.x[data.test.indices]), data.y[data.test.indices]
    differences = []
    print("| sites | epsilon | accuracy | from | to | plain loop |\n|---:|---:|---:|---:|---:|---:|")
    for sites, cells in CELLS.items():
        for epsilon, cell in cells.items():
            models = [trained(x, y, sites, epsilon, seed) for seed in range(SEEDS)]
            found = [100 * ((test_x @ each.T).argmax(1) == test_y).float().mean().item() for each in models]
            figures = " | ".join(f"{each:.1f}" for each in (fmean(found), min(found), max(found), cell.reference))
            print(f"| {sites} | {epsilon} | {figures} |", flush=True)
            differences.append(abs(fmean(found) - cell.reference))
    return max(differences) <= TOLERANCE


# -- the audit ---------------------------------------------------------------------------------------------------------

STATED = 3.0
MIXED, NEW_LEDGER, LATE = "in mixed precision", "with a new ledger in each round", "made within each round"
CANARIES, ROUNDS, MEMBERS = 1000, 2, 3  # of one run, whose rounds are epochs
STEPS = ROUNDS * BATCHES
THRESHOLDS = np.arange(0.5, 4.5, 0.5)  # in standard deviations of the stated noise
RISK = 0.05 / (2 * 2 * len(THRESHOLDS))  # shared by two scores, two rates and all thresholds (Bonferroni)


class AuditedScript:
    """Row i is blank, or a canary whose gradient is 1 at weight i. The weights count how often each was drawn."""

    def __init__(self, planted: np.ndarray, seed: int, ledgers: Path | None, *, is_mixed: bool = False) -> None:
        """`ledgers`: None for Opacus alone."""
        self.is_mixed = is_mixed
        torch.manual_seed(seed)
        self.bare = zero_model(CANARIES, 1)
        data = TensorDataset(torch.diag(torch.from_numpy(planted).float()))
        lr = CANARIES / BATCHES  # undoes the division by the expected size of a batch
        self.model, self.optimizer, self.loader = with_opacus(self.bare, data, lr, multiplier(STATED, STEPS))
        self.noise = None
        if ledgers is not None:
            self.noise = p2pfl.RecordNoise(self.optimizer, self.loader, STATED, DELTA, privacy_ledgers=ledgers)

    def train(self) -> None:
        for (rows,) in self.loader:
            self.optimizer.zero_grad()
            with torch.autocast("cpu", torch.bfloat16, enabled=self.is_mixed):
                loss = -self.model(rows).mean()
            loss.backward()
            self.optimizer.step()


def weights_of(model: nn.Linear) -> np.ndarray:
    return model.weight.detach().numpy()[0].copy()


async def seen_by_auditor(make_script: Callable[[], AuditedScript], seed: int) -> np.ndarray:
    """The change of member 0, as member 1 computes it from its last global model.

    The other members return the model unchanged. That is the worst case, since their noise would hide the canaries too.
    """
    idle = {number: zero_model(CANARIES, 1) for number in range(1, MEMBERS)}
    script = make_script()  # from here on, only member 0 draws from torch's default generator

    async def program(group: p2pfl.Group, number: int) -> None:
        if number == 0:
            async for round in group.rounds(script.bare, ROUNDS, noise=script.noise):
                script.train()
                await round.average()
                assert round.counted
        else:
            async for round in group.rounds(idle[number], ROUNDS):
                await round.average()

    outcomes = await Hosts(MEMBERS, seed=seed, masked=True).run(program)
    assert not any(outcomes), outcomes
    assert script.noise is None or (script.noise.steps == STEPS and 0.99 * STATED < script.noise.spent <= STATED)
    return MEMBERS * weights_of(idle[1])


async def seen_beyond_budget(planted: np.ndarray, seed: int, folder: Path, way: str) -> np.ndarray:
    """The model of a site that tries to train for four budgets, with a new RecordNoise in each round.

    With `NEW_LEDGER`, each round is a restart on an empty ledger. Otherwise the loop is never given the noise.
    """
    seen = np.zeros(CANARIES)
    steps = []

    async def with_late_noise(group: p2pfl.Group, _: int) -> None:
        model = zero_model(CANARIES, 1)
        async for round in group.rounds(model, 4 * ROUNDS):
            script = AuditedScript(planted, seed, folder / "ledgers")
            script.train()
            steps.append(script.noise.steps)
            model.weight.data += script.bare.weight.data
            await round.average()
        seen[:] = weights_of(model)

    async def restarted(group: p2pfl.Group, _: int) -> None:
        script = AuditedScript(planted, seed, folder / f"ledgers{len(steps)}")
        async for round in group.rounds(script.bare, 100, noise=script.noise):
            script.train()
            steps.append(script.noise.steps)
            if steps[-1]:
                await round.average()
            seen[:] = weights_of(script.bare)
            raise InterruptedError

    for program in [restarted] * 4 * ROUNDS if way == NEW_LEDGER else [with_late_noise]:
        [outcome] = await Hosts(1, folder, masked=False).run(program)
        assert isinstance(outcome, InterruptedError | None), outcome
    assert sum(steps) == STEPS, steps
    return seen


def one_run(seed: int, has_record_noise: bool, way: str = "") -> np.ndarray:
    """Three rows: whether each canary was planted, its score, and its score without the replayed noise."""
    planted = np.random.default_rng().random(CANARIES) < 0.5
    with TemporaryDirectory() as folder, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        of_site, of_auditor = (Path(folder, name) if has_record_noise else None for name in ("site", "auditor"))
        if way in (NEW_LEDGER, LATE):
            seen = runner.run(seen_beyond_budget(planted, seed, Path(folder), way))
        else:
            seen = runner.run(
                seen_by_auditor(lambda: AuditedScript(planted, seed, of_site, is_mixed=way == MIXED), seed)
            )
        replay = AuditedScript(np.zeros(CANARIES), seed, of_auditor)
        for _ in range(ROUNDS):
            replay.train()
    return np.stack([planted, seen, seen - weights_of(replay.bare)])


def lower_bound(planted: np.ndarray, scores: np.ndarray) -> float:
    """Any test has a true positive rate of at most exp(epsilon) times its false positive rate, plus delta.

    Both rates get Clopper-Pearson bounds.
    """
    guesses = scores > THRESHOLDS[:, None] * multiplier(STATED, STEPS) * STEPS**0.5
    hits, false_alarms = guesses[:, planted].sum(1), guesses[:, ~planted].sum(1)
    least_true = np.nan_to_num(beta.ppf(RISK, hits, planted.sum() - hits + 1))
    most_false = np.nan_to_num(beta.isf(RISK, false_alarms + 1, (~planted).sum() - false_alarms), nan=1)
    return float(np.log(max(1, *((least_true - DELTA) / most_false))))


def audited(name: str, runs: int, *, has_record_noise: bool = True, share: float = 1.0, way: str = "") -> float:
    """`share`: plants a fault, with which RecordNoise adds only this part of the standard deviation that it charges."""
    with patch.object(records, "add_noise", lambda source, total, std: add_noise(source, total, share * std)):
        planted, *scores = np.hstack([one_run(seed, has_record_noise, way) for seed in range(runs)])
    direct, replayed = (lower_bound(planted > 0, each) for each in scores)
    noise = scores[0][planted == 0].std() / (multiplier(STATED, STEPS) * STEPS**0.5)
    print(f"| {name} | {noise:.3f} | {direct:.2f} | {replayed:.2f} |", flush=True)
    return max(direct, replayed)


def audit(runs: int) -> bool:
    print(f"Lower bounds on epsilon at 95 % confidence, from {runs * CANARIES:,} canaries. Each states {STATED:g}.")
    print("| training | noise, as a share of the stated | without the replay | with it |\n|---|---:|---:|---:|")
    sound = max(audited(f"RecordNoise {way}".strip(), runs, way=way) for way in ("", MIXED, NEW_LEDGER, LATE))
    alone = audited("Opacus alone", runs, has_record_noise=False)
    faulty = audited("RecordNoise with 0.4 of its noise", runs, share=0.4)
    return sound <= STATED < min(alone, faulty)


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.record_noise", description=__doc__)
    parser.add_argument("study", choices=("accuracy", "audit"))
    parser.add_argument("--data", default="fashion-mnist", help="a folder with the files of Fashion-MNIST")
    parser.add_argument("--runs", type=int, default=100, help="of a group, for each line of the audit")
    given = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)  # each run would warn of the simulation, or of Opacus alone
    warnings.filterwarnings("ignore", "Secure RNG turned off|Full backward hook is firing")
    is_expected = accuracy(given.data) if given.study == "accuracy" else audit(given.runs)
    sys.exit(0 if is_expected else 1)


if __name__ == "__main__":
    main()
