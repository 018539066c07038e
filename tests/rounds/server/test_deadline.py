"""An adaptive deadline finds the time that rounds need, and loses no round on the way."""

import asyncio
import doctest
from functools import cache
from unittest.mock import patch

import pytest

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.node.events import UpdateMissing
from p2pfl.rounds.server import deadline
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.deadline import AdaptiveDeadline, DeadlineDoubled
from p2pfl.rounds.server.exclusion import ClientExcluded
from tests.benchmarks.deadline import phones
from tests.course.hosting.kit import Sites, played

pytestmark = pytest.mark.slow
ADAPTIVE = {"name": "fedavg", "rounds": 12, "deadline": "adaptive", "deadline_seconds": 0.1, "min_clients": 3}


def config(tables=(), **settings):
    """Three clients, whose training takes about ten seconds."""
    usual = {"topology": {"n": 4}, "data": {"subsample": 0.1}, "model": {"name": "logistic"}}
    speeds = {"examples_per_second": 5.0, "coordinator_examples_per_second": 5.0}
    return from_mapping({"course": ADAPTIVE | settings, "devices": speeds, **usual, **dict(tables)})


def deadlines(outcome):
    return [done.metrics["deadline_seconds"] for done in outcome.rounds]


def test_the_rule() -> None:
    assert not doctest.testmod(deadline).failed
    for start, taken, then in (
        (1000, [1, 8, 2, 4, 3], 12),
        (1000, [1] * 4, 1000),
        (5, [0] * 5, 0.1),
        (0.05, [0] * 5, 0.05),
    ):
        found = AdaptiveDeadline(start)
        for seconds in taken:
            found.met(seconds)
        assert found.seconds == then


@pytest.mark.parametrize("settings", [{}, {"server_trains": True, "min_clients": 4}, {"name": "scaffold"}])
def test_a_short_start_is_doubled_and_costs_no_update(settings) -> None:
    events = []
    outcome = simulate(prepare(config(**settings)), told=lambda seconds, seat, event: events.append(event))
    first = [event.seconds for event in events if isinstance(event, DeadlineDoubled) and event.round == 1]
    assert first == [0.1 * 2**times for times in range(1, 8)]
    assert deadlines(outcome)[:5] == [12.8] * 5
    assert 10 < deadlines(outcome)[5] <= 12.8 * 0.9
    assert not any(isinstance(event, ClientExcluded) for event in events)
    assert outcome.params.equal(simulate(prepare(config(deadline="fixed", deadline_seconds=0, **settings))).params)


def test_a_client_beyond_the_minimum_is_late_and_does_not_lengthen_it() -> None:
    events, slow = [], {"nodes": {"3": {"train": {"epochs": 20}}}}
    setup = prepare(config(slow, min_clients=2, deadline_seconds=15.0, rounds=2))
    assert deadlines(simulate(setup, told=lambda seconds, seat, event: events.append(event))) == [15, 15]
    assert [event.round for event in events if isinstance(event, UpdateMissing)] == [1, 2]


def test_a_resumed_run_goes_on_with_its_deadline() -> None:
    whole = simulate(prepare(config(deadline_seconds=1000.0)))
    part = simulate(prepare(config(deadline_seconds=1000.0, rounds=7)))
    resumed = simulate(prepare(config(deadline_seconds=1000.0)), start=part.end)
    assert deadlines(resumed)[-5:] == deadlines(whole)[-5:]
    assert len(set(deadlines(whole))) == 3


async def test_hosts_commit_it_with_the_round(tmp_path) -> None:
    course = config(deadline_seconds=1000.0, rounds=6)
    sites = Sites(tmp_path, course)
    await played(sites, dict.fromkeys((1, 2, 3), ""))
    async with sites.node("hub") as hub:
        last = (await sites.enrol(hub)).kept.journal.last()
    assert (last.state["clients.deadline"], last.state["clients.good_rounds"]) == (0.1, 1)


@pytest.mark.smoke
@pytest.mark.parametrize(
    "settings",
    [
        {"deadline": "quick"}, {"deadline_seconds": 0}, {"min_clients": 0}, {"name": "fedbuff"},
        {"name": "hierarchical"}, {"privacy": "secagg"},
        {"tables": {"privacy": {"mode": "ldp", "epsilon": 8.0}}},
    ],
)  # fmt: skip
def test_courses_that_cannot_have_it(settings) -> None:
    with pytest.raises(ConfigError, match=r"course\.deadline is"):
        config(**settings)


@cache
def good_deadline() -> float:
    """The shortest deadline with which each round of phones.toml reaches its quorum: the longest wait for one."""
    gather = Clients.gather
    waits = []

    async def timed(*arguments):
        began = asyncio.get_running_loop().time()
        expired = await gather(*arguments)
        waits.append(asyncio.get_running_loop().time() - began)
        return expired

    with patch.object(Clients, "gather", timed):
        outcome = phones(evaluate="none")
    assert {done.participants for done in outcome.rounds} == {80}, "the quorum"
    return max(waits)


@pytest.mark.parametrize("factor", [0.01, 100])
def test_phones_end_within_a_factor_of_two_of_a_good_deadline(factor: float) -> None:
    good = good_deadline()
    outcome = phones(deadline="adaptive", deadline_seconds=good * factor, evaluate="none")
    assert good / 2 <= deadlines(outcome)[-1] <= good * 2
