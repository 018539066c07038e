"""One site's accident stops that site, and with outliers="skip" it stays out of the mean."""

import asyncio
import math
from collections import Counter
from typing import NamedTuple

import numpy as np
import pytest

from p2pfl import InvalidTree, PeerUnreached, Policy, PolicyError, Trouble
from p2pfl.node.spread.spreader import Spreader
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.peer_protocol.calls.outlier_news import HostSitsOut, RoundSatOut
from p2pfl.peer_protocol.calls.step_maker import StepMaker, StepRetried
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.sums.known_hosts import HostsUnverified
from p2pfl.sums.sliced import slicing
from tests.node.kit import Log
from tests.peer_protocol.members import Hosts, consenting, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]

SHAPE = (64, 80)  # it gets fewer bits, and only a sample is checked
PARTS = {"rate": "parameters", "variance": "buffers", "weight": "weight", "nan": "numbers", "overflow": "numbers"}
WAYS = {
    "masked": ({}, {}),
    "momentum": ({}, {"momentum": 0.9}),
    "overlap": ({}, {"overlap": True}),
    "8 bits": ({}, {"bits": 8}),
    "plain": ({"masked": False}, {}),
    "plain overlap": ({"masked": False}, {"overlap": True, "momentum": 0.5}),
}


def first_model():
    return {"running_var": np.ones(8, np.float32), "w": np.zeros(SHAPE, np.float32)}


def train(model, number, round, accident=""):
    """Returns the weight."""
    own, shared = np.random.default_rng([number, round]), np.random.default_rng(round)
    step = 0.01 * (own.standard_normal(SHAPE) + shared.standard_normal(SHAPE))
    model["w"] += {"rate": 100, "nan": math.nan, "overflow": 1e32, "huge": 1e24}.get(accident, 1) * step
    model["running_var"] += 0.01 * own.random(8)
    if accident == "variance":
        model["running_var"][3] = 1e12
    return 1e9 if accident == "weight" else 100 + number


def fedavg(rounds, absent, sites=4):
    """`absent`: the pairs of a site and a round that are left out."""
    common = first_model()
    for round in range(rounds):
        models = {
            n: {name: leaf.copy() for name, leaf in common.items()} for n in range(sites) if (n, round) not in absent
        }
        weights = [train(model, number, round) for number, model in models.items()]
        common = {name: np.average([each[name] for each in models.values()], 0, weights) for name in common}
    return common


class Ending(NamedTuple):
    model: dict
    counted: list[bool]
    troubles: list[Trouble]


def script(accidents, rounds=3, weights=None, **options):
    """`accidents`: by site and round. `weights`: those that differ from the usual ones, by site."""

    async def program(group, number):
        log = Log(group.node)
        model = first_model()
        counted = []
        async for round in group.rounds(model, rounds, **options):
            await asyncio.sleep(1)
            weight = train(model, number, round.number, accidents.get((number, round.number), ""))
            await round.average((weights or {}).get(number, weight))
            counted.append(round.counted)
        troubles = [each for each in log.of(Trouble) if not isinstance(each, PeerUnreached | MeansCounted)]
        return Ending(model, counted, troubles)

    return program


def kinds(ending):
    return [type(each) for each in ending.troubles]


def assert_models(endings, wanted, tolerance=1e-5):
    for ending in endings:
        for name, leaf in wanted.items():
            np.testing.assert_allclose(ending.model[name], leaf, atol=tolerance)


def pairings(accidents):
    """Each accident with masks, and each other way with one accident. The rest is left to `make test-all`."""
    for at, way in enumerate(WAYS):
        for number, accident in enumerate(accidents):
            is_chosen = way == "masked" or number == at % len(accidents)
            yield pytest.param(way, accident, marks=() if is_chosen else pytest.mark.full)


# -- the stop ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", WAYS)
async def test_a_first_update_that_its_mean_shows_to_be_ruinous_stops_its_site(way):
    async def program(group, number):
        model = {"w": np.ones(SHAPE, np.float32)}
        async for round in group.rounds(model, 3, **options):
            model["w"] += np.random.default_rng(number).standard_normal(SHAPE) * (1000 if number == 2 else 0.1)
            await round.average()

    group_options, options = WAYS[way]
    hosts = Hosts(4, **group_options)
    for number in range(4):
        hosts.start(number, program)
    with pytest.raises(PolicyError, match=r"ruined the global model.*large_update"):
        await hosts.tasks[2]
    assert [each.rules for each in await hosts.outcomes()] == [("large_update",)] * 4


def sparse(model, number, round, _):
    rows = np.random.default_rng([number, round]).integers(len(model["w"]), size=6)
    model["w"][rows] += 1


def balanced(model, number, round, _):
    """The mean's change shrinks to nothing, and a small site's stays."""
    goal = np.random.default_rng(number).standard_normal(model["w"].shape)
    model["w"] += 0.9 * (goal - model["w"])


def warming(model, number, round, _):
    rate = min(1, 1e-4 + round / 3)
    model["w"] += rate * np.random.default_rng([number, round]).standard_normal(model["w"].shape)


def by_epochs(model, number, round, weight):
    model["w"] += weight * np.random.default_rng([number, round]).standard_normal(model["w"].shape) / 1e3


def fitted(model, number, round, _):
    """All but one site have learnt their data after two rounds."""
    rate = 1 if number == 0 or round < 2 else 1e-3
    model["w"] += rate * np.random.default_rng([number, round]).standard_normal(model["w"].shape)


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize(
    ("step", "weights", "options"),
    [
        (sparse, [1, 1, 1, 1], {}),
        (balanced, [1, 100, 100, 100], {"bits": 4}),
        (warming, [1, 1, 1, 0], {"momentum": 0.9}),
        (by_epochs, [50, 2, 1, 1], {"bits": 8}),
        (fitted, [1, 1, 1, 1], {}),
    ],
)
@pytest.mark.parametrize("masked", [True, False])
async def test_healthy_sites_get_no_warning_and_sit_nothing_out(step, weights, options, masked):
    async def program(group, number):
        model = {"w": np.zeros((4000, 16) if step is sparse else SHAPE, np.float32)}
        async for round in group.rounds(model, 6, outliers="skip" if masked else "warn", **(options if masked else {})):
            step(model, number, round.number, weights[number])
            await round.average(weights[number])
            assert round.counted == bool(weights[number])

    hosts = Hosts(4, masked=masked)
    assert await hosts.run(program) == [None] * 4
    assert not hosts.told(RoundSatOut)


# -- sitting out -------------------------------------------------------------------------------------------------------


@consenting
@pytest.mark.smoke
@pytest.mark.parametrize(("way", "accident"), list(pairings(list(PARTS))))
async def test_an_outlier_sits_out_and_the_rest_is_as_if_it_had_no_weight(way, accident):
    group_options, options = WAYS[way]
    hosts = Hosts(4, **group_options)
    is_overlapped = "overlap" in options
    endings = await hosts.run(script({(2, 4): accident}, 7, outliers="skip", **options))
    firsts = (HostSitsOut, HostSitsOut, RoundSatOut, HostSitsOut)
    assert [kinds(each) for each in endings] == [[first] for first in firsts]
    assert endings[2].troubles[0].excess.part == PARTS[accident]
    assert endings[0].troubles[0] == HostSitsOut(4, "host2") and not hosts.told(StepRetried)
    if is_overlapped:  # the next training is lost too, and `counted` tells of the round before
        assert endings[2].counted[1:] == [True] * 4 + [False, True]
        assert all(np.abs(each.model["w"]).max() < 0.3 and each.model["running_var"].max() < 2 for each in endings)
    else:
        assert endings[2].counted == [True] * 4 + [False, True, True]
    if not options or "bits" in options:
        assert_models(endings, fedavg(7, {(2, 4)}), 0.02 if options else 1e-5)


@consenting
async def test_with_overlap_the_outlier_adds_no_zeros_after_it_has_loaded_the_whole_model():
    endings = await Hosts(4).run(script({(2, 1): "nan"}, 6, outliers="skip", overlap=True))
    assert endings[2].counted[1:] == [True, False, False, True, True]


@consenting
@pytest.mark.parametrize("road", ["whole", "sliced", "spread"])
async def test_the_leader_sits_out_without_a_pause_and_is_in_the_next_call(road, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if road == "sliced" else math.inf)
    monkeypatch.setattr(Spreader, "are_many", lambda *_: road == "spread")

    async def program(group, number):
        model = first_model()
        clock = asyncio.get_running_loop().time
        seconds = []
        async for round in group.rounds(model, 3, outliers="skip"):
            began = clock()
            await round.average(train(model, number, round.number, "huge" * (group.is_leader and round.number > 0)))
            seconds.append(clock() - began)
            assert await group.sum(1) == 4
        return model, max(seconds[1:]) / seconds[0]

    hosts = Hosts(4, latency=0.01)
    ends = await hosts.run(program)
    (sat_out,) = hosts.told(RoundSatOut)
    assert sat_out.round == 1
    assert {type(each) for each in hosts.troubles} <= {RoundSatOut, HostSitsOut, MeansCounted}
    assert len(hosts.told(HostSitsOut)) == 3 and max(ratio for _, ratio in ends) < 2.5
    np.testing.assert_allclose(ends[1][0]["w"], fedavg(3, {(0, 1), (0, 2)})["w"], atol=1e-5)


@consenting
@pytest.mark.parametrize("masked", [True, False])
async def test_an_outlier_is_found_behind_a_larger_one(masked):
    endings = await Hosts(6, masked=masked).run(script({(1, 1): "huge", (4, 1): "rate"}, outliers="skip"))
    assert_models(endings, fedavg(3, {(1, 1), (4, 1)}, sites=6))


@consenting
async def test_a_weight_that_a_policy_would_refuse_sits_out():
    hosts = Hosts(5, policy=Policy(require="secure-sum"))
    assert_models(await hosts.run(script({(1, 1): "weight"}, outliers="skip")), fedavg(3, {(1, 1)}, sites=5))


@pytest.mark.parametrize("masked", [True, False])
async def test_a_healthy_round_takes_the_same_messages_with_skip(masked):
    async def messages(outliers):
        tags = Counter()

        def watch(link, packet):
            if packet.said and hosts.groups and min(group.step for group in hosts.groups.values()) == 1:
                tags[packet.said[2].tag] += 1

        hosts = Hosts(4, latency=0.01, watch=watch, masked=masked)
        await hosts.run(script({}, outliers=outliers))
        return tags

    assert await messages("skip") == await messages("warn") != Counter()


@pytest.mark.parametrize("accident", ["rate", "nan"])
async def test_an_outlier_that_the_others_need_raises_at_once_and_the_run_goes_on_after_its_restart(accident, tmp_path):
    hosts = Hosts(3, tmp_path, patience=math.inf)
    for number in range(3):
        hosts.start(number, script({(1, 1): accident}, outliers="skip"))
    with pytest.raises(InvalidTree, match=r"round 2 .*too few.*learning rate"):
        async with asyncio.timeout(GRACE_SECONDS / 2):
            await hosts.tasks[1]
    assert len(hosts.told(HostSitsOut)) == 2
    hosts.start(1, script({}, outliers="skip"))
    assert_models(await hosts.outcomes(), fedavg(3, set(), sites=3))


@consenting
async def test_an_outlier_raises_if_the_member_that_could_replace_it_stays_away():
    hosts = Hosts(4)
    for number in range(4):
        hosts.start(number, script({(1, 2): "rate"}, outliers="skip"))
    await until(lambda: 3 in hosts.groups and hosts.groups[3].step == 1)
    await hosts.kill(3)
    with pytest.raises(InvalidTree, match="too few"):
        async with asyncio.timeout(3 * GRACE_SECONDS):
            await hosts.tasks[1]
    for number in (0, 2):
        await hosts.kill(number)


@consenting
async def test_nobody_falls_back_to_unlisted_members_because_a_known_host_sits_out():
    hosts = Hosts(3, patience=math.inf)
    program = script({(1, round): "rate" for round in range(3, 5)}, 5, outliers="skip")
    for number in range(4):
        hosts.start(number, program)
    await until(lambda: hosts.told(RoundSatOut))
    await asyncio.sleep(700)
    assert not hosts.told(HostsUnverified) and hosts.groups[0].step == 3
    for number in range(4):
        await hosts.kill(number)


@consenting
@pytest.mark.parametrize("victim", ["leader", "outlier"])
async def test_a_death_between_the_two_attempts_costs_no_more_than_a_restart(victim, tmp_path, monkeypatch):
    hosts = Hosts(4, tmp_path)
    make, is_between = StepMaker.make, asyncio.Event()

    async def hanging(maker, step):
        if hosts.told(RoundSatOut) and not is_between.is_set():
            is_between.set()
            await asyncio.sleep(0.5)
        await make(maker, step)

    monkeypatch.setattr(StepMaker, "make", hanging)
    program = script({(2, 1): "rate"}, outliers="skip")
    for number in range(4):
        hosts.start(number, program)
    await is_between.wait()
    number = hosts.leader if victim == "leader" else 2
    await hosts.kill(number)
    await asyncio.sleep(0.2 if victim == "outlier" else 10)
    hosts.start(number, program)
    assert_models(await hosts.outcomes(), fedavg(3, {(2, 1)}))


@consenting
async def test_members_that_differ_in_outliers_are_told_and_a_resumed_run_may_switch_it_on(tmp_path):
    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, script({}, 1, outliers="skip" if number == 3 else "warn"))
    error = (await hosts.outcomes())[3]
    assert isinstance(error, InvalidTree) and 'outliers is "skip" here, and "warn" at the others' in str(error)
    endings = await hosts.run(script({(1, 2): "variance"}, 3, outliers="skip"))
    assert_models(endings, fedavg(3, {(3, 0), (1, 2)}))
