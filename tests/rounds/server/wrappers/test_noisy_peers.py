"""Noise in courses whose server trains too, fixed or elected: it is enough without the share of any one reader."""

import asyncio
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.link.memory.network import MemoryLink
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.world import World
from p2pfl.wire.codec import unpack
from p2pfl.wire.packet import Packet
from tests.course.hosting.kit import course, patients
from tests.rounds.election.peers import Peers

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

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


def peers(setup: Setup, examples_per_second: float = 20.0) -> Peers:
    devices, network = DeviceSpec(examples_per_second), NetworkSpec(latency_ms=10)
    return Peers(World(setup.topology.n, setup.roles, Inline(), network, devices, mortal=True, settings=NodeSettings()))


def at_message(run: Peers, round: int, tag: str, act: Callable[[], object]) -> Peers:
    """Act when the first message with this tag in this round has arrived."""
    waiting = [act]

    def watch(link: MemoryLink, packet: Packet) -> None:
        if waiting and len(run.told(RoundStarted)) == round and unpack(packet)[2].tag == tag:
            asyncio.get_running_loop().call_later(0.015, waiting.pop())

    run.world.memory.watch = watch
    return run


def author_dies(setup: Setup, round: int, tag: str) -> Peers:
    run = peers(setup)
    return at_message(run, round, tag, lambda: run.world.kill(0, for_good=True)).run()


@pytest.mark.parametrize(
    ("mode", "unit", "n", "coordinator", "variance"),
    [
        ("ddp", "node", 3, "fixed", 3 / 2),
        ("ddp", "node", 5, "fixed", 5 / 4),
        ("ddp", "example", 3, "fixed", 3 / 2),
        ("ldp", "node", 3, "fixed", 3),
        ("ddp", "example", 3, "elect", 3 / 2),
        ("ddp", "node", 5, "elect", 5 / 3),
        ("ldp", "node", 3, "elect", 3),
    ],
)
def test_a_sum_has_the_charged_noise_without_one_share(
    mode: str, unit: str, n: int, coordinator: str, variance: float
) -> None:
    setup = prepared(mode, n, unit, coordinator=coordinator)
    noise = simulate(setup).params - simulate(prepared(mode, n, unit, noise=1e-3)).params
    divisor = n if unit == "node" else sum(map(len, setup.shards.values())) / LR
    assert float(noise.std()) * divisor == pytest.approx(MULTIPLIER * CLIP * math.sqrt(variance), rel=0.04)
    assert charges(setup) == {seat: [0] for seat in range(n)}


@pytest.mark.parametrize(("server_trains", "variance"), [(True, 4 / 3), (False, 4 / 2)])
def test_the_noise_is_enough_after_the_author_has_died(server_trains: bool, variance: float) -> None:
    """Four clients are left. If the author had no examples, the noise is still planned for a death among them."""
    given = {"coordinator": "elect", "server_trains": server_trains}
    noisy, exact = (
        author_dies(prepared("ddp", 5, noise=noise, **given), 1, "Enlist").role(1, HoldsModel).params
        for noise in (MULTIPLIER, 1e-3)
    )
    found = float((noisy - exact).std()) * (4 + server_trains)
    assert found == pytest.approx(MULTIPLIER * CLIP * math.sqrt(variance), rel=0.04)


@pytest.mark.parametrize(
    ("mode", "unit", "tag", "updates", "charged"),
    [
        ("ldp", "node", "Update", [5, 4, 4, 4], [0, 1, 2, 3]),
        ("ldp", "node", "Endorse", [5, 5, 4, 4], [0, 1, 2, 3]),  # the peers hold the slices of the sum
        ("ldp", "example", "Train", [5, 4, 4, 4], [0, 1, 2, 3]),
        ("ddp", "node", "Enlist", [5, 4, 4, 4], [0, 1, 2, 3]),
        ("ddp", "example", "Share", [5, 4, 4, 4], [0, 1, 2, 3]),
        ("ddp", "example", "Mask", [5, 4, 4, 0], [0, 1, 1, 2]),  # the dead leader may have got these updates
        ("ddp", "node", "group/reveal", [5, 5, 4, 4], [0, 1, 2, 3]),  # the next leader finishes the sum
    ],
)
def test_a_dead_leader_costs_at_most_one_round_and_no_epsilon(
    mode: str, unit: str, tag: str, updates: list[int], charged: list[int]
) -> None:
    setup = prepared(mode, 5, unit, coordinator="elect", rounds=4)
    assert [each.participants for each in author_dies(setup, 2, tag).told(RoundEnded)] == updates
    for seat in range(1, 5):
        account = setup.budgets.accounts[seat]
        assert charges(setup)[seat] == charged
        assert account.spent.epsilon(1e-5) == pytest.approx(account.plan.total.epsilon(1e-5))


def test_too_few_peers_for_the_noise_wait_and_spend_nothing() -> None:
    setup = prepared("ddp", 5, coordinator="elect", rounds=4)
    run = peers(setup)

    async def story() -> None:
        await asyncio.sleep(0.5)
        for seat in (3, 4):
            run.world.kill(seat)
        await asyncio.sleep(300)
        assert charges(setup)[1] == [0]
        for seat in (3, 4):
            await run.world.restart(seat)

    assert [each.participants >= 4 for each in run.run(story()).told(RoundEnded)] == [True] * 4


def test_an_open_course_charges_each_peer_for_its_local_noise() -> None:
    tables = to_mapping(prepared("ldp", 4, coordinator="elect", rounds=3).config)
    setup = prepare(from_mapping(tables | {"topology": {"n": 4, "open": True, "least": 4}}))
    assert [each.participants for each in simulate(setup).rounds] == [4, 4, 4]
    assert charges(setup) == {seat: [0, 1, 2] for seat in range(4)}


def test_a_training_that_a_deposed_leader_has_begun_is_charged_once() -> None:
    """Seat 1 stays linked to both leaders, and the first withdraws its request."""
    setup = prepared("ldp", 5, "example", coordinator="elect", rounds=3)
    run = peers(setup, examples_per_second=0.5)

    def cut_off() -> None:
        for seat in (2, 3, 4):
            run.world.memory.partition(run.world.peer_id(0), run.world.peer_id(seat))
            run.world.memory.cut(run.world.peer_id(0), run.world.peer_id(seat))
            asyncio.get_running_loop().call_later(
                20, run.world.memory.heal, run.world.peer_id(0), run.world.peer_id(seat)
            )

    at_message(run, 2, "Train", cut_off).run()
    assert len(run.told(RoundStarted)) > 3
    assert charges(setup)[1] == [0, 1, 2]
    assert all(each.participants >= 4 for each in run.told(RoundEnded))


def test_the_step_is_the_mean_over_all_nodes_and_the_server() -> None:
    shared, local = (simulate(prepared(mode, 3, noise=1e-4)).params for mode in ("ddp", "ldp"))
    assert float((shared - local).norm()) < 0.02 * CLIP


@pytest.mark.parametrize(("mode", "unit"), [("ddp", "node"), ("ddp", "example"), ("ldp", "node")])
def test_the_epsilon_is_no_less_than_an_independent_accountant_finds(mode: str, unit: str) -> None:
    other = pytest.importorskip("dp_accounting", reason="needs dp-accounting: pip install dp-accounting")
    setup = prepared(mode, 3, unit, rounds=3, coordinator="elect")
    simulate(setup)
    exact = other.pld.PLDAccountant().compose(other.GaussianDpEvent(MULTIPLIER), 3).get_epsilon(1e-5)
    for account in setup.budgets.accounts.values():
        assert exact - 1e-3 <= account.spent.epsilon(1e-5) <= exact * (1.001 if mode == "ldp" else 1.15)


@pytest.mark.smoke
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
