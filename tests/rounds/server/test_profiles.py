"""Clients tell their sizes and speeds if the course asks, and samplers use them from the first round on."""

import asyncio
import math
from collections import Counter
from random import Random

import pytest

from p2pfl.compute.inline import Inline
from p2pfl.compute.job import FitJob
from p2pfl.compute.speed import estimate_seconds
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.message_flow.check import check_course
from p2pfl.course.policy.disclosures import barred
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, ImpossibleValue, PolicyError
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.server.client_sampling import ClientRecord, SamplerSpec
from p2pfl.rounds.server.profiles import ClientProfile, FetchProfile
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import Sites, course, played

pytestmark = pytest.mark.slow
ASKS = {"ask": ["examples", "speed"], "sampler": f"{__name__}:largest", "fraction": 0.3, "rounds": 2}
UNEQUAL = {"partition": {"scheme": "lognormal"}, "devices": {"examples_per_second": 10.0}, "train": {"epochs": 2}}
TOLD: list[dict[int, ClientRecord]] = []


def largest(seats, told):
    TOLD.append(told)
    return [max(seats, key=lambda seat: told[seat].num_examples)]


@pytest.mark.parametrize("ask", [["examples", "speed"], ["examples"], ["speed"]])
@pytest.mark.parametrize("name", ["fedavg", "fedbuff"])
def test_the_first_draw_knows_what_the_course_asks_and_no_more(name, ask) -> None:
    TOLD.clear()
    settings = ASKS | {"ask": ask, "name": name} | ({"fraction": 1.0, "goal": 1} if name == "fedbuff" else {})
    setup = prepare(course(course=settings, **UNEQUAL))
    simulate(setup)
    for seat, shard in setup.shards.items():
        assert TOLD[0][seat].num_examples == len(shard) * ("examples" in ask)
        assert TOLD[0][seat].seconds == pytest.approx(2 * len(shard) / 10 * ("speed" in ask))


@pytest.mark.smoke
def test_a_deadline_that_begins_too_short_loses_no_answer() -> None:
    TOLD.clear()
    settings = ASKS | {"deadline": "adaptive", "deadline_seconds": 0.001, "min_clients": 1}
    simulate(prepare(course(course=settings, network={"latency_ms": 50.0})))
    assert all(TOLD[-1][seat].num_examples for seat in (1, 2, 3))


def test_a_client_that_claims_too_many_examples_counts_as_unknown() -> None:
    TOLD.clear()
    setup = prepare(course(**UNEQUAL))
    most = max(map(len, setup.shards.values()))
    simulate(prepare(course(course=ASKS | {"most_examples": most - 1}, **UNEQUAL)))
    assert {seat: each.num_examples for seat, each in TOLD[0].items()} == {
        seat: len(shard) % most for seat, shard in setup.shards.items()
    }


async def test_hosts_draw_as_a_simulation_does(tmp_path) -> None:
    config = course(course=ASKS, **UNEQUAL)
    models = await played(Sites(tmp_path, config), dict.fromkeys((1, 2, 3), ""), code=(ASKS["sampler"],))
    assert (await asyncio.to_thread(simulate, prepare(config))).params.equal(models[0])


async def test_a_host_measures_its_speed_after_a_first_batch() -> None:
    class Warming(Inline):
        start = 100.0

        async def run(self, job):
            seconds, self.start = self.start + job.examples / 4, 0.0
            await asyncio.sleep(seconds)

    learner = prepare(course(**UNEQUAL)).learner(1, Inline())
    job = FitJob(learner.model.initial, learner.model, learner.shard, learner.train, 0, 0)
    assert await estimate_seconds(Warming(), job) == pytest.approx(2 * len(learner.shard) / 4)


@pytest.mark.parametrize(
    ("name", "told", "share"),
    [
        ("responsiveness", [ClientRecord(1.0), ClientRecord(16.0)], 0.8),
        ("power-of-choice", [ClientRecord(0.0, 90), ClientRecord(0.0, 10)], 0.9),
        ("oort", [ClientRecord(1.0, 30), ClientRecord(3.0, 10)], 0.9),
        ("responsiveness", [ClientRecord(0.0, 90), ClientRecord(9.0, 10)], 0.5),
    ],
)
def test_samplers_use_the_answers_also_after_a_restart(name, told, share) -> None:
    before, sampler = (SamplerSpec(name, candidates=1).sampler() for _ in range(2))
    before.told |= dict(enumerate(told))
    sampler.resume(before.state())
    drawn = Counter(sampler.draw([0, 1], lambda seat: True, 1, Random(seed))[0] for seed in range(1500))
    assert drawn[0] / 1500 == pytest.approx(share, abs=0.04)


def test_groups_are_of_a_told_speed_until_one_is_observed() -> None:
    sampler = SamplerSpec("grouped", groups=2).sampler()
    sampler.told |= {seat: ClientRecord(1.0 + seat) for seat in range(8)}
    sampler.note(0, ClientRecord(99.0, 5))
    assert set(sampler.draw(range(8), lambda seat: True, 4, Random(0))) in ({1, 2, 3, 4}, {0, 5, 6, 7})


async def test_the_policy_decides_whether_they_leave(tmp_path) -> None:
    config = course(course=ASKS | {"sampler": "oort"})
    assert Reveals.PROFILE not in barred(Policy(), terms_of(config))
    assert Reveals.PROFILE in barred(Policy(), terms_of(course()))
    sites = Sites(tmp_path, config)
    async with sites.node("hub") as hub, sites.node("site") as node:
        await sites.enrol(hub)
        with pytest.raises(PolicyError):
            await sites.enrol(node, require="secure-sum")


@pytest.mark.parametrize(
    ("settings", "tables"),
    [
        ({"ask": ["name"]}, {}), ({"sampler": "uniform"}, {}), ({"privacy": "secagg"}, {}),
        ({"name": "hierarchical"}, {}), ({}, {"privacy": {"mode": "ldp", "epsilon": 8.0}}),
        ({}, {"train": {"function": "mine:train"}}),
    ],
)  # fmt: skip
def test_courses_that_cannot_ask(settings, tables) -> None:
    with pytest.raises(ConfigError, match=r"course\.ask"):
        course(course=ASKS | settings, **tables)


@pytest.mark.parametrize("values", [(-1, 1.0), (1, -1.0), (1, math.inf), (1, math.nan)])
def test_an_impossible_profile_is_no_message(values) -> None:
    with pytest.raises(ImpossibleValue):
        ClientProfile(*values)


def test_the_flow_of_messages_has_the_question_only_if_the_course_asks() -> None:
    asking, usual = (check_course(ALGORITHMS["fedavg"], each.course) for each in (course(course=ASKS), course()))
    assert not asking.problems
    assert set(asking.senders) - set(usual.senders) == {FetchProfile.tag}
