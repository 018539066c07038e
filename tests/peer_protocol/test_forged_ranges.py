"""A leader that forges ranges, flags or weights learns nothing from the way in which a member answers."""

import asyncio
import math
from dataclasses import replace

import numpy as np
import pytest

from p2pfl import Policy, PolicyError
from p2pfl.errors import AggregationAborted, SumLost
from p2pfl.peer_protocol.calls.masked_steps import MaskedSteps
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.sums.encoding import packed_ranges, unpacked_ranges
from p2pfl.sums.masked import leader
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.misfits import RangesTooSmall
from p2pfl.sums.protocols import enlisting
from p2pfl.sums.sliced import slicing
from p2pfl.sums.trees.encoding import TreeEncoding
from tests.peer_protocol.members import Hosts, consenting, once

pytestmark = pytest.mark.slow
VALUES = np.random.default_rng(0).standard_normal((6, 500)).astype(np.float32)
STRICT = Policy(require="secure-sum")


@pytest.fixture(params=["whole", "sliced"])
def way(request, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if request.param == "sliced" else math.inf)


def forge(monkeypatch, place, number):
    """Let leaders announce this number at a place of the ranges."""
    honest = leader.total_ranges

    def forged(*args):
        ranges = unpacked_ranges(honest(*args))
        ranges[place] = number
        return packed_ranges(ranges)

    monkeypatch.setattr(leader, "total_ranges", forged)


def before_masking(monkeypatch, act):
    """Await `act` with the requests of each stage `mask`, before they are sent."""
    ask_stage = StepMembers.ask_stage

    async def asking(members, requests, take):
        if any(isinstance(request, Mask) for request in requests.values()):
            await act(requests)
        await ask_stage(members, requests, take)

    monkeypatch.setattr(StepMembers, "ask_stage", asking)


def mean(group, number):
    return group.average(VALUES[number], weight=number + 1)


@pytest.mark.parametrize(
    ("place", "number", "misfits"), [(0, 3.5, 1), (1, 1e-9, 4), (-1, 0.0, 0)], ids=["weight", "range", "equal"]
)
async def test_a_forged_range_or_flag_gets_all_answers_and_a_total_of_noise(place, number, misfits, way, monkeypatch):
    totals, result = [], TreeEncoding.result

    def keep(encoding, total, *rest):
        totals.append(total[:].copy())
        return result(encoding, totals[-1], *rest)

    monkeypatch.setattr(TreeEncoding, "result", keep)
    forge(monkeypatch, place, number)
    hosts = Hosts(4, accept="unequal_sums")  # a forged total weight would stop a member
    assert all(isinstance(end, SumLost) for end in await hosts.run(mean))
    assert len(hosts.told(RangesTooSmall)) == misfits and not hosts.told(AggregationLeft)
    assert np.histogram(totals[0], 4, (0, 2**32))[0].min() > len(totals[0]) / 5


async def test_a_repeated_request_gets_the_same_noise(way, monkeypatch):
    signatures = []

    async def repeat(requests):
        peer, request = list(requests.items())[-1]
        signatures.extend([(await peer.ask(request)).signature for _ in range(2)])

    forge(monkeypatch, 1, 0.0)
    before_masking(monkeypatch, repeat)
    await Hosts(4).run(mean)
    assert len(signatures) == 2 and len(set(signatures)) == 1


@pytest.mark.smoke
async def test_members_do_not_commit_a_result_for_a_total_of_noise(way, monkeypatch):
    result = TreeEncoding.result

    def invent(encoding, *_):  # the leader is the first to decode
        monkeypatch.setattr(TreeEncoding, "result", result)
        return np.zeros(encoding.layout.nbytes, np.uint8)

    monkeypatch.setattr(TreeEncoding, "result", invent)
    forge(monkeypatch, 0, 3.5)
    assert all(isinstance(end, SumLost) for end in await Hosts(4, accept="unequal_sums").run(mean))


async def test_attempts_at_one_call_have_one_blur_and_the_next_call_has_another(monkeypatch):
    ranges = []

    async def abort_first(requests):
        ranges.append(next(iter(requests.values())).ranges)
        if len(ranges) == 1:
            raise AggregationAborted("the leader begins again")

    async def program(group, number):
        for _ in range(2):
            await group.sum(VALUES[number])

    before_masking(monkeypatch, abort_first)
    await Hosts(4).run(program)
    assert ranges[0] == ranges[1] != ranges[2]


@consenting
@pytest.mark.parametrize("is_equal", [True, False])
async def test_a_death_costs_another_attempt_only_if_a_tensor_is_equal_everywhere(is_equal, way, monkeypatch):
    hosts, attempts = Hosts(4), []

    async def kill(requests):
        attempts.append(len(requests))
        if len(attempts) == 1:
            await hosts.kill((hosts.leader + 1) % 4)

    before_masking(monkeypatch, kill)
    ends = await hosts.run(lambda group, number: group.average(VALUES[0 if is_equal else number], weight=1))
    assert attempts == ([4, 3] if is_equal else [4])
    assert np.allclose(ends, VALUES[0] if is_equal else VALUES[list(hosts.tasks)].mean(axis=0), atol=1e-5)


async def test_the_next_leader_finishes_a_sum_with_an_equal_tensor(way, monkeypatch):
    hosts, is_revealed = Hosts(4), asyncio.Event()

    async def hang(outcome):
        is_revealed.set()
        await asyncio.Event().wait()

    once(monkeypatch, MaskedSteps, "_outcome", hang)
    for number in range(4):
        hosts.start(number, lambda group, n: group.average([VALUES[0], VALUES[n]], weight=1))
    await is_revealed.wait()
    await hosts.kill(hosts.leader)
    assert np.allclose(await hosts.outcomes(), [VALUES[0], VALUES[:4].mean(axis=0)], atol=1e-5)


# -- unequal weights ---------------------------------------------------------------------------------------------------


@consenting
async def test_two_large_members_stay_out_and_the_others_go_on():
    weights = [30_000, 20_000, 60, 80, 50, 70]
    ends = await Hosts(6, policy=STRICT).run(lambda group, n: group.average(VALUES[n], weight=weights[n]))
    assert all(isinstance(end, PolicyError) for end in ends[:2])
    assert np.allclose(ends[2:], np.average(VALUES[2:], axis=0, weights=weights[2:]), atol=1e-5)


@pytest.mark.parametrize("is_asked", [True, False])
async def test_weights_are_counted_only_if_one_policy_asks(is_asked, monkeypatch):
    senders, counts = [], enlisting.masked_counts
    monkeypatch.setattr(enlisting, "masked_counts", lambda *args: senders.append(args[1]) or counts(*args))
    hosts = Hosts(4)
    for number in range(3):
        hosts.start(number, mean)
    hosts.start(3, mean, policy=replace(STRICT, unequal_sums=not is_asked))
    assert np.allclose(await hosts.outcomes(), np.average(VALUES[:4], axis=0, weights=[1, 2, 3, 4]), atol=1e-5)
    assert len(senders) == 4 * is_asked


async def test_a_forged_total_weight_makes_nobody_withdraw(monkeypatch):
    forge(monkeypatch, 0, 3.5)
    assert all(isinstance(end, SumLost) for end in await Hosts(4, policy=STRICT).run(mean))


async def test_a_member_with_a_policy_insists_on_the_cover(monkeypatch):
    covers = iter([None, 3.0])
    monkeypatch.setattr("p2pfl.sums.cover.cover_of", lambda parts: next(covers))
    hosts = Hosts(4, policy=STRICT)
    await hosts.run(mean)
    assert len(hosts.told(AggregationLeft)) == 4
