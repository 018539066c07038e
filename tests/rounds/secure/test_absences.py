"""A masked course waits for a site that has not consented to being left out, with a server or an elected leader."""

import asyncio

import numpy as np
import pytest

from p2pfl.errors import ComputeError
from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.node.waits.pace import PeerPaceChanged
from p2pfl.rounds.privacy_names import PRIVACY
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.rounds.secure.masked_server import ModelShifted
from p2pfl.rounds.secure.scores import HiddenScores
from p2pfl.rounds.secure.scores_server import MetricsMissing
from p2pfl.rounds.server.exclusion import ClientExcluded
from p2pfl.rounds.server.founders import Founders
from p2pfl.sim.register import id_of, name_of
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.notices import NewcomerWaits, SiteAwaited
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.protocols.enlisting import ListedClient
from p2pfl.sums.protocols.secagg_client import Client
from tests.rounds.election.peers import peers
from tests.rounds.secure.ruled import Rules, ruled

pytestmark = pytest.mark.slow
COMMON = {"privacy": "secagg+consistency", "more": {"model": {"name": "logistic"}, "partition": {"holdout": 0.3}}}
STAR = COMMON | {"n": 5, "coordinator": "fixed", "server_trains": False}
ELECTED = COMMON | {"n": 4}
BOTH = pytest.mark.parametrize("settings", [STAR, ELECTED], ids=["star", "elected"])
VICTIM = 3
HOURS = 2 * 3600.0  # longer than every time limit


def sizes(course):
    return [each.participants for each in course.told(RoundEnded)]


def others(course):
    return set(range(course.world.n)) - {VICTIM}


def assert_same_model(course, settings):
    found, wanted = (np.frombuffer(each.model(1), np.float32) for each in (course, peers(**settings).run()))
    assert found == pytest.approx(wanted, abs=1e-5)


def moment(monkeypatch, owner, name, times):
    """An event that is set when the victim has called a method so often."""
    is_due, method, calls = asyncio.Event(), getattr(owner, name), []

    def noting(self, *given, **more):
        learner = getattr(self, "_learner", None)
        if (self.me if learner is None else id_of(learner.seat)) == id_of(VICTIM):
            calls.append(name)
        if len(calls) == times:
            is_due.set()
        return method(self, *given, **more)

    monkeypatch.setattr(owner, name, noting)
    return is_due


async def assert_named_soon(course):
    await asyncio.sleep(10)
    for seat in others(course):
        assert course.told(SiteAwaited, seat)[-1].sites == (name_of(VICTIM),)


@BOTH
def test_a_healthy_run_says_nothing_and_has_the_model_of_its_simulation(settings):
    course = ruled(**settings).run()
    assert not course.troubles and not course.told(SiteAwaited)
    assert course.model(1) == peers(**settings).run().model(1)


@pytest.mark.parametrize(
    ("settings", "privacy", "stage"),
    [
        *((STAR, privacy, "store_list") for privacy in PRIVACY[1:]),
        (STAR, "secagg", "_advertise"),
        (STAR | {"min_clients": 3, "exclude_after": 1, "rejoin_seconds": 0.0}, "secagg", "measure"),
        (ELECTED, "secagg", "_advertise"),
        (ELECTED, "secagg+consistency", "measure"),
    ],
)
@pytest.mark.parametrize("round", [1, 2])
def test_a_death_only_costs_time(settings, privacy, stage, round, monkeypatch):
    settings = settings | {"privacy": privacy}
    course, is_due = ruled(**settings), moment(monkeypatch, ListedClient, stage, round)

    async def story():
        await is_due.wait()
        course.world.kill(VICTIM)
        await assert_named_soon(course)
        await asyncio.sleep(900)
        await course.world.restart(VICTIM)

    assert sizes(course.run(story())) == [4, 4, 4]
    assert not course.told(AggregationLeft) and not course.told(ClientExcluded)
    assert all(each.is_needed for each in course.told(UpdateMissing))
    assert not any(each.pace == "not awaited" for each in course.told(PeerPaceChanged))
    assert_same_model(course, settings)


@pytest.mark.parametrize("settings", [STAR, ELECTED | {"privacy": "secagg"}], ids=["star", "elected"])
@pytest.mark.parametrize("stage", ["share", "receive", "reveal"])
@pytest.mark.parametrize("seconds", [1, 300])
def test_a_broken_link_only_costs_time(settings, stage, seconds, monkeypatch):
    course, is_due = ruled(**settings), moment(monkeypatch, Client, stage, 2)
    pairs = [(id_of(VICTIM), id_of(other)) for other in others(course)]

    async def story():
        await is_due.wait()
        for pair in pairs:
            course.world.memory.partition(*pair)
        await asyncio.sleep(seconds)
        for pair in pairs:
            course.world.memory.heal(*pair)

    assert sizes(course.run(story())) == [4, 4, 4]
    if not course.told(ModelShifted) or (stage, seconds) != ("reveal", 300):
        assert_same_model(course, settings)


@BOTH
@pytest.mark.parametrize("way", ["own consent", "leave-out"])
def test_the_others_go_on_only_with_consent(settings, way, monkeypatch):
    rules = Rules({VICTIM} if way == "own consent" else set())
    course, is_due = ruled(rules, **settings), moment(monkeypatch, ListedClient, "_advertise", 2)

    async def story():
        await is_due.wait()
        course.world.kill(VICTIM, for_good=True)
        for seat in sorted(others(course)) if way == "leave-out" else ():
            await asyncio.sleep(100)
            assert sizes(course) == [4]
            rules.leave_out(course.world, VICTIM, at=[seat])

    assert sizes(course.run(story())) == [4, 3, 3]
    assert bool(course.told(SiteAwaited)) == (way == "leave-out") and not course.told(AggregationLeft)


@BOTH
@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_a_sick_site_is_named_and_waited_for_beyond_all_limits(settings, fault, monkeypatch):
    settings = settings | {"exclude_after": 1}
    course, made_update, is_mended = ruled(**settings), PledgedTrainer.made_update, asyncio.Event()
    monkeypatch.setattr("p2pfl.rounds.server.attempts._SIMULATED_RETRIES", np.inf)

    async def sick(self, node, round, *given):
        if node.seat == VICTIM and round == 1 and not is_mended.is_set():
            if fault == "fails":
                raise ComputeError("the device is broken")
            await is_mended.wait()
        return await made_update(self, node, round, *given)

    async def story():
        await asyncio.sleep(HOURS if fault == "hangs" else 100)
        await assert_named_soon(course)
        is_mended.set()

    monkeypatch.setattr(PledgedTrainer, "made_update", sick)
    assert sizes(course.run(story())) == [4, 4, 4] and not course.told(ClientExcluded)
    assert fault == "fails" or not course.troubles


@BOTH
def test_the_first_sum_waits_for_all_sites_whatever_min_clients_says(settings):
    course = ruled(**settings, min_clients=3)

    async def story():
        while not course.world.alive(VICTIM):  # noqa: ASYNC110 - within the first instant, before any link
            await asyncio.sleep(0)
        course.world.kill(VICTIM)
        await asyncio.sleep(900)
        await course.world.restart(VICTIM)

    assert sizes(course.run(story())) == [4, 4, 4] and not course.told(UpdateMissing)


@BOTH
@pytest.mark.parametrize("consents", [False, True])
def test_a_newcomer_gets_the_model_and_adds_only_with_its_consent(settings, consents, monkeypatch):
    note = Founders._note

    async def without_victim(self, members):
        await note(self, members if self.exchange.rule.stance.founders else set(members) - {id_of(VICTIM)})

    monkeypatch.setattr(Founders, "_note", without_victim)
    rules = Rules()
    course = ruled(rules, **settings)

    def consent(seat, event):
        if consents and isinstance(event, RoundEnded):
            rules.by_seat[VICTIM].consent()
            course.world.seats[VICTIM].node.notify_change()

    course.on_event = consent
    found = sizes(course.run())
    assert (found[0], found[-1]) == (3, 3 + consents) and course.model(VICTIM) == course.model(1)
    assert course.troubles == [str(NewcomerWaits("state"))]


@BOTH
@pytest.mark.parametrize("stage", ["measure", "masked"])
@pytest.mark.parametrize("seconds", [0.5, 900])
def test_metrics_wait_too(settings, stage, seconds, monkeypatch):
    settings = settings | {"evaluate": "clients"}
    course, is_due = ruled(**settings), moment(monkeypatch, HiddenScores, stage, 2)

    async def story():
        await is_due.wait()
        course.world.kill(VICTIM)
        await asyncio.sleep(seconds)
        await course.world.restart(VICTIM)

    found, wanted = course.run(story()).told(RoundEnded), peers(**settings).run().told(RoundEnded)
    assert [each.metrics for each in found] == [pytest.approx(each.metrics, abs=1e-4) for each in wanted]
    assert not course.told(MetricsMissing)


def test_metrics_are_added_anew_if_a_restarted_site_has_forgotten_its_key(monkeypatch):
    course, measure, is_due = ruled(**STAR, rounds=1, evaluate="clients"), HiddenScores.measure, asyncio.Event()

    async def noting(self, *given):
        key = await measure(self, *given)
        if self._learner.seat == VICTIM:
            is_due.set()
        return key

    async def story():
        await is_due.wait()
        await asyncio.sleep(0.011)  # its key has arrived, and the list has not
        course.world.kill(VICTIM)
        await course.world.restart(VICTIM)

    monkeypatch.setattr(HiddenScores, "measure", noting)
    assert "client_loss" in course.run(story()).told(RoundEnded)[0].metrics


@pytest.mark.parametrize(("privacy", "evaluate"), [*((each, "none") for each in PRIVACY[1:]), ("secagg", "clients")])
def test_sites_refuse_a_server_that_leaves_one_out_of_a_later_sum(privacy, evaluate, monkeypatch):
    async def choose(self, ready):
        return frozenset(ready) - ({id_of(VICTIM)} if self._round else set())

    monkeypatch.setattr(Founders, "choose", choose)
    monkeypatch.setattr("p2pfl.rounds.server.attempts._SIMULATED_RETRIES", 2)
    course = ruled(**STAR | {"privacy": privacy, "rounds": 2, "evaluate": evaluate}).run()
    assert sizes(course) == [4, 0]
    assert [each.round for each in course.told(MetricsMissing)] == [2] * (evaluate == "clients")


def test_a_sum_of_metrics_counts_among_the_sums_of_a_site(monkeypatch):
    entered, enter = [], AbsenceRule.enter

    async def noting(self, members):
        entered.append(self.site)
        await enter(self, members)

    monkeypatch.setattr(AbsenceRule, "enter", noting)
    ruled(**STAR, rounds=1, evaluate="clients").run()
    assert entered.count(id_of(VICTIM)) == 2


def test_a_run_without_a_stored_list_waits_for_the_sites_of_its_last_sum():
    course = ruled(**STAR)
    has_ended_round = asyncio.Event()
    course.on_event = lambda seat, event: isinstance(event, RoundEnded) and has_ended_round.set()

    async def story():
        await has_ended_round.wait()
        for seat, disk in course.world.disks.items():
            course.world.kill(seat)
            for name in [name for name in disk.names() if "founders" in name]:
                await disk.delete(name)
        for seat in others(course):
            await course.world.restart(seat)
        await asyncio.sleep(900)
        await course.world.restart(VICTIM)

    assert sizes(course.run(story())) == [4, 4, 4]
