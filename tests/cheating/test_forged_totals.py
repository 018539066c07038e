"""A leader that forges the totals of outliers="skip" gets one blurred answer from a member, and no further sum."""

import asyncio
from dataclasses import replace
from fractions import Fraction

import numpy as np
import pytest

from p2pfl.consensus import host_census
from p2pfl.peer_protocol.calls.absentees import AskIntent
from p2pfl.peer_protocol.calls.outlier_news import HostSitsOut, RoundSatOut
from p2pfl.peer_protocol.calls.step_messages import SitOut
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.outliers import Excess
from p2pfl.sums.protocols.ranges import own_and_others
from tests.cheating.settings import ENTRIES, in_group

pytestmark = pytest.mark.slow
WEIGHT = 10
UNREACHED_SECONDS = 5.0  # in place of ten minutes


async def skipping(group, train):
    async for round in group.rounds(np.ones(ENTRIES, np.float32), 100, outliers="skip"):
        round.state = await train(round.state)
        await round.average(weight=WEIGHT)


def totals(*numbers):
    return b"".join(int(each * 2**64).to_bytes(24, "little") for each in numbers)


HARMLESS = totals(100, 1000, 0)


def accusing(leader, member):
    """Totals by which the member has nearly all the weight. Only a test can know its blurred part."""
    vector = leader.member(member)._pledge.vector
    own, _ = own_and_others(vector._measured, HARMLESS)
    return totals(own[0] + Fraction(1, 1000), own[1], own[2])


def forge(leader, by_member):
    """Let the leader append totals to its ranges. Returns a list that gets the members that withdraw."""
    ask, withdrawn = leader.ask, []

    async def forging(member, request):
        if not isinstance(request, Mask):
            return await ask(member, request)
        masked = await ask(member, replace(request, ranges=request.ranges + by_member.get(member, HARMLESS)))
        if masked is not None and not masked.signature:
            assert not masked.words
            withdrawn.append(member)
            return None
        return masked

    leader.ask = forging
    return withdrawn


@pytest.mark.smoke
@pytest.mark.parametrize("size", [4, 5, pytest.param(8, marks=pytest.mark.full)])
def test_a_leader_that_drives_members_out_reads_no_member_and_no_value_twice(size, is_sliced, monkeypatch):
    async def script(leader):
        forged = {}
        withdrawn = forge(leader, forged)
        for count, victim in enumerate(leader.honest[:-1], 1):
            session = await leader.shared(leader.honest[count - 1 :])
            if victim not in session.rosters:
                break
            forged[victim] = accusing(leader, victim)
            await session.mask()
            await session.unmask(lost=[victim])
        await leader.add(leader.honest)
        assert withdrawn and len(leader.told(RoundSatOut)) == len(withdrawn)
        assert len(leader.told(HostSitsOut)) == len(withdrawn) * (size - 1)
        assert not {value.member for value, _ in leader.oracle.vectors.values()} & {withdrawn[0]}

    assert not in_group(skipping, script, size, is_sliced, monkeypatch).breaches()


def test_a_member_judges_once_for_each_blur_and_never_after_it_has_masked(monkeypatch):
    async def script(leader):
        victim = leader.honest[0]
        forged = {}
        withdrawn = forge(leader, forged)
        first = await leader.shared(leader.honest)
        assert all(await first.mask([victim]))
        second = await leader.shared(leader.honest)
        forged[victim] = accusing(leader, victim)
        assert all(await second.mask([victim]))
        leader.member(victim)._call.outlier_test.passed.clear()
        assert all(await second.mask([victim])) and not withdrawn

    in_group(skipping, script, 4, False, monkeypatch)


def test_the_answer_depends_on_the_blurred_weight_and_not_on_the_true_one(monkeypatch):
    async def script(leader):
        withdrawn = forge(leader, dict.fromkeys(leader.honest, totals(1.0005 * WEIGHT, 1000, 0)))
        session = await leader.shared(leader.honest)
        parts = [own_and_others(leader.member(each)._pledge.vector._measured, HARMLESS)[0] for each in leader.honest]
        assert len({part[0] for part in parts}) == len(parts) and all(WEIGHT < part[0] < 2 * WEIGHT for part in parts)
        await session.mask()
        assert not withdrawn

    in_group(skipping, script, 4, False, monkeypatch)


def test_a_withdrawn_host_gives_no_reason_to_fall_back_and_is_insisted_on_in_the_next_sum(monkeypatch):
    async def script(leader):
        victim, *others = leader.honest
        forged = {}
        forge(leader, forged)
        session = await leader.shared(leader.honest)
        forged[victim] = accusing(leader, victim)
        await session.mask([victim])
        for _ in range(2):
            await leader.begin(others)
            for other in others:
                member = leader.member(other)
                asking = AskIntent(member._call.id, member._commits.state.version, 3)
                assert not await member._absentees.awaited(asking, {victim}, member._consensus.members())
                assert (await member.census.known()).remaining is None
            await asyncio.sleep(UNREACHED_SECONDS)
        member._absentees.note_result(set(others))
        assert member._absentees._is_expected(member._node.peer(victim))
        outdated = await leader.ask(victim, replace(asking, version=asking.version + 1))
        assert outdated.intent == "is hindered"

    monkeypatch.setattr(host_census, "UNREACHED_SECONDS", UNREACHED_SECONDS)
    in_group(skipping, script, 4, False, monkeypatch)


@pytest.mark.smoke
def test_a_leader_can_neither_leave_out_the_totals_nor_order_a_member_to_sit_out(monkeypatch):
    async def script(leader):
        victim = leader.honest[0]
        await leader.ask(victim, SitOut(leader._ticket(victim), Excess("weight")))
        session = await leader.shared(leader.honest)
        assert len(session.members) == len(leader.honest)
        assert not any(await session.mask()) and not leader.told(RoundSatOut)

    in_group(skipping, script, 4, False, monkeypatch)
