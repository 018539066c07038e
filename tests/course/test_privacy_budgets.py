from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.course.config import from_mapping
from p2pfl.course.privacy_budgets import Budgets, budgets_of
from p2pfl.data.dataset import Shard
from p2pfl.errors import ConfigError, PrivacySpent
from p2pfl.learn.noise.distributed import Distributed
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.privacy.ledger import Limit
from p2pfl.topology.families import build
from tests.rounds.kit import dataset


def budgets(n: int = 6, family: str = "ring", **privacy: Any) -> Budgets | None:
    config = from_mapping({"course": {"name": "dpsgd", "rounds": 3}, "privacy": privacy})
    return budgets_of(config, build(family, n), range(n))


def shard(*rows: int) -> Shard:
    return Shard(dataset(), torch.tensor(rows))


def test_plain_courses_have_none() -> None:
    assert budgets() is None


def test_a_coordinator_has_the_plan_of_its_clients() -> None:
    config = from_mapping(
        {"course": {"name": "fedavg", "rounds": 3, "weights": "equal"}, "privacy": {"mode": "cdp", "epsilon": 2.0}},
        check=False,
    )
    found = budgets_of(config, build("star", 5), range(1, 5))
    assert found.plans[0] == found.plans[1]
    assert not found.account(0, None, "run").owner
    assert found.account(1, shard(1, 2), "run").owner
    assert found.account(1, shard(1, 2), "run") is found.account(1, None, "other")


@pytest.mark.parametrize(("mode", "files"), [("ldp", 0), ("cdp", 1)])
def test_a_coordinator_without_noise_has_nothing_to_report(tmp_path: Path, mode: str, files: int) -> None:
    config = from_mapping(
        {"course": {"name": "fedavg", "rounds": 3, "weights": "equal"}, "privacy": {"mode": mode, "epsilon": 2.0}},
        check=False,
    )
    found = budgets_of(config, build("star", 5), range(1, 5)).kept(HostLedgers(tmp_path))
    found.account(0, None, "run")
    assert (found.report() is None) == (mode == "ldp")
    assert len(list(tmp_path.iterdir())) == files
    found.close()


def test_shares_of_noise_are_those_of_the_model_and_of_the_cohort() -> None:
    course = {"name": "fedavg", "rounds": 3, "weights": "equal", "privacy": "secagg", "quorum": 0.8}
    course["secagg"] = {"bits": 20}
    config = from_mapping({"course": course, "privacy": {"mode": "ddp", "noise_multiplier": 2.0}}, check=False)
    found = budgets_of(config, build("star", 11), range(1, 11), 650)
    assert set(found.plans) == set(range(11))
    assert found.plans[3].total == Distributed(650, 8, 1.0, 2.0, 20, 0.1, 0.05).cost() * 3


def test_all_seats_have_noise_for_the_one_that_is_worst_off() -> None:
    """In a chain, the ends have one neighbour, which may be curious."""
    found = budgets(family="chain", mode="decor", epsilon=2.0)
    assert found.plans[0].total.epsilon(1e-5) == pytest.approx(2.0)
    assert found.plans[2].total.epsilon(1e-5) < 2.0
    assert found.plans[0].multiplier == found.plans[2].multiplier


def test_noise_that_cancels_needs_links_both_ways() -> None:
    with pytest.raises(ConfigError, match=r"privacy\.mode is 'decor', which needs links in both directions"):
        budgets(n=8, family="one-peer-exponential", mode="decor", epsilon=2.0)


def test_a_neighbour_always_knows_the_noise_that_it_shares() -> None:
    """A course that counts on no colluders has the noise of one that counts on one."""
    none, one = (budgets(n=8, family="full", mode="decor", epsilon=2.0, colluders=colluders) for colluders in (0, 1))
    assert none.plans[0].multiplier == one.plans[0].multiplier
    assert none.plans[0].total.epsilon(1e-5) == pytest.approx(2.0)


def played(folder: Path, run: str, data: Shard, rounds: int = 3, seat: int = 0, name: str = "default") -> Budgets:
    found = budgets(mode="ldp", noise_multiplier=1.0, epsilon_max=10.0).kept(HostLedgers(folder, name))
    try:
        for round in range(rounds):
            found.account(seat, data, run).charge(round)
    finally:
        found.close()
    return found


def test_all_runs_go_on_with_one_ledger_whatever_part_of_the_data_they_draw(tmp_path: Path) -> None:
    """The seed of a course draws the part. It gives no new budget."""
    assert played(tmp_path, "one", shard(1, 2)).report().rounds == 3
    with pytest.raises(PrivacySpent):
        played(tmp_path, "two", shard(1, 3))
    assert played(tmp_path, "two", shard(1, 3), name="other").report().rounds == 3
    assert {path.name for path in tmp_path.iterdir()} == {"data-default.ledger", "data-other.ledger"}


def test_a_course_counts_each_node_of_one_host_by_itself(tmp_path: Path) -> None:
    """Five processes in one folder, each with its part of the data, play a course whose limit one of them reaches."""
    reports = [played(tmp_path, "one", shard(seat), seat=seat).report() for seat in range(5)]
    assert {(report.rounds, report.epsilon) for report in reports} == {(3, reports[0].epsilon)}


def test_a_host_has_a_limit_of_its_own_at_a_delta_of_its_own(tmp_path: Path) -> None:
    """The course's delta makes its epsilon small, and does not change what the host allows."""
    loose = budgets(mode="ldp", noise_multiplier=1.0, delta=0.1)
    found = loose.kept(HostLedgers(tmp_path, limit=Limit(4.0)))
    paying = found.account(0, shard(1), "run")
    assert paying.plan.total.epsilon(0.1) < 4.0
    try:
        with pytest.raises(PrivacySpent, match=r"epsilon 4\.377 of at most 4, at delta 1e-05, which is --epsilon-max"):
            paying.charge(0)
    finally:
        found.close()


def test_a_host_adds_all_its_nodes_up(tmp_path: Path) -> None:
    ledgers = HostLedgers(tmp_path, limit=Limit(6.0))
    one, other = (budgets(mode="ldp", noise_multiplier=1.0).kept(ledgers) for _ in range(2))
    one.account(1, shard(1), "run").charge(0)
    with pytest.raises(PrivacySpent, match=r"1 other nodes of this run share it: .* its own --privacy-data"):
        other.account(2, shard(2), "run").charge(0)
    one.close()
    other.close()


def test_a_host_refuses_noise_that_everybody_can_subtract(tmp_path: Path) -> None:
    found = budgets(mode="ldp", noise_multiplier=1.0, deterministic_noise=True)
    with pytest.raises(ConfigError, match=r"privacy\.deterministic_noise is true"):
        found.kept(HostLedgers(tmp_path))
