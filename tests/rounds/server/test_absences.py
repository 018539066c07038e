"""A server that loses many of its clients, on virtual time."""

import asyncio

import pytest

from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.rounds.secure.masked_server import ModelShifted
from p2pfl.rounds.server.absences import MinimumLowered, RoundRepeated
from p2pfl.rounds.server.attempts import RoundRetried
from p2pfl.sim.devices import DeviceSpec
from p2pfl.topology.families import build
from tests.rounds.kit import Played

pytestmark = pytest.mark.slow


def played(away: dict[int, float | None], name: str = "fedavg", n: int = 5, **settings) -> Played:
    """A course whose clients are killed in round 2. `away`: seconds until each is back, by seat; None: never."""
    course = ALGORITHMS[name]
    found = Played(course, course.settings(rounds=6, **settings), build("star", n), devices=DeviceSpec(20.0))
    found.world.mortal = True

    async def leave(seat: int, seconds: float | None) -> None:
        while len(found.told(RoundStarted, 0)) < 2:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.01)
        found.world.kill(seat, for_good=seconds is None)
        if seconds is not None:
            await asyncio.sleep(seconds)
            await found.world.restart(seat)

    return found.play(*(leave(*each) for each in away.items()))


def updates(found: Played) -> list[int]:
    return [event.participants for event in found.told(RoundEnded, 0)]


@pytest.mark.parametrize("seconds", [(50, 55, 60, 70), (5, 35, 40, 45), (5, 6, 7, 40), (40, 42, 44)])
def test_an_outage_changes_no_bit_of_the_model(seconds):
    found = played(dict(enumerate(seconds, 1)))
    assert updates(found) == [4] * 6
    assert [event.round for event in found.told(RoundRepeated)] == [2]
    assert found.bytes == played({}).bytes


def test_clients_that_never_return_are_waited_for_once():
    found = played({1: 50, 2: 55, 3: None, 4: None})
    assert updates(found) == [4, 2, 2, 2, 2, 2]
    ends = [at for at, _, event in found.events if isinstance(event, RoundEnded)]
    assert ends[-1] - ends[1] < 30


def test_one_lost_client_is_no_outage():
    found = played({1: None})
    assert updates(found) == [4, 3, 3, 3, 3, 3]
    assert not found.told(RoundRepeated)


@pytest.mark.parametrize("more", [{}, {"rejoin_seconds": 2.0}, {"deadline_seconds": 20.0}, {"coordinator": "elect"}])
def test_min_clients_holds_in_every_round(more):
    assert updates(played({1: 500, 2: None}, min_clients=3, **more))[1:] == [3] * 5


@pytest.mark.parametrize("more", [{}, {"deadline_seconds": 20.0}, {"evaluate": "both"}])
def test_min_clients_waits_only_for_clients_that_can_return(more):
    found = played({1: 500, 2: None, 3: None}, min_clients=4, **more)
    assert updates(found) == [4, 2, 2, 2, 2, 2]
    assert found.told(MinimumLowered) == [MinimumLowered(4, 2)]


@pytest.mark.parametrize("away", [{1: 500}, {2: None}], ids=["one that trains", "the unseen one"])
@pytest.mark.parametrize("least", [3, 4])
def test_clients_that_never_train_do_not_count_for_min_clients(away, least):
    found = played(away, min_clients=least, unseen=0.25, evaluate="both")
    assert updates(found) == [3] * 6
    assert not found.told(MinimumLowered)


def test_an_asynchronous_server_waits_for_min_clients():
    found = played({1: 500}, "fedasync", min_clients=4)
    assert sum(at < 500 for at, _, event in found.events if isinstance(event, RoundEnded)) == 2


def test_a_secure_sum_of_too_few_clients_is_not_used():
    found = played({1: 500}, n=7, min_clients=6, privacy="secagg")
    assert updates(found) == [6] * 6
    assert "course.min_clients is 6" in found.told(RoundRetried)[0].reason
    assert not found.told(ModelShifted)  # so nothing was revealed


@pytest.mark.smoke
def test_a_client_that_returns_too_late_for_its_round_is_asked_again():
    assert updates(played({1: 0.5}, min_clients=4, rejoin_seconds=0.0)) == [4] * 6


@pytest.mark.parametrize("more", [{"deadline_seconds": 20.0}, {"rejoin_seconds": 0.0}])
def test_an_outage_repeats_no_round_with_a_deadline_or_without_a_rejoin_time(more):
    found = played({1: None, 2: None, 3: None}, **more)
    assert updates(found) == [4, 1, 1, 1, 1, 1]
    assert not found.told(RoundRepeated)


def test_a_server_with_a_client_left_ends_an_outage_although_nobody_returns():
    found = played({1: None, 2: None, 3: None})
    assert updates(found) == [4, 1, 1, 1, 1, 1]
    assert [event.round for event in found.told(RoundRepeated)] == [2]
