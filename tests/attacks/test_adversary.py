"""Attacking clients, with algorithms that do not know about attacks."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from p2pfl.attacks.updates import alie
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import Job
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.data.dataset import Shard
from p2pfl.errors import ComputeError
from p2pfl.learn.subset import frozen
from p2pfl.rounds.learner import Learner
from tests.matrix.places import in_memory, simulated

pytestmark = pytest.mark.slow
ATTACKERS = [9, 10]


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def setup(attack: dict[str, Any], course: str = "fedavg", rounds: int = 20, **tables: Any) -> Setup:
    """Digits and ten clients, two of which attack."""
    seats = {"seats": ATTACKERS} if attack else {}
    given = {
        "course": {"name": course, "rounds": rounds},
        "topology": {"n": 11},
        "train": {"lr": 0.3},
        "attack": seats | attack,
    }
    return prepare(from_mapping(given | tables))


def accuracy(outcome: Outcome) -> float:
    return outcome.rounds[-1].metrics["accuracy"]


@pytest.fixture(scope="module")
def clean() -> Outcome:
    return simulate(setup({}))


@pytest.mark.parametrize(
    "attack",
    [
        {"name": "sign-flip", "strength": 10.0},
        {"name": "ipm", "strength": 10.0},
        {"name": "ipm", "strength": 10.0, "knowledge": "all"},
    ],
    ids=lambda attack: "-".join(map(str, attack.values())),
)
def test_two_of_ten_ruin_a_mean(attack, clean: Outcome) -> None:
    assert accuracy(clean) > 0.9
    assert accuracy(simulate(setup(attack))) < accuracy(clean) - 0.2


def test_two_of_ten_ruin_gossip() -> None:
    honest = accuracy(simulate(setup({}, "dpsgd")))
    assert accuracy(simulate(setup({"name": "ipm", "strength": 10.0}, "dpsgd"))) < honest - 0.2


def test_a_backdoor_gets_into_a_mean_and_hardly_shows(clean: Outcome) -> None:
    outcome = simulate(setup({"name": "backdoor", "target": 7}))
    assert accuracy(outcome) > accuracy(clean) - 0.05
    assert outcome.rounds[-1].metrics["attack_success"] > 0.8
    innocent = simulate(setup({"name": "zero"}))
    assert "attack_success" not in innocent.rounds[-1].metrics


@pytest.mark.parametrize("course", ["fedrep", "scaffold", "entropysgd", "pushsum"])
def test_courses_that_train_in_ways_of_their_own_are_attacked_too(course: str) -> None:
    """Algorithms with frozen layers, control variates, single batches, and personal models."""
    attack = {"name": "ipm", "strength": 10.0, "knowledge": "all"}
    honest, attacked = (simulate(setup(some, course, rounds=4)).rounds[-1].metrics for some in ({}, attack))
    assert attacked["train_loss"] > honest["train_loss"] + 0.1


async def trained(learner: Learner) -> torch.Tensor:
    """The difference between a seat's trained model and the initial one."""
    start = learner.model.initial
    return ((await learner.fit(start, 0)).params - start).double()


@pytest.mark.parametrize("freezes", [False, True])
async def test_attackers_know_the_very_updates_of_honest_seats(freezes: bool) -> None:
    """Also if an algorithm trains only a part of the model."""
    attacked, honest = setup({"name": "alie", "knowledge": "all"}), setup({})
    names = frozenset(entry.name for entry in honest.model.layout.entries[:2]) if freezes else frozenset()
    model = frozen(honest.model, names).model

    async def update(of: Setup, seat: int) -> torch.Tensor:
        return await trained(replace(of.learner(seat, Inline()), model=model))

    updates = torch.stack([await update(honest, seat) for seat in range(1, 9)])
    for seat in range(1, 11):
        expected = alie(updates, 1.5) if seat in ATTACKERS else updates[seat - 1]
        torch.testing.assert_close(await update(attacked, seat), expected, atol=1e-7, rtol=1e-5)


class Slow(Inline):
    """Counts jobs, each of which takes a second. Can fail for the examples of one client."""

    def __init__(self, failing: Shard | None = None) -> None:
        super().__init__()
        self.jobs = 0
        self._failing = failing

    async def run(self, job: Job[Any]) -> Any:
        self.jobs += 1
        await asyncio.sleep(1.0)
        if self._failing is not None and torch.equal(job.shard.indices, self._failing.indices):
            raise ComputeError("out of memory")
        return await super().run(job)


async def test_what_all_attackers_need_is_computed_once_and_at_once() -> None:
    attacked, compute, loop = setup({"name": "min-max", "knowledge": "all"}), Slow(), asyncio.get_running_loop()
    async with asyncio.TaskGroup() as group:
        given_up = group.create_task(trained(attacked.learner(9, compute)))
        await asyncio.sleep(0.5)
        first, second = (group.create_task(trained(attacked.learner(seat, compute))) for seat in ATTACKERS)
        await asyncio.sleep(0.1)
        given_up.cancel()
    assert torch.equal(first.result(), second.result())
    assert compute.jobs == 9 + 2 + 8, "what was given up, two of their own, those that they watch"
    assert loop.time() == pytest.approx(1.6), "as fast as an honest client"


async def test_each_attacker_draws_noise_of_its_own() -> None:
    attacked = setup({"name": "gaussian"})
    first, second, again = [await trained(attacked.learner(seat, Inline())) for seat in (9, 10, 9)]
    assert torch.equal(first, again) and abs(torch.cosine_similarity(first, second, dim=0)) < 0.1


@pytest.mark.smoke
async def test_an_attacker_fails_as_others_do() -> None:
    attacked = setup({"name": "ipm", "knowledge": "all"})
    with pytest.raises(ComputeError, match="out of memory"):
        await trained(attacked.learner(9, Slow(failing=attacked.shards[3])))


async def test_running_statistics_stay_true() -> None:
    """A negative variance would turn every model into NaN, which is too easy to detect."""
    tables = {"model": {"name": "tests.attacks.test_adversary:Normalised"}}
    attacked, honest = setup({"name": "sign-flip", "strength": 1.0}, **tables), setup({}, **tables)
    size = honest.model.layout.trainable_numel
    wrong, true = [await trained(each.learner(9, Inline())) for each in (attacked, honest)]
    assert len(true) > size
    torch.testing.assert_close(wrong[:size], -true[:size], atol=1e-6, rtol=0)
    assert torch.equal(wrong[size:], true[size:])


class Normalised(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 10))


def test_who_learned_wrong_names_evaluates_by_the_true_ones() -> None:
    attacked, honest = setup({"name": "label-flip"}), setup({})
    liar, seat = attacked.learner(9, Inline()), honest.learner(9, Inline())
    assert liar.shard is not None and seat.shard is not None
    assert torch.equal(liar.shard.labels, 9 - seat.shard.labels)
    assert torch.equal(liar.measured.labels, seat.measured.labels)


@pytest.mark.parametrize("attack", ["gaussian", "alie", "backdoor"])
def test_hosts_and_simulation_agree(attack: str) -> None:
    tables = {"course": "fedavg", "rounds": 2, "model": {"name": "logistic"}}
    assert in_memory(setup({"name": attack}, **tables)) == simulated(setup({"name": attack}, **tables))
