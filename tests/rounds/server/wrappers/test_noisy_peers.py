"""Noise in courses whose server trains too, fixed or elected: it is enough without the share of any one reader."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest

from p2pfl.app.course.build import Setup, prepare
from p2pfl.app.course.config import from_mapping
from p2pfl.app.simulation.run import simulate
from p2pfl.errors import ConfigError
from tests.app.host.kit import course, patients

pytestmark = pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")

CLIP, MULTIPLIER, LR = 0.5, 2.0, 0.5


def prepared(mode: str, n: int, unit: str = "node", noise: float = MULTIPLIER, **settings: Any) -> Setup:
    sums = {"privacy": "secagg+consistency"} if mode == "ddp" else {}
    privacy = {"mode": mode, "unit": unit, "clip": CLIP, "noise_multiplier": noise, "deterministic_noise": True}
    tables = {
        "course": {"name": "fedavg", "rounds": 1, "server_trains": True, "evaluate": "none", **sums, **settings},
        "topology": {"n": n},
        "data": {"subsample": 0.1},
        "model": {"name": "mlp", "hidden": [64]},
        "train": {"lr": LR},
        "privacy": privacy,
    }
    return prepare(from_mapping(tables))


def charges(setup: Setup) -> dict[int, list[int]]:
    return {seat: [each.round for each in account.ledger.charges] for seat, account in setup.budgets.accounts.items()}


@pytest.mark.parametrize(
    ("mode", "unit", "n", "variance"),
    [("ddp", "node", 3, 3 / 2), ("ddp", "example", 3, 3 / 2), ("ddp", "node", 5, 5 / 4), ("ldp", "node", 3, 3)],
)
def test_a_sum_has_the_charged_noise_without_one_share(mode: str, unit: str, n: int, variance: float) -> None:
    setup = prepared(mode, n, unit)
    noise = simulate(setup).params - simulate(prepared(mode, n, unit, noise=1e-3)).params
    divisor = n if unit == "node" else sum(map(len, setup.shards.values())) / LR
    assert float(noise.std()) * divisor == pytest.approx(MULTIPLIER * CLIP * math.sqrt(variance), rel=0.04)
    assert charges(setup) == {seat: [0] for seat in range(n)}


def test_the_step_is_the_mean_over_all_nodes_and_the_server() -> None:
    shared, local = (simulate(prepared(mode, 3, noise=1e-4)).params for mode in ("ddp", "ldp"))
    assert float((shared - local).norm()) < 0.02 * CLIP


@pytest.mark.parametrize(("mode", "unit"), [("ddp", "node"), ("ddp", "example"), ("ldp", "node")])
def test_the_epsilon_is_no_less_than_an_independent_accountant_finds(mode: str, unit: str) -> None:
    other = pytest.importorskip("dp_accounting", reason="needs dp-accounting: pip install dp-accounting")
    setup = prepared(mode, 3, unit, rounds=3)
    simulate(setup)
    exact = other.pld.PLDAccountant().compose(other.GaussianDpEvent(MULTIPLIER), 3).get_epsilon(1e-5)
    for account in setup.budgets.accounts.values():
        assert exact - 1e-3 <= account.spent.epsilon(1e-5) <= exact * (1.001 if mode == "ldp" else 1.15)


def test_a_server_that_adds_all_noise_does_not_train() -> None:
    with pytest.raises(ConfigError, match=r"course\.server_trains"):
        prepared("cdp", 3)


def test_the_report_names_the_held_out_rows_that_choose_the_model(tmp_path: Path) -> None:
    for seat in range(4):
        patients(tmp_path / f"{seat}.csv", 60)
    data = {"labels": ["ill", "well"], "ranges": {"age": [0, 100], "pressure": [80, 200]}}
    for keep in ("best", "last"):
        settings, noise = {"rounds": 1, "server_trains": True, "keep": keep}, {"mode": "ldp", "epsilon": 8.0}
        setup = prepare(course(str(tmp_path / "{seat}.csv"), course=settings, data=data, privacy=noise))
        simulate(setup)
        assert ("held-out rows" in str(setup.report())) == (keep == "best")
