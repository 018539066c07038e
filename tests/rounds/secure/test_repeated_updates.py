"""An update that does not depend on the model enters only one masked sum, and no course waits for another for ever."""

from dataclasses import replace

import pytest

from p2pfl.node.events import AggregationFailed, CourseEnded, RoundEnded
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.server.attempts import RoundHeldUp
from tests.rounds.election.peers import peers

pytestmark = pytest.mark.slow


@pytest.fixture
def constant_at_seat_1(monkeypatch):
    """Seat 1 adds a constant to one weight, whose sum has few possible roundings."""
    real = Learner.fit

    async def fit(learner, params, *arguments, **options):
        result = await real(learner, params, *arguments, **options)
        trained = params.clone() if learner.seat == 1 else result.params.clone()
        trained[0] = params[0] + (1 if learner.seat == 1 else 0)
        return replace(result, params=trained)

    monkeypatch.setattr(Learner, "fit", fit)


@pytest.mark.parametrize("coordinator", ["elect", "fixed"])
def test_a_course_ends_soon_if_it_needs_an_update_that_is_always_the_same(constant_at_seat_1, coordinator):
    run = peers(n=3, rounds=20, privacy="secagg+consistency", evaluate="none", coordinator=coordinator).run()
    (failure,) = run.told(AggregationFailed)
    assert run.world.seats[1].node.name in failure.reason
    ended = run.told(CourseEnded, seat=0)[0]
    assert failure.round == ended.rounds < 20
    assert failure.reason in ended.reason and "--fresh" in ended.reason
    assert not run.told(RoundHeldUp)
    assert len({run.model(seat) for seat in range(3)}) == 1


def test_enough_other_clients_go_on_without_it(constant_at_seat_1):
    run = peers(n=5, rounds=8, privacy="secagg+consistency", evaluate="none").run()
    counts = [event.participants for event in run.told(RoundEnded)]
    assert len(counts) == 8 and set(counts) == {4, 5}
    assert not run.told(AggregationFailed)
