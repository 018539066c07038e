"""Neither a member with a broken processor nor a leader that alters a step spoils the results of a group."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest

from p2pfl import Identity, TooFewMembers
from p2pfl.consensus import replica
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.consensus.objections import LeaderRefused, StateDiffers
from p2pfl.consensus.replica import Replica
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.results import GroupState, Loop, LoopEnd, LoopTerms, StepResult
from p2pfl.peer_protocol.calls.succession import successor, wrong_in_facts
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.events import SliceWrong
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import tensors_of
from p2pfl.wire.tensor import TensorSpec
from tests.peer_protocol.members import Hosts, consenting, once, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)


async def adding(group, number):
    return [set((await group.sum(np.full(400, step * 10**number))).tolist()) for step in (1, 2)]


@pytest.mark.parametrize("seat", [0, 2], ids=["leader", "follower"])
async def test_a_broken_adder_is_named_and_its_value_still_counts(monkeypatch, seat):
    add = Slicer._sum

    def faulty(self, *arguments):
        total = add(self, *arguments).copy()
        total[3] ^= np.uint32((self.peers._node.seat == seat) << 31)
        return total

    monkeypatch.setattr(Slicer, "_sum", faulty)
    hosts = Hosts(4)
    assert await hosts.run(adding) == [[{1111}, {2222}]] * 4
    assert hosts.troubles == hosts.told(SliceWrong)
    assert {event.seat for event in hosts.troubles} == {seat}


SIZES = pytest.mark.parametrize(
    ("count", "sliced_from"),
    [(3, 1), (3, 1 << 30), (5, 1), (5, 1 << 30)],
    ids=["3-sliced", "3-whole", "5-sliced", "5-whole"],
)


def cheat(monkeypatch, change, *, asks_witnesses=True):
    """Let the founder change the state and the recipe of its last step. It may skip the witnesses, or sign for them."""
    propose = Commits.propose
    collect = replica.collect_witnesses

    async def faulty(self, node, state, recipe=None):
        if node.seat == 0 and (state.step, self.state.step) == (3, 2):
            cheated.append(node)
            state, recipe = change(self, state, recipe)
        await propose(self, node, state, recipe)

    async def forged(node, consensus, testimony, nbytes):
        if node not in cheated:
            return await collect(node, consensus, testimony, nbytes)
        strangers = (IdentitySigner(Identity.from_seed(bytes([each]) * 32)) for each in range(3))
        return {each.peer_id: each.sign(testimony.statement) for each in (node.transport.signer, *strangers)}

    cheated = []
    monkeypatch.setattr(Commits, "propose", faulty)
    if not asks_witnesses:
        monkeypatch.setattr(replica, "collect_witnesses", forged)


def with_result(state, key=None, **changes):
    key = key or state.newest.call.key
    return replace(state, results={**state.results, key: replace(state.results[key], **changes)})


def filled(state, value=777):
    return with_result(state, content=np.full(400, value, np.float32).view(np.uint8))


def value(commits, state, recipe):
    return filled(state), recipe


def last_bit(commits, state, recipe):
    content = state.newest.content.copy()
    content[0] ^= 1
    return with_result(state, content=content), recipe


def no_recipe(commits, state, recipe):
    return filled(state), None


def other_session(commits, state, recipe):
    return filled(state), replace(recipe, nonce="00")


def masks(commits, state, recipe):
    return state, replace(recipe, masks=((bytes(32), False), *recipe.masks[1:]))


def further_mask(commits, state, recipe):
    return state, replace(recipe, masks=(*recipe.masks, (bytes(32), True)))


def binding(commits, state, recipe):
    return state, replace(recipe, roster=bytes(32))


def ranges(commits, state, recipe):
    return state, replace(recipe, ranges=recipe.ranges[::-1])


def members(commits, state, recipe):
    return with_result(state, seats=state.newest.seats[1:]), recipe


def stranger(commits, state, recipe):
    return with_result(state, seats=(*state.newest.seats, 99)), recipe


def step(commits, state, recipe):
    return replace(with_result(state, step=9), step=9), recipe


def version(commits, state, recipe):
    return replace(with_result(state, version=9), version=9), recipe


def call(commits, state, recipe):
    return with_result(state, call=replace(state.newest.call, repeat=1)), recipe


def tally(commits, state, recipe):
    return replace(state, tally=replace(state.tally, counts={})), recipe


def no_tally(commits, state, recipe):
    return replace(state, tally=commits.state.tally), recipe


def stored_result(commits, state, recipe):
    key, stored = next(iter(state.results.items()))
    return with_result(state, key, content=stored.content ^ 1), recipe


def start(commits, state, recipe):
    result = filled(state).newest
    return commits.state.after(replace(result, call=replace(result.call, operation="start_from"), seats=(0,))), None


def nan(commits, state, recipe):
    return filled(state, np.nan), recipe


async def averaging(group, number, weight=1):
    await group.sum(1)
    means = [await group.average(np.full(400, step + 2 * number, np.float32), weight) for step in (1, 2)]
    return [float(mean.mean()) for mean in means], group.step, len(group.contributors)


async def assert_replaced(hosts, program=averaging, adding=None):
    count = len(hosts.addresses)
    adding = adding or count
    assert await hosts.run(program) == [(pytest.approx([adding, adding + 1]), 3, adding)] * count
    assert len(hosts.told(LeaderRefused)) == 1 and hosts.told(StateDiffers)


@pytest.mark.pairings
@SIZES
@pytest.mark.parametrize("change", [value, no_recipe, members, step])
async def test_a_wrong_result_is_refused_and_the_next_leader_finishes_its_sum(monkeypatch, change, count, sliced_from):
    monkeypatch.setattr(slicing, "SLICED_FROM", sliced_from)
    cheat(monkeypatch, change)
    await assert_replaced(Hosts(count))


@pytest.mark.parametrize(
    ("change", "names"),
    [(masks, "the masks"), (further_mask, "the masks"), (binding, "the session"), (ranges, "the ranges")],
)
async def test_no_part_of_a_recipe_is_taken_on_trust(monkeypatch, change, names):
    cheat(monkeypatch, change)
    hosts = Hosts(3)
    await assert_replaced(hosts)
    assert {event.names for event in hosts.told(StateDiffers)} == {names}


@pytest.mark.parametrize(
    "change", [last_bit, other_session, stranger, version, call, tally, no_tally, stored_result, start]
)
async def test_no_part_of_a_state_is_taken_on_trust(monkeypatch, change):
    cheat(monkeypatch, change)
    await assert_replaced(Hosts(3))


@pytest.mark.parametrize("change", [value, other_session, members, step, call])
async def test_voters_refuse_a_leader_that_has_asked_no_witness(monkeypatch, change):
    cheat(monkeypatch, change, asks_witnesses=False)
    await assert_replaced(Hosts(3))


@pytest.mark.parametrize("change", [stranger, step, version, stored_result, nan])
async def test_without_masks_all_but_the_value_is_checked(monkeypatch, change):
    cheat(monkeypatch, change)
    await assert_replaced(Hosts(3, masked=False))


async def three_add(group, number):
    """Of seven, so they are no quorum."""
    return await averaging(group, number, weight=int(number < 3))


@consenting
async def test_voters_outside_of_a_sum_sign_what_its_members_have_derived():
    hosts = Hosts(7)
    assert await hosts.run(three_add) == [(pytest.approx([3, 4]), 3, 3)] * 7
    assert not hosts.troubles


@consenting
async def test_voters_outside_of_a_sum_refuse_what_only_the_leader_and_strangers_have_signed(monkeypatch):
    cheat(monkeypatch, value, asks_witnesses=False)
    await assert_replaced(Hosts(7), three_add, adding=3)


async def test_a_member_takes_no_other_total_once_it_has_revealed(monkeypatch):
    ask_to_reveal = FinishableSum._ask_to_reveal

    async def twice(session, members):
        await ask_to_reveal(session, members)
        forged = replace(session._hold_request(), total=tensors_of(session.aggregator.masked_total + 1))
        await session.ask(dict.fromkeys(session.of(members), forged), session._take_seeds)

    monkeypatch.setattr(FinishableSum, "_ask_to_reveal", twice)
    hosts = Hosts(3)
    assert await hosts.run(lambda group, number: group.sum(1)) == [3] * 3
    assert not hosts.troubles


@pytest.mark.smoke
async def test_a_member_reveals_nothing_for_a_sum_with_a_false_commitment(monkeypatch):
    hold_request = FinishableSum._hold_request

    def forged(session):
        request = hold_request(session)
        commitments = {**request.closing.commitments, hosts.nodes[4].id: bytes(32)}
        return replace(request, closing=replace(request.closing, commitments=commitments))

    monkeypatch.setattr(FinishableSum, "_hold_request", forged)
    hosts = Hosts(5)
    await hosts.run(lambda group, number: group.sum(1))
    assert any("another commitment" in event.reason for event in hosts.told(AggregationLeft))


def loop_state(**changes):
    layout = TreeLayout((TensorSpec("w", "f32", (1,)),))
    call = CallId("rounds", layout.digest, position=Position(1))
    loop = Loop(LoopTerms(0.0, (), ""), "run", "hash")
    first = StepResult(call=call, seats=(0,), loop=loop, layout=layout.encoded, content=np.zeros(4, np.uint8))
    return GroupState().after(replace(first, **changes))


@pytest.mark.parametrize(
    ("operation", "round", "is_right"),
    [("round.average", 0, True), ("round.average", 1, False), ("rounds", -1, False), ("finish", 0, False)],
)
def test_a_loop_begins_once_and_skips_no_round(operation, round, is_right):
    base = loop_state()
    result = replace(base.newest, call=replace(base.newest.call, operation=operation, position=Position(1, round)))
    assert wrong_in_facts(base, result, "run", "hash") == ([] if is_right else ["the call"])


@pytest.mark.smoke
def test_the_facts_of_a_loop_follow_from_its_start_and_its_end():
    base = loop_state()
    assert wrong_in_facts(GroupState(), base.newest, "run", "another hash") == ["the loop"]
    ended = base.finished(1, LoopEnd(2, 5))
    assert successor(base, ended).newest.loop == ended.newest.loop
    altered = with_result(ended, loop=replace(ended.newest.loop, terms=LoopTerms(0.5, (), "")))
    assert successor(base, altered) is base


# -- an honest group is not held up ------------------------------------------------------------------------------------


async def adding_later(group, number):
    await group.sum(0)
    await asyncio.sleep(10)
    return await group.sum(10**number, name="later")


@SIZES
async def test_a_result_that_only_its_leader_has_endorsed_outlives_a_restart_of_a_bare_majority(
    monkeypatch, tmp_path, count, sliced_from
):
    async def unanswered(self, *arguments):
        asked.set()
        await asyncio.Event().wait()

    async def result(group, number):
        await until(lambda: group._entry.member.state.step == 2)
        return int(group._entry.member.state.newest.content.view(np.int64)[0])

    monkeypatch.setattr(slicing, "SLICED_FROM", sliced_from)
    asked = asyncio.Event()
    hosts = Hosts(count, tmp_path)
    for number in range(count):
        hosts.start(number, adding_later)
    await asyncio.sleep(8)
    with monkeypatch.context() as patch:
        patch.setattr(Replica, "_judge", unanswered)
        await asked.wait()
        leader = hosts.leader
        for number in range(count):
            await hosts.kill(number)
    for each in range(count // 2 + 1):
        hosts.start((leader + each) % count, result)
    assert await hosts.outcomes() == [int("1" * count)] * (count // 2 + 1)
    assert not hosts.told(StateDiffers)


async def test_members_get_the_slice_of_a_dead_owner_from_the_leader(monkeypatch):
    async def only_to_the_leader(slicer, node, wanted, cuts):
        if wanted.addends and wanted.seat == 3 and node.seat != 0:
            return None
        return await fetch(slicer, node, wanted, cuts)

    fetch = Slicer._fetch
    monkeypatch.setattr(Slicer, "_fetch", only_to_the_leader)
    hosts = Hosts(4)
    assert await hosts.run(adding) == [[{1111}, {2222}]] * 4
    assert not hosts.troubles


async def test_members_that_get_their_sum_from_the_next_leader_are_its_witnesses(monkeypatch):
    async def reveal_to_one(session, members):
        monkeypatch.setattr(FinishableSum, "_ask_to_reveal", real)
        await real(session, [session.node.id, hosts.nodes[4].id])
        hosts.tasks.pop(hosts.leader).cancel()
        await asyncio.Event().wait()

    real = FinishableSum._ask_to_reveal
    hosts = Hosts(5)
    for number in range(5):
        hosts.start(number, adding_later)
    await asyncio.sleep(8)
    monkeypatch.setattr(FinishableSum, "_ask_to_reveal", reveal_to_one)
    await asyncio.sleep(8)
    assert await hosts.outcomes() == [11111] * 4


@consenting
async def test_a_sum_is_lost_if_too_few_of_its_members_live_to_check_its_result(monkeypatch):
    async def program(group, number):
        await group.sum(0)
        await asyncio.sleep(10)
        if number == 0:
            with pytest.raises(TooFewMembers):  # the call waits to be made again
                await group.average(1.0, weight=1)
            assert (group._entry.member.state.step, group._entry.member.state.losses) == (1, 1)
        elif number < 3:
            await group.average(1.0, weight=1)
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(10):
                    await group.average(1.0, weight=0)

    async def kill_and_go_on(go_on):
        await hosts.kill(1)
        await hosts.kill(2)
        await go_on()

    hosts = Hosts(5)
    for number in range(5):
        hosts.start(number, program)
    await asyncio.sleep(8)
    once(monkeypatch, Commits, "propose", kill_and_go_on)
    await asyncio.sleep(8)
    assert await hosts.outcomes() == [None] * 3
    assert not hosts.told(StateDiffers)
