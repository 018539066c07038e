"""Budgets for single examples: plans, ledgers and limits, and the warnings before a run."""

import json
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.privacy_budgets import Budgets
from p2pfl.course.simulation.run import simulate
from p2pfl.course.status.budget import budget_answer, budget_status, budget_warning
from p2pfl.errors import PrivacySpent
from p2pfl.privacy import pld
from p2pfl.privacy.account import Account
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.privacy.ledger import Limit, PrivacyLedger
from p2pfl.privacy.plan import Sampling, example_plan
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.privacy.spent import Spent

pytestmark = pytest.mark.slow
HEART = str(Path(__file__).parents[1] / "published" / "heart.csv")
FEDAVG = {"name": "fedavg", "rounds": 3}
SPEC = PrivacySpec("ldp", epsilon=2.0, unit="example")
PLAN = example_plan(SPEC, 4, 5, Sampling(200, 20, 10))


def hospitals(privacy: dict[str, Any]) -> Setup:
    data = {"source": HEART, "label": "ill", "group": "hospital", "drop": ["test"], "standardise": False}
    course = {"topology": {"n": 5}, "data": data, "partition": {"scheme": "natural"}, "model": {"name": "logistic"}}
    return prepare(from_mapping(course | {"course": FEDAVG, "privacy": {"mode": "ldp", **privacy}}))


def test_each_site_finds_its_own_multiplier_for_the_same_epsilon() -> None:
    setup = hospitals({"epsilon": 1.0, "unit": "example"})
    plans = [setup.budgets.plan(seat) for seat in sorted(setup.shards, key=lambda seat: len(setup.shards[seat]))]
    assert plans[0].multiplier > 1.5 * plans[-1].multiplier
    assert all(0.99 < plan.total.epsilon(1e-5) <= 1.0 for plan in plans)
    assert budget_status(setup.budgets.account(0, None, "run"), 1, 3) is None


def test_the_ledger_keeps_the_steps_and_a_total_for_each_unit(tmp_path: Path) -> None:
    ledgers = HostLedgers(tmp_path, limit=Limit(5.0), example_limit=Limit(2.0, option="--example-epsilon-max"))
    with ledgers.of_data(1) as ledger:
        ledger.charge("whole", 0, Spent(1.0), 0.0, 1e-5)
        assert "steps" not in json.loads(ledger.path.read_text())  # as released versions write it
    with ledgers.of_data(1, unit="example") as ledger:
        for round in range(5):
            assert Account(ledger, PLAN, "first").charge_steps(round, 0.1, 10) == PLAN.multiplier
    with ledgers.of_data(1, unit="example") as ledger, ledgers.of_data(1) as whole:
        assert (ledger.spent, whole.spent) == (Spent(steps=(pld.Steps(0.1, PLAN.multiplier, 50),)), Spent(1.0))
        again = Account(ledger, PLAN, "second")
        assert "--example-epsilon-max" in budget_warning(again, 5)
        with pytest.raises(PrivacySpent, match="--example-epsilon-max"):
            again.charge_steps(0, 0.1, 10)


@pytest.mark.smoke
@pytest.mark.parametrize(("rate", "steps"), [(0.11, 10), (0.1, 11)])
def test_a_training_cannot_take_more_than_was_planned(rate: float, steps: int) -> None:
    account = Account(PrivacyLedger("data"), PLAN)
    with pytest.raises(PrivacySpent, match="planned"):
        account.charge_steps(0, rate, steps)
    assert not account.ledger.charges


def test_noise_that_drowns_the_signal_is_told_before_the_run() -> None:
    (whole,) = hospitals({"epsilon": 8.0}).noise_warnings
    assert "privacy.unit" in whole
    assert not hospitals({"epsilon": 1.0, "unit": "example"}).noise_warnings
    (tiny,) = hospitals({"epsilon": 0.02, "unit": "example"}).noise_warnings
    assert "privacy.epsilon" in tiny
    assert "privacy.unit" not in tiny
    many = {"topology": {"n": 101}, "model": {"name": "logistic"}, "privacy": {"mode": "cdp", "epsilon": 8.0}}
    assert not prepare(from_mapping(many | {"course": FEDAVG})).noise_warnings


@pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")
def test_a_server_that_trains_adds_noise_and_pays_like_every_site() -> None:
    def run(rounds: int, **privacy: Any) -> tuple[Setup, Any]:
        tables = {"course": FEDAVG | {"server_trains": True, "rounds": rounds}, "topology": {"n": 2}}
        noise = {"mode": "ldp", "unit": "example", "deterministic_noise": True, **privacy}
        train = {"steps": 1, "batch_size": 100, "lr": 1.0}
        setup = prepare(from_mapping(tables | {"model": {"name": "logistic"}, "train": train, "privacy": noise}))
        return setup, simulate(setup)

    setup, _ = run(3, epsilon=2.0)
    assert all(1.99 < setup.budgets.accounts[seat].spent.epsilon(1e-5) <= 2 for seat in (0, 1))
    setup, outcome = run(1, noise_multiplier=100.0)
    assert float((outcome.params - setup.model.initial).std()) == pytest.approx(0.5**0.5, rel=0.1)  # one noise: 0.5


def test_a_host_keeps_each_limit_for_its_own_unit(tmp_path: Path) -> None:
    ledgers = NodeOptions(privacy_ledgers=tmp_path, example_epsilon_max=1.0).ledgers
    budgets = Budgets(hospitals({"epsilon": 2.0, "unit": "example"}).budgets.plans).kept(ledgers)
    account = budgets.account(1, hospitals({"epsilon": 2.0}).shards[1], "run")
    with pytest.raises(PrivacySpent, match="--example-epsilon-max"):
        account.charge(0)
    budgets.close()
    assert [path.name for path in tmp_path.iterdir()] == ["examples-default.ledger"]


@pytest.mark.smoke
def test_totals_are_kept_apart_by_unit_and_limited_together(tmp_path: Path) -> None:
    ledgers = HostLedgers(tmp_path, example_limit=Limit((PLAN.each * 6).epsilon(1e-5), option="--example-epsilon-max"))
    shard, one = hospitals({"epsilon": 2.0}).shards[1], PLAN.each.epsilon(1e-5)

    def run(name: str, person: str, rounds: int) -> Any:
        with closing(Budgets({1: PLAN}, person=person).kept(ledgers)) as budgets:
            for round in range(rounds):
                budgets.account(1, shard, name).charge(round)
            return budgets.report()

    assert not run("rows", "", 1).other_units
    assert "person" not in json.loads((tmp_path / "examples-default.ledger").read_text())  # like a released line
    first = run("first", "patient", 1)
    assert (first.epsilon, first.other_units) == (one, {"": one})
    assert "single rows" in str(first) and "total" not in str(first)
    run("families", "family", 1)
    second = run("second", "patient", 2)
    assert (second.epsilon, second.other_units) == ((PLAN.each * 3).epsilon(1e-5), {"": one, "family": one})
    assert run("rows again", "", 1).epsilon == second.run_epsilon
    with pytest.raises(PrivacySpent, match="--example-epsilon-max"):
        run("new unit", "town", 1)


@pytest.mark.smoke
def test_the_status_claims_no_sum_of_units_for_persons() -> None:
    account = Account(PrivacyLedger("data"), PLAN, "persons", person="patient")

    def detail() -> str:
        facts: Any = SimpleNamespace(voided_by="", account=account, view="own", rounds=5)
        return budget_answer(facts, budget_status(account, 1, 5)).detail

    assert "each person" in detail()
    Account(account.ledger, PLAN, "rows").charge(0)
    assert "each person" not in detail()
