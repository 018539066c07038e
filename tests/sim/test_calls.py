"""Clients that exist only while they answer give the run of clients that are dialled, asked and dismissed."""

import tracemalloc
from random import Random
from weakref import WeakSet

import pytest

from p2pfl.aggregators.mean import WeightedMean
from p2pfl.course.build import prepare
from p2pfl.course.building import setup as setups
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ComputeError, NoUpdates
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import UpdateMissing
from p2pfl.rounds.server.client import Outbox, Trainer
from p2pfl.sim import calls
from p2pfl.sim.calls import Switchboard
from tests.sweeps import sweep

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def all_clients_sleep(monkeypatch):
    monkeypatch.setattr(setups, "_ALL_AWAKE", 0)


def course(clients=12, **tables):
    usual = {
        "course": {"name": "fedavg", "rounds": 3},
        "topology": {"n": clients + 1},
        "partition": {"scheme": "bootstrap", "examples_per_client": 10},
        "model": {"name": "mlp", "hidden": [16]},
    }
    merged = {name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables}
    return prepare(from_mapping({"seed": 3, "data": {"source": "digits"}, **merged}))


def observed(setup):
    missing = []

    def told(seconds, seat, event):
        if isinstance(event, UpdateMissing):
            missing.append((seconds, str(event)))

    try:
        outcome = simulate(setup, told=told)
    except NoUpdates:
        return (sorted(missing),)
    totals = outcome.down_bytes, outcome.up_bytes, outcome.train_flops, outcome.hopeless
    return outcome.params.tolist(), outcome.rounds, totals, sorted(missing)


def assert_like_whole_nodes(setup, monkeypatch):
    assert setup.sleepers
    called = observed(setup)
    monkeypatch.setattr(Switchboard, "calls", lambda *_: None)
    assert called == observed(setup)
    return called


UNEQUAL = {
    "devices": {"spread": 1.0, "examples_per_second": 50},
    "network": {"latency_spread": 1, "bandwidth_spread": 1},
}
WORLDS = {
    "usual": {},
    "unequal": UNEQUAL,
    "jitter": UNEQUAL | {"network": {"jitter": 0.5}},
    "no delays": {"network": {"latency_ms": 0, "uplink_mbps": 0, "downlink_mbps": 0, "coordinator_mbps": 0}},
    "large models": UNEQUAL | {"model": {"hidden": [300]}},
    "a sample": {"course": {"fraction": 0.5, "evaluate": "both"}},
    "server trains": {"course": {"server_trains": True}},
    "compressed": {"compress": {"up": {"values": "uniform", "feedback": False}}},
    "quorum": UNEQUAL | {"course": {"quorum": 0.5}},
    "deadline": UNEQUAL | {"course": {"deadline_seconds": 0.3}},
    "deadline before the requests arrive": {"network": {"coordinator_mbps": 0.5}, "course": {"deadline_seconds": 0.6}},
    "requests outlast the goodbye": {"network": {"coordinator_mbps": 0.1}, "course": {"deadline_seconds": 1.5}},
    "offline": UNEQUAL | {"availability": {"online_seconds": 1, "offline_seconds": 0.5}},
    "lost links": UNEQUAL | {"network": {"loss_every_seconds": 1}},
}
SHORT_OF_UPDATES = {name for name in WORLDS if any(word in name for word in ("deadline", "goodbye", "offline", "lost"))}


@pytest.mark.parametrize("world", WORLDS)
def test_models_times_and_bytes_are_those_of_whole_nodes(world, monkeypatch):
    *_, missing = assert_like_whole_nodes(course(**WORLDS[world]), monkeypatch)
    assert bool(missing) == (world in SHORT_OF_UPDATES)


@pytest.mark.parametrize("seed", sweep(range(60), range(3)))
def test_mixed_worlds_give_the_run_of_whole_nodes(seed, monkeypatch):
    tables = {}
    for name in Random(seed).sample(sorted(WORLDS), 3):
        tables = {table: tables.get(table, {}) | WORLDS[name].get(table, {}) for table in tables | WORLDS[name]}
    assert_like_whole_nodes(course(**tables), monkeypatch)


def fail_in_seat_1(monkeypatch):
    train = Outbox.update

    async def update(self, *given, **named):
        if self._learner.seat == 1:
            raise ComputeError("no disk")
        return await train(self, *given, **named)

    monkeypatch.setattr(Outbox, "update", update)


def test_a_failing_client_is_reported_as_by_a_whole_node(monkeypatch):
    fail_in_seat_1(monkeypatch)
    *_, missing = assert_like_whole_nodes(course(), monkeypatch)
    assert len(missing) == 3
    assert all("seat 1" in reason and "no disk" in reason for _, reason in missing)


def test_a_role_that_cannot_be_made_ends_the_run_with_its_error(monkeypatch):
    setup = course()
    monkeypatch.setattr(Trainer, "__init__", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        simulate(setup)


@pytest.mark.smoke
def test_updates_do_not_wait_for_a_client_that_has_failed(monkeypatch):
    fail_in_seat_1(monkeypatch)
    waiting, place = [], WeightedMean.place

    def counted(self, *update):
        place(self, *update)
        waiting.append(len(self._early))

    monkeypatch.setattr(WeightedMean, "place", counted)
    simulate(course(60, course={"rounds": 1}))
    assert len(waiting) == 59
    assert max(waiting) < 30


def at_each_request(monkeypatch, note):
    train = Outbox.update

    def update(self, *given, **named):
        note(self)
        return train(self, *given, **named)

    monkeypatch.setattr(Outbox, "update", update)


def test_only_the_clients_at_work_have_roles(monkeypatch):
    roles, at_once, make = WeakSet(), [], Trainer.__init__
    monkeypatch.setattr(Trainer, "__init__", lambda self, *given: roles.add(self) or make(self, *given))
    monkeypatch.setattr(calls, "_WAVE", 20)
    at_each_request(monkeypatch, lambda outbox: at_once.append(len(roles)))
    simulate(course(200, course={"rounds": 1}, network={"coordinator_mbps": 100}))
    assert len(at_once) == 200
    assert 20 <= max(at_once) < 20 + 10, "a request takes 0.4 ms to leave, and a client 2 ms to train"


def test_a_client_that_waits_for_its_request_costs_less_than_3_kb(monkeypatch):
    sizes = []

    def measure(outbox):
        if tracemalloc.is_tracing():
            sizes.append(tracemalloc.get_traced_memory()[0])
            tracemalloc.stop()

    at_each_request(monkeypatch, measure)
    monkeypatch.setattr(calls, "_WAVE", 1)
    try:
        simulate(course(2000, course={"rounds": 1}), made=lambda server: tracemalloc.start())
    finally:
        tracemalloc.stop()
    assert 500 < sizes[0] / 2000 < 3000


@pytest.mark.parametrize("world", ["usual", "deadline", "offline", "lost links"])
def test_a_round_leaves_no_links_for_the_garbage_collector(world, monkeypatch):
    links, join, alive = WeakSet(), MemoryNetwork.join, []

    def noted(*ends):
        links.update(made := join(*ends))
        return made

    monkeypatch.setattr(MemoryNetwork, "join", noted)
    simulate(course(50, **WORLDS[world]), ended=lambda done: alive.append(len(links)))
    assert len(alive) == 3
    assert max(alive) < 10
