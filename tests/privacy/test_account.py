from pathlib import Path

import pytest

from p2pfl.errors import PrivacySpent
from p2pfl.privacy.account import Account, PlanUsed
from p2pfl.privacy.ledger import Limit, PrivacyLedger
from p2pfl.privacy.plan import Plan, Sampling, example_plan, plan_of
from p2pfl.privacy.spec import PrivacySpec


def _plan(rounds: int = 10, **given: object) -> Plan:
    spec = PrivacySpec("cdp", noise_multiplier=2.0, **given)
    return plan_of(spec, 100, [(1.0,) * rounds])[0]


def test_a_round_that_is_played_again_is_paid_for_again() -> None:
    account = Account(PrivacyLedger("data"), _plan(), "run")
    for round in (0, 1, 1, 2):
        account.charge(round)
    assert account.ledger.spent.mu_squared == 1.0


@pytest.mark.parametrize("owner", [True, False])
@pytest.mark.parametrize("unit", ["node", "example"])
def test_the_epsilon_of_a_course_holds_across_restarts(unit: str, owner: bool, tmp_path: Path) -> None:
    spec = PrivacySpec("ldp", epsilon=3.0, unit=unit)
    plan = example_plan(spec, 4, 3, Sampling(100, 50, 2)) if spec.per_example else plan_of(spec, 4, [(1.0,) * 3])[0]
    for round in (0, 1, 1):
        with PrivacyLedger("data", tmp_path / "ledger", seat=1) as ledger:
            Account(ledger, plan, "run", owner).charge(round)
    with PrivacyLedger("data", tmp_path / "ledger", seat=1) as ledger:
        with pytest.raises(PlanUsed):
            Account(ledger, plan, "run", owner).charge(2)
        assert ledger.spent.epsilon(plan.delta) == pytest.approx(3.0, rel=0.01)
        Account(ledger, plan, "another run", owner).charge(0)


def test_a_round_that_costs_more_than_others_is_not_repeated_beyond_the_plan() -> None:
    (plan,) = plan_of(PrivacySpec("decor", epsilon=3.0), 4, [(3.0, 1.0, 1.0)])
    account = Account(PrivacyLedger("data"), plan, "run")
    account.charge(0)
    with pytest.raises(PlanUsed):
        account.charge(0)


def test_runs_with_the_same_data_share_a_budget() -> None:
    """T-D8, over runs."""
    plan, ledger = _plan(4, epsilon_max=5.0), PrivacyLedger("data")
    for round in range(4):
        Account(ledger, plan, "first").charge(round)
    second = Account(ledger, plan, "second")
    with pytest.raises(PrivacySpent, match="the privacy budget is spent: round"):
        for round in range(4):
            second.charge(round)
    assert ledger.spent.epsilon(plan.delta) <= 5.0


def test_the_hosts_own_limit_counts_too() -> None:
    plan = _plan(epsilon_max=50.0)
    account = Account(PrivacyLedger("data", limit=Limit(3.0)), plan, "run")
    with pytest.raises(PrivacySpent, match="of at most 3, at delta 1e-05, which is --epsilon-max of this host"):
        for round in range(10):
            account.charge(round)


@pytest.mark.parametrize("mechanism", ["independent", "tree"])
def test_nobody_takes_part_more_often_than_allowed(mechanism: str) -> None:
    plan = _plan(participations=2, mechanism=mechanism)
    owner, leader = (Account(PrivacyLedger("data"), plan, "run", owner=owner) for owner in (True, False))
    for round in (3, 5):
        owner.charge(round)
    with pytest.raises(PrivacySpent, match=r"taken part in 2 rounds, and privacy\.participations allows 2"):
        owner.charge(7)
    assert owner.ledger.spent == plan.total
    for round in range(8):
        leader.charge(round)  # contributions come from other clients


def test_a_tree_bounds_replays_too() -> None:
    account = Account(PrivacyLedger("data"), _plan(4, mechanism="tree"), "run")
    for round in range(4):
        account.charge(round)
    with pytest.raises(PrivacySpent):
        account.charge(3)


def test_a_tree_is_free_only_after_its_own_noise_was_paid_for() -> None:
    """The course chooses the name of a run. A run with much noise must not pay for one with little."""
    ledger = PrivacyLedger("data")
    loud, quiet = (
        plan_of(PrivacySpec("cdp", noise_multiplier=noise, mechanism="tree"), 100, [(1.0,) * 4])[0]
        for noise in (100.0, 1.0)
    )
    Account(ledger, loud, "run").charge(0)
    Account(ledger, quiet, "run").charge(1)
    assert ledger.spent.mu_squared == pytest.approx((loud.total + quiet.total).mu_squared)
