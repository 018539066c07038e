"""`p2pfl.simulate(roles=...)`: roles of the program beside those of the course."""

import asyncio
from collections import Counter
from typing import Any

import pytest

import p2pfl
from p2pfl import ConfigError, Message, MessageError, Node, Peer, Request
from p2pfl.course.building import setup as setups
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals

pytestmark = pytest.mark.slow
COURSES: dict[str, dict[str, Any]] = {
    "server": {},
    "elected": {"course.coordinator": "elect", "course.server_trains": True},
    "gossip": {"course.name": "dpsgd"},
    "open gossip": {"course.name": "dpsgd", "topology.open": True, "availability.replaced": 0.25},
}


class Beat(Message):
    pass


class Count(Request[Beat]):
    pass


class Heart:
    """Beats for ever, and counts the beats of others by their seats."""

    def __init__(self, heard: Counter[int | None]) -> None:
        self.heard = heard

    @Beat.handler
    def hear(self, beat: Beat, peer: Peer) -> None:
        self.heard[peer.seat] += 1

    async def run(self, node: Node) -> None:
        while True:
            await node.tell_all(node.peers, Beat())
            await asyncio.sleep(0.05)


def simulated(settings: dict[str, Any], **options: Any) -> p2pfl.Outcome:
    small = {"topology.n": 4, "model.name": "logistic", "data.subsample": 0.2, "network.latency_ms": 50}
    return p2pfl.simulate({"data": {"source": "digits"}}, settings=small | settings, rounds=4, **options)


@pytest.mark.parametrize("kind", COURSES)
def test_an_endless_role_is_heard_and_ends_with_the_course(kind: str) -> None:
    heard = Counter[int | None]()
    outcome = simulated(COURSES[kind], roles=lambda seat: [Heart(heard)])
    assert len(outcome.rounds) == 4 and heard.keys() >= {1, 2, 3}
    if kind != "open gossip":  # whose rounds depend on the times of arrival
        assert outcome.params.equal(simulated(COURSES[kind]).params)


def test_a_role_joins_a_method_on_tables(tmp_path: Any) -> None:
    (table := tmp_path / "ages.csv").write_text("age\n" + "".join(f"{age}\n" for age in range(200)))
    course = {"course": {"name": "statistics"}, "data": {"source": str(table)}, "network": {"latency_ms": 50}}
    heard = Counter[int | None]()
    outcome = p2pfl.simulate(course, settings={"topology.n": 4}, roles=lambda seat: [Heart(heard)])
    assert outcome.result and heard.keys() >= {1, 2, 3}


def test_clients_with_roles_stay_awake_and_the_others_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(setups, "_ALL_AWAKE", 0)
    heard, called = Counter[int | None](), list[int]()

    def roles(seat: int) -> list[Heart]:
        called.append(seat)
        if seat in (0, 2):
            return [Heart(heard)]
        return []

    sampled = {"topology.n": 7, "course.fraction": 0.5}
    assert simulated(sampled, roles=roles).params.equal(simulated(sampled).params)
    assert heard.keys() == {0, 2} and sorted(called) == [*range(7)]


def test_roles_are_made_anew_at_each_checkpoint() -> None:
    heard = list[Counter[int | None]]()

    def roles(seat: int) -> list[Heart]:
        heard.append(Counter())
        return [Heart(heard[-1])]

    outcome = simulated({}, roles=roles, start=Checkpoint(RunTotals(every=2)))
    assert len(heard) == 2 * 4 and all(heard)
    assert outcome.params.equal(simulated({}).params)


@pytest.mark.smoke
def test_the_course_goes_on_if_a_peer_lacks_the_role(caplog: pytest.LogCaptureFixture) -> None:
    class Asker:
        async def run(self, node: Node) -> None:
            [server] = await node.meet([0])
            await server.tell(Beat())
            await server.ask(Count())

    assert len(simulated({}, roles=lambda seat: [Asker()] * (seat == 1)).rounds) == 4
    assert "seat 1" in caplog.text and "Asker.run" in caplog.text


def test_an_error_names_its_role_and_its_seat() -> None:
    class Broken:
        async def run(self, node: Node) -> None:
            raise KeyError("battery")

    with pytest.raises(KeyError, match=r"Broken\.run at seat 2"):
        simulated({}, roles=lambda seat: [Broken()] * (seat == 2))


def test_a_tag_of_the_course_is_refused() -> None:
    class Train(Message, tag="p2pfl/Train"):
        pass

    class Station:
        @Train.handler
        def arrive(self, train: Train, peer: Peer) -> None: ...

    with pytest.raises(MessageError, match="same tag"):
        simulated({}, roles=lambda seat: [Station()])


@pytest.mark.parametrize("roles", [[Heart(Counter())], Heart, lambda seat: Heart(Counter())])
def test_roles_must_be_a_function_that_returns_a_list(roles: Any) -> None:
    with pytest.raises(ConfigError, match=r"^roles .*lambda seat"):
        simulated({}, roles=roles)
