"""The same values enter no second sum with other members: not by a restart, and not by the leader's choice."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest

from p2pfl import InvalidTree, P2pflError, SumLost
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.errors import AggregationAborted
from p2pfl.peer_protocol.calls.absentees import CallIgnored
from p2pfl.peer_protocol.calls.adder import CallAdder, SumNotRepeated
from p2pfl.peer_protocol.calls.call_wait import CallWait
from p2pfl.peer_protocol.calls.choice import CallChoice
from p2pfl.peer_protocol.calls.history import CallHistory
from p2pfl.peer_protocol.calls.masked_steps import MaskedSteps
from p2pfl.peer_protocol.calls.repeats import LostSums
from p2pfl.peer_protocol.calls.results import LostSum
from p2pfl.peer_protocol.calls.step_maker import StepMaker
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.peer_protocol.calls.step_messages import BeginSum, CheckMembers, EndCall, FetchTree
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Mask, Share
from p2pfl.sums.protocols.secagg_client import Client
from tests.peer_protocol.members import Hosts, all_of, once, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


async def count_rows(group, number):
    await asyncio.sleep(10)
    return await group.sum(1 << number)


async def train(group, rounds):
    async for each in group.rounds({"w": np.zeros(3)}, rounds):
        await asyncio.sleep(10)
        each.state["w"] += 1
        await each.average()


async def stop(hosts):
    for number in list(hosts.tasks):
        await hosts.kill(number)


# -- restarts ----------------------------------------------------------------------------------------------------------


@pytest.mark.pairings
@pytest.mark.parametrize("is_before", [True, False], ids=["before the loop", "after the loop"])
@pytest.mark.parametrize(("back", "expected"), [(3, 15), (4, 150)])
async def test_a_restart_repeats_a_sum_only_among_the_same_members(is_before, back, expected, tmp_path):
    async def program(group, number):
        if not is_before:
            await train(group, 2)
        await asyncio.sleep(10)
        total = await group.sum(factor << number)
        if is_before:
            await train(group, 2)
        return total

    hosts = Hosts(4, tmp_path, may_be_left_out=True)
    factor = 1
    assert await hosts.run(program) == [15] * 4
    factor = 10
    hosts.tasks.clear()
    for number in range(back):
        hosts.start(number, program)
    assert await hosts.outcomes() == [expected] * back
    assert len(hosts.told(SumNotRepeated)) == (3 if back == 3 else 0)


async def test_a_sum_in_a_round_that_a_restart_repeats_gets_its_stored_result(tmp_path):
    async def program(group, number):
        async for each in group.rounds({"w": np.zeros(3)}, 1):
            total = await count_rows(group, number)
            await asyncio.sleep(10)
            each.state["w"] += 1
            await each.average()
        return total

    hosts = Hosts(4, tmp_path, may_be_left_out=True)
    for number in range(4):
        hosts.start(number, program)
    await asyncio.sleep(15)
    await stop(hosts)
    for number in range(3):
        hosts.start(number, program)
    assert await hosts.outcomes() == [15] * 3


@pytest.mark.smoke
async def test_two_unnamed_calls_do_not_pass_one_stored_result_off_as_both(tmp_path):
    async def program(group, number):
        totals = await group.sum(1), await group.sum(2)
        await train(group, 5)
        return totals

    hosts = Hosts(4, tmp_path, may_be_left_out=True)
    for number in range(4):
        hosts.start(number, program)
    await until(lambda: 0 in hosts.groups and hosts.groups[0].step == 3)
    await stop(hosts)
    for number in range(3):
        hosts.start(number, program)
    assert all(isinstance(end, InvalidTree) and "name=" in str(end) for end in await hosts.outcomes())


# -- steps that pass ---------------------------------------------------------------------------------------------------


@pytest.fixture
def revealed(monkeypatch):
    """The sizes of the different sets of members for which anybody has given out a share."""
    reveal, sets = Client.reveal, set()
    monkeypatch.setattr(Client, "reveal", lambda client: sets.add(client._survivors) or reveal(client))
    return lambda: sorted(map(len, sets))


def calling_lost(monkeypatch, meanwhile=None):
    """The leader unmasks the next sum, and then commits it as lost."""

    async def lose(go_on):
        await go_on()
        if meanwhile is not None:
            await meanwhile()
        is_lost.set()
        raise AggregationAborted("too few shares, it says")

    is_lost = asyncio.Event()
    once(monkeypatch, FinishableSum, "total", lose)
    return is_lost


async def test_a_lost_sum_is_made_again_without_a_site_that_was_not_in_it(monkeypatch, revealed):
    async def program(group, number):
        await group.sum(0, name="all are here")
        if number == 0:
            await asyncio.sleep(5)
            calling_lost(monkeypatch, lambda: arrives.set() or asyncio.sleep(1))
        if number == 4:
            await arrives.wait()
        return await count_rows(group, number) if number < 4 else await group.sum(1 << number)

    arrives = asyncio.Event()
    hosts = Hosts(5, may_be_left_out=True)
    assert await hosts.run(program, 5000) == [15] * 5
    assert revealed() == [4, 5]


async def test_a_lost_sum_is_given_up_if_one_of_its_sites_is_left_out(monkeypatch, revealed, tmp_path):
    hosts = Hosts(4, tmp_path, may_be_left_out=True)
    calling_lost(monkeypatch, lambda: hosts.kill((hosts.leader + 1) % 4))
    for number in range(4):
        hosts.start(number, count_rows)
    await until(lambda: len(hosts.tasks) == 3)
    assert [type(end) for end in await hosts.outcomes()] == [SumLost] * 3
    for number in list(hosts.tasks):
        hosts.start(number, count_rows)
    assert [type(end) for end in await hosts.outcomes()] == [SumLost] * 3
    assert revealed() == [4]
    assert await hosts.run(count_rows) == [15] * 4


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("dropped_from", ["the list", "the survivors"])
async def test_a_leader_gets_no_second_sum_of_other_sites(dropped_from, restarts, monkeypatch, revealed, tmp_path):
    async def no_objection(*_):
        return None

    monkeypatch.setattr(LostSums, "as_promised", lambda losses, step: step)
    monkeypatch.setattr(CallAdder, "_object_to_absences", no_objection)
    hosts = Hosts(7, tmp_path, may_be_left_out=True)
    is_lost = calling_lost(monkeypatch)
    for number in range(7):
        hosts.start(number, count_rows)
    await is_lost.wait()
    skipping(monkeypatch, BeginSum if dropped_from == "the list" else Mask, times=1000, among=7)
    if restarts:
        await stop(hosts)
        for number in range(7):
            hosts.start(number, count_rows)
    await until(lambda: any("lost sum" in each.reason for each in hosts.told(AggregationLeft)) or len(revealed()) > 1)
    await asyncio.sleep(3)
    await stop(hosts)
    assert revealed() == [7]


@pytest.mark.smoke
async def test_a_masked_value_is_bound_with_its_step_even_if_the_leader_names_another_session(monkeypatch):
    async def lose_another(losses, *_, **__):
        await losses.lose(LostSum("another", None, ""))
        await hosts.kill((hosts.leader + 1) % 4)

    async def fail(_):
        raise AggregationAborted("nobody has revealed")

    monkeypatch.setattr(LostSums, "give_up", lose_another)
    once(monkeypatch, FinishableSum, "_ask_to_reveal", fail)
    hosts = Hosts(4, may_be_left_out=True)
    for number in range(4):
        hosts.start(number, count_rows)
    await until(lambda: len(hosts.tasks) == 3)
    assert [type(end) for end in await hosts.outcomes()] == [SumLost] * 3


async def test_members_that_have_all_revealed_before_a_restart_add_in_the_next_step(tmp_path, monkeypatch):
    async def power_cut(go_on):
        await go_on()
        revealed.set()
        await asyncio.Future()

    revealed = asyncio.Event()
    once(monkeypatch, FinishableSum, "total", power_cut)
    hosts = Hosts(3, tmp_path)
    for number in range(3):
        hosts.start(number, count_rows)
    await revealed.wait()
    await stop(hosts)
    assert await hosts.run(count_rows) == [7] * 3


# -- the leader's choice -----------------------------------------------------------------------------------------------


async def test_no_sum_is_made_without_a_host_that_calls(monkeypatch):
    contributors = CallChoice.contributors
    monkeypatch.setattr(CallChoice, "contributors", lambda *asked: contributors(*asked)[:-1])
    hosts = Hosts(4, may_be_left_out=True)
    for number in range(4):
        hosts.start(number, count_rows)
    await asyncio.sleep(300)
    assert [type(each) for each in hosts.troubles] == [CallIgnored]
    monkeypatch.setattr(CallChoice, "contributors", contributors)
    assert await hosts.outcomes() == [15] * 4


async def test_the_members_wait_for_a_host_that_works_even_if_the_leader_does_not(monkeypatch):
    async def program(group, number):
        await asyncio.sleep(100 * (number == 3))
        return await count_rows(group, number)

    monkeypatch.setattr(CallWait, "awaited", lambda *_: {})
    assert await Hosts(4, may_be_left_out=True).run(program) == [15] * 4


def skipping(monkeypatch, kind, times, among=4):
    """The leader keeps a request from the last member."""
    ask = StepMembers.ask
    left = iter(range(times))

    async def without_the_last(members, requests, take):
        if len(requests) == among and isinstance(next(iter(requests.values())), kind) and next(left, None) is not None:
            requests = dict(list(requests.items())[:-1])
        return await ask(members, requests, take)

    monkeypatch.setattr(StepMembers, "ask", without_the_last)


@pytest.mark.parametrize("kind", [BeginSum, Mask])
async def test_members_check_the_list_and_the_survivors_unasked(kind, monkeypatch):
    async def unchecked(*_):
        return 0

    skipping(monkeypatch, kind, times=1)
    monkeypatch.setattr(MaskedSteps, "_check_members", unchecked)
    ends = await Hosts(4, may_be_left_out=True).run(count_rows)
    assert ends == [15] * 4


@pytest.mark.smoke
@pytest.mark.parametrize("seats", [[(0, 1)], [(100, 300)]], ids=["few", "many"])
async def test_a_false_size_of_the_sum_excuses_no_host(seats, monkeypatch):
    check = MaskedSteps._check_members

    async def lying(masked, nonce, members):
        for peer in set(members) - {masked._members.own}:
            await peer.ask(CheckMembers(nonce, seats))
        await masked._members._member.answer(CheckMembers(nonce, seats), masked._members.own)
        return await check(masked, nonce, members)

    skipping(monkeypatch, BeginSum, times=1)
    monkeypatch.setattr(MaskedSteps, "_check_members", lying)
    assert await Hosts(4, may_be_left_out=True).run(count_rows) == [15] * 4


async def test_a_host_from_which_a_commit_is_withheld_is_waited_for(monkeypatch):
    intent = CallAdder._intent
    monkeypatch.setattr(CallAdder, "_intent", lambda adder, asked: intent(adder, replace(asked, version=9)))
    skipping(monkeypatch, BeginSum, times=1)
    assert await Hosts(4, may_be_left_out=True).run(count_rows) == [15] * 4


@pytest.mark.parametrize(("kind", "consents"), [(BeginSum, False), (Share, False), (Mask, False), (Mask, True)])
async def test_a_live_host_that_fails_once_is_in_the_next_attempt(kind, consents, monkeypatch):
    skipping(monkeypatch, kind, times=1)
    hosts = Hosts(4, may_be_left_out=consents)
    assert await hosts.run(count_rows) == [15] * 4
    assert not hosts.troubles


@pytest.mark.smoke
async def test_the_others_go_on_without_a_consenting_host_that_keeps_failing(monkeypatch):
    skipping(monkeypatch, Mask, times=1000)
    hosts = Hosts(4, may_be_left_out=True)
    assert [total.bit_count() for total in await hosts.run(count_rows)] == [3] * 4


async def test_a_barred_host_is_invited_again_if_the_others_insist(monkeypatch):
    make = StepMaker.make

    async def barring(maker, step):
        monkeypatch.setattr(StepMaker, "make", make)
        maker._members.retries.bar([list(step.calls)[-1].id])

    monkeypatch.setattr(StepMaker, "make", barring)
    assert await Hosts(4, may_be_left_out=True).run(count_rows) == [15] * 4


# -- first weights -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_at_once", [False, True])
async def test_a_leader_gets_the_first_weights_of_one_other_member_at_most(is_at_once, monkeypatch):
    make = StepMaker.make
    fetched = []

    async def fetch(maker, peer):
        with suppress(P2pflError):
            fetched.append(await peer.ask(FetchTree(maker._members.reports[peer.id].status.ticket)))

    async def greedy(maker, step):
        fetches = [fetch(maker, peer) for peer in maker._commits.consensus.members() * 2]
        for each in [all_of(*fetches)] if is_at_once else fetches:
            await each
        await make(maker, step)

    async def program(group, number):
        await asyncio.sleep(10)
        return await group.start_from(float(number))

    monkeypatch.setattr(StepMaker, "make", greedy)
    assert len(set(await Hosts(4, latency=0.01, accept="other_first_weights").run(program))) == 1
    assert len({bytes(each.content) for each in fetched}) == (0 if is_at_once else 1)


@pytest.mark.smoke
async def test_ending_the_call_of_a_member_that_has_given_gets_no_further_weights(monkeypatch):
    fetched = []

    async def greedy(maker, step):
        for peer in maker._commits.consensus.members():
            ticket = maker._members.reports[peer.id].status.ticket
            with suppress(P2pflError):
                fetched.append(await peer.ask(FetchTree(ticket)))
                await peer.ask(EndCall(ticket, "passed"))
            await asyncio.sleep(1)
        await asyncio.Future()

    async def program(group, number):
        with suppress(SumLost):
            await group.start_from(float(number))
        await asyncio.Future()

    monkeypatch.setattr(StepMaker, "make", greedy)
    hosts = Hosts(4, accept="other_first_weights")
    for number in range(4):
        hosts.start(number, program)
    await asyncio.sleep(30)
    await stop(hosts)
    assert len(fetched) == 1


async def test_the_next_attempt_takes_the_first_weights_that_have_left_already(monkeypatch):
    make = StepMaker.make
    givers = []

    async def from_the_last(maker, step):
        monkeypatch.setattr(StepMaker, "make", make)
        last = max(maker._commits.consensus.members(), key=maker._members.seat_of)
        givers.append(last.id)
        await maker._plain(replace(step, calls={last: maker._members.reports[last.id].status.ticket}))
        await asyncio.sleep(1)

    async def program(group, number):
        await asyncio.sleep(10)
        await group.start_from(float(number))
        return list(group.contributors)

    monkeypatch.setattr(StepMaker, "make", from_the_last)
    assert await Hosts(4, accept="other_first_weights").run(program) == [givers] * 4


@pytest.mark.smoke
async def test_an_older_result_that_a_member_gets_again_does_not_put_it_behind(monkeypatch):
    note, noted = CallHistory.note, []
    monkeypatch.setattr(CallHistory, "note", lambda *given: noted.append(given) or note(*given))

    async def program(group, number):
        return [await group.sum(1, name=name) for name in ("older", "newer")]

    assert await Hosts(1, masked=False).run(program) == [[1, 1]]
    (history, call, older, _), (*_, state) = noted
    history.note(call, older, state)
    assert history.follows(state)
