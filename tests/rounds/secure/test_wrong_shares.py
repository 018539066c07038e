"""Wrong shares in a course, with a server and among peers."""

import pytest

from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.rounds.election.finishing import SumTakenOver
from p2pfl.rounds.server.attempts import RoundRetried
from p2pfl.rounds.server.exclusion import ClientExcluded
from tests.rounds.election.peers import peers
from tests.rounds.election.test_finishing import dies_while_revealing
from tests.sums.session import signer
from tests.sums.wrong_shares import deal_wrongly, reveal_wrongly

pytestmark = pytest.mark.slow


def course(coordinator, privacy="secagg", n=4, rounds=2):
    return peers(n=n, privacy=privacy, rounds=rounds, coordinator=coordinator)


def seat(number):
    return lambda peer_id: peer_id == signer(number).peer_id


def name(run, number):
    return run.world.seats[number].node.name


@pytest.mark.parametrize("liar", [0, 2])
@pytest.mark.parametrize("coordinator", ["fixed", "elect"])
def test_the_model_is_that_of_an_honest_run(monkeypatch, coordinator, liar):
    honest = course(coordinator).run()
    reveal_wrongly(monkeypatch, seat(liar))
    run = course(coordinator).run()
    assert run.model(1) == honest.model(1)
    assert [event.peer for event in run.told(UpdateMissing)] == [name(run, liar)] * 2


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("fault", "privacy", "liar"), [(reveal_wrongly, "secagg+consistency", 0), (deal_wrongly, "secagg", 2)]
)
@pytest.mark.parametrize("coordinator", ["fixed", "elect"])
def test_only_one_sum_is_lost(monkeypatch, coordinator, fault, privacy, liar):
    """With consistency, all four shares are needed."""
    fault(monkeypatch, seat(liar))
    run = course(coordinator, privacy, rounds=3).run()
    (reason,) = {event.reason for event in run.told(RoundRetried)}
    assert {event.round for event in run.told(RoundRetried)} == {1}
    assert f": {name(run, liar)} has" in reason
    assert [event.peer for event in run.told(ClientExcluded)] == [name(run, liar)]
    assert [event.participants for event in run.told(RoundEnded)] == [3, 3, 3]


@pytest.mark.parametrize("liar", [0, 2])
def test_the_next_leader_names_the_sender(monkeypatch, liar):
    reveal_wrongly(monkeypatch, seat(liar))
    run = dies_while_revealing(monkeypatch, course("elect"), reached=1).run()
    assert [event.round for event in run.told(SumTakenOver)] == [2]
    assert [(event.round, event.peer) for event in run.told(UpdateMissing)] == [
        (1, name(run, liar)),
        (2, name(run, liar)),
    ]
