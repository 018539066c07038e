"""A group whose members die, return, and come late."""

import asyncio
import math
import random
from contextlib import suppress

import numpy as np
import pytest

from p2pfl import ConfigError, InvalidTree, Policy, RemoteError, SumLost
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.consensus.replica import Replica
from p2pfl.errors import AggregationAborted, JournalError
from p2pfl.node.events import Note
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.misses import MeanMissed
from p2pfl.peer_protocol.status.absences import HostLeftOut
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.messages import Reveal
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.messages import FetchSlice
from p2pfl.sums.sliced.recipe import Slice
from tests.peer_protocol.members import Hosts, consenting, once, until
from tests.sweeps import sweep

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


def counting(steps, seen=None):
    """Each step adds 1 to the model, so a stale or random value shows in the result."""

    async def program(group, number):
        model = await group.start_from({"w": np.full(3, 1e6 if seen else 0.0)})
        while group.step < steps:
            await asyncio.sleep(1 + number / 10)
            with suppress(SumLost):
                model = await group.average({"w": model["w"] + 1}, weight=1)
            if seen is not None:
                seen.append((number, group.step, len(group.contributors)))
        return model["w"].tolist()

    return program


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("keeps_folder", [True, False])
@pytest.mark.parametrize("victim", ["leader", "follower"])
async def test_a_dead_member_is_outlived_and_taken_back(victim, keeps_folder, tmp_path):
    hosts = Hosts(5, tmp_path if keeps_folder else None)
    seen = []
    for number in range(5):
        hosts.start(number, counting(13, seen))
    await until(lambda: seen and seen[-1][1] == 3)
    dead = hosts.leader if victim == "leader" else (hosts.leader + 1) % 5
    before = hosts.nodes[dead].id
    await hosts.kill(dead)
    await until(lambda: seen[-1][1] == 8)
    hosts.start(dead, counting(13, seen))
    assert await hosts.outcomes() == [[13.0] * 3] * 5
    sizes = {step: size for _, step, size in seen}
    assert (sizes[2], sizes[8], sizes[13]) == (5, 4, 5)
    assert (hosts.nodes[dead].id == before) == keeps_folder
    assert [type(event) for event in hosts.troubles] == ([MeanMissed] if keeps_folder else [Note])


async def test_a_member_that_skips_the_start_does_not_add_its_random_model():
    async def late(group, number):
        model = await group.average({"w": np.full(3, 1e6)}, weight=1)
        assert group.step >= 5 and group.node.id not in group.contributors
        return model["w"][0] == group.step

    hosts = Hosts(3)
    seen = []
    for number in range(3):
        hosts.start(number, counting(10, seen))
    await until(lambda: seen and seen[-1][1] == 5)
    hosts.start(7, late, peers=["host2"])
    assert await hosts.outcomes() == [*[[10.0] * 3] * 3, True]


@consenting
async def test_a_latecomer_falls_into_step_with_a_program_that_has_two_kinds_of_calls():
    async def program(group, number):
        model = await group.start_from(np.zeros(2) if number < 3 else np.full(2, 1e6))
        count = 0
        while group.step < 18:
            await asyncio.sleep(1)
            model = await group.average(model + 1, weight=1)
            await asyncio.sleep(1)
            count = await group.sum(1)
        return model.tolist(), count

    for delay in (10.5, 11.5):
        hosts = Hosts(3)
        for number in range(3):
            hosts.start(number, program)
        await asyncio.sleep(delay)
        hosts.start(3, program, peers=["host0"])
        assert await hosts.outcomes() == [([9.0, 9.0], 4)] * 4


@consenting
async def test_a_latecomer_gets_the_sums_from_before_and_after_the_loop():
    async def program(group, number):
        model = await group.start_from(np.zeros(2) if number < 3 else np.full(2, 1e6))
        examples = await group.sum({"examples": 10})
        while group.step < 15:
            await asyncio.sleep(1)
            model = await group.average(model + 1, weight=1)
        return model.tolist(), examples, await group.sum({"sites": 1})

    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, program)
    await asyncio.sleep(10.5)
    hosts.start(3, program, peers=["host0"])
    assert await hosts.outcomes() == [([14.0, 14.0], {"examples": 30}, {"sites": 4})] * 4


@consenting
async def test_a_member_that_has_missed_the_last_two_steps_needs_nobody_for_them():
    async def program(group, number):
        await group.start_from(0.0)
        if number == 3:
            with pytest.raises(InvalidTree):
                await group.average(math.nan, weight=1)
            await asyncio.sleep(100)
        return await group.average(1.0, weight=1), await group.sum(1), group.step

    assert await Hosts(4).run(program) == [(1.0, 3, 2)] * 4


async def test_all_resume_from_their_folders(tmp_path):
    hosts = Hosts(3, tmp_path)
    assert await hosts.run(counting(4)) == [[4.0] * 3] * 3
    assert await hosts.run(counting(6, seen=[None])) == [[6.0] * 3] * 3


async def test_one_host_reads_its_finished_run_alone_but_not_an_interrupted_one(tmp_path):
    hosts = Hosts(3, tmp_path)
    await hosts.run(counting(2))
    for number in range(3):
        async with asyncio.timeout(30):
            assert await hosts.start(number, counting(2)) == [2.0] * 3
    seen = []
    for number in range(3):
        hosts.start(number, counting(9, seen))
    await until(lambda: seen and seen[-1][1] == 4)
    for number in range(3):
        await hosts.kill(number)
    done, _ = await asyncio.wait([hosts.start(1, counting(2))], timeout=60)
    assert not done
    await hosts.kill(1)


async def test_a_node_that_keeps_its_identity_but_loses_its_folder_gets_a_new_seat(tmp_path):
    hosts = Hosts(3, tmp_path)
    seen = []
    for number in range(3):
        hosts.start(number, counting(10, seen))
    await until(lambda: seen and seen[-1][1] == 3)
    dead = (hosts.leader + 1) % 3
    await hosts.kill(dead)
    hosts.start(dead, counting(10, seen), folder=None)
    await until(lambda: hosts.nodes[dead].seat == 3)
    assert await hosts.outcomes() == [[10.0] * 3] * 3


@pytest.mark.smoke
async def test_a_folder_belongs_to_one_identity(tmp_path):
    hosts = Hosts(1, tmp_path, masked=False)
    await hosts.run(counting(1))
    hosts.identities.clear()
    (refused,) = await hosts.run(counting(1))
    assert isinstance(refused, ConfigError) and str(refused).startswith("folder belongs to")


async def adding(group, number):
    """The outcomes of two sums of values that no two sums share."""
    await group.sum(0)
    await asyncio.sleep(10)
    outcomes = []
    for value in (10**number, 2 * 10**number):
        try:
            outcomes.append(await group.sum(value))
        except SumLost:
            outcomes.append("lost")
    return outcomes


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("sliced", [False, True])
@pytest.mark.parametrize("count", [4, 5])
@pytest.mark.parametrize(
    ("owner", "stage", "counts"),
    [
        (MaskedSum, "_share", False),
        (MaskedSum, "_mask", False),
        (MaskedSum, "_reveal", True),
        (Commits, "propose", True),
    ],
)
async def test_a_leader_dies_after_a_stage_and_no_call_fails(owner, stage, counts, count, sliced, monkeypatch):
    async def die(go_on):
        await go_on()
        dead.append(hosts.leader)
        hosts.tasks.pop(hosts.leader).cancel()
        await asyncio.Event().wait()

    if sliced:
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    hosts = Hosts(count)
    dead = []
    for number in range(count):
        hosts.start(number, adding)
    await asyncio.sleep(8)
    once(monkeypatch, owner, stage, die)
    await until(lambda: dead)
    whole = int("1" * count)
    others = whole - 10 ** dead[0]
    assert await hosts.outcomes() == [[whole if counts else others, 2 * others]] * (count - 1)


@consenting
@pytest.mark.parametrize(("deaths", "first"), [(1, "whole"), (2, "lost")])
async def test_members_die_before_the_masks_come_off(deaths, first, monkeypatch):
    async def kill_and_go_on(go_on):
        for number in dead:
            await hosts.kill(number)
        await go_on()

    hosts = Hosts(5)
    for number in range(5):
        hosts.start(number, adding)
    await asyncio.sleep(8)
    dead = [(hosts.leader + 1 + each) % 5 for each in range(deaths)]
    once(monkeypatch, MaskedSum, "_reveal", kill_and_go_on)
    await asyncio.sleep(5)
    others = 11111 - sum(10**number for number in dead)
    assert await hosts.outcomes() == [[11111 if first == "whole" else first, 2 * others]] * (5 - deaths)


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("sliced", [False, True])
@pytest.mark.parametrize(("count", "deaths", "first"), [(4, 1, 1111), (5, 2, 11111), (9, 4, "lost")])
async def test_a_sum_that_one_has_revealed_is_finished_or_lost_for_all(count, deaths, first, sliced, monkeypatch):
    """The five that are left of nine could make a sum of their own, with the same values."""

    async def reveal_to_one(session, members):
        monkeypatch.setattr(FinishableSum, "_ask_to_reveal", real)
        leader = hosts.leader
        await real(session, [session.node.id, hosts.nodes[(leader - 1) % count].id])
        for each in range(deaths):
            hosts.tasks.pop((leader + each) % count).cancel()
        await asyncio.Event().wait()

    if sliced:
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    real = FinishableSum._ask_to_reveal
    hosts = Hosts(count)
    for number in range(count):
        hosts.start(number, adding)
    await asyncio.sleep(8)
    monkeypatch.setattr(FinishableSum, "_ask_to_reveal", reveal_to_one)
    await asyncio.sleep(8)
    assert [outcomes[0] for outcomes in await hosts.outcomes()] == [first] * (count - deaths)


@consenting
async def test_a_member_that_spoils_each_sum_is_left_out_of_the_next_attempt(monkeypatch):
    """Of four, all must stay to the end."""

    async def full_disk(vector, ranges):
        if vector.node is hosts.nodes[3]:
            raise AggregationAborted("the disk is full")
        return await encoding(vector, ranges)

    encoding = CallVector.encoding
    monkeypatch.setattr(CallVector, "encoding", full_disk)
    hosts = Hosts(4)
    async with asyncio.timeout(60):
        assert await hosts.run(lambda group, number: group.sum(10**number)) == [111] * 4


async def test_a_leader_that_can_save_its_vote_but_no_result_gives_way(monkeypatch, tmp_path):
    async def nearly_full(replica, *given):
        if replica is hosts.groups[sick[0]]._entry.member.commits.replica:
            raise JournalError("the disk is full")
        await save(replica, *given)

    async def program(group, number):
        await group.sum(1)
        if group.is_leader:
            sick.append(number)
            monkeypatch.setattr(Replica, "_save", nearly_full)
        await asyncio.sleep(1)
        with suppress(TimeoutError):
            async with asyncio.timeout(30):
                return await group.sum(1)

    sick = []
    save = Replica._save
    hosts = Hosts(4, tmp_path)
    outcomes = await hosts.run(program)
    assert [outcome for number, outcome in enumerate(outcomes) if number != sick[0]] == [4] * 3


async def test_a_member_reveals_nothing_to_a_node_that_does_not_lead(monkeypatch):
    async def ask_from_elsewhere(session):
        thief, victim = (hosts.nodes[(hosts.leader + each) % 4] for each in (1, 2))
        with pytest.raises(RemoteError, match="another node leads"):
            await thief.peer(victim.id).ask(Reveal(session.nonce, session.survivors, {}))
        await real(session)

    real = MaskedSum._reveal
    monkeypatch.setattr(MaskedSum, "_reveal", ask_from_elsewhere)
    hosts = Hosts(4)
    assert await hosts.run(lambda group, number: group.sum(1)) == [4] * 4


async def test_a_late_request_for_a_slice_of_a_larger_sum_is_no_violation(monkeypatch):
    async def program(group, number):
        await group.sum(1)
        if number == 0:
            with pytest.raises(RemoteError, match="does not have that slice"):
                await group.node.peers[0].ask(FetchSlice(Slice(1, "earlier", 0, 1000)))
        return await group.sum(1)

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    hosts = Hosts(3)
    assert await hosts.run(program) == [3] * 3 and hosts.troubles == []


async def test_a_program_whose_means_have_another_type_than_its_start_resumes(tmp_path):
    async def program(group, number):
        model = await group.start_from(np.zeros(2))
        while group.step < 3:
            model = await group.average(np.float32(model + 1), weight=1)
        return model.tolist()

    hosts = Hosts(3, tmp_path)
    assert await hosts.run(program) == await hosts.run(program) == [[3.0, 3.0]] * 3


async def test_a_member_whose_values_are_never_added_is_told():
    async def program(group, number):
        while group.step < 6:
            await asyncio.sleep(1)
            await group.sum(1)

    hosts = Hosts(4)
    for number in range(4):
        hosts.start(number, program, policy=Policy(min_cohort=9) if number == 3 else None)
    assert await hosts.outcomes() == [None] * 4
    assert hosts.troubles == [MeanMissed("step 1", "policy"), *[HostLeftOut("host3", "policy")] * 3]


@consenting
@pytest.mark.parametrize("bad", [np.zeros(3), np.array([np.nan, 0])])
async def test_nobody_waits_for_a_listed_host_that_has_left_with_a_bad_start(bad):
    async def program(group, number):
        await group.start_from(bad if number == 2 else np.zeros(2))
        return asyncio.get_running_loop().time() - began

    began = asyncio.get_running_loop().time()
    outcomes = await Hosts(4).run(program)
    assert isinstance(outcomes.pop(2), InvalidTree) and max(outcomes) < 10


@consenting
@pytest.mark.parametrize("fails", [True, False])
async def test_the_others_go_on_if_the_founder_leaves_at_once(fails):
    async def program(group, number):
        if group.node.seat == 0:
            return await group.average(np.nan, weight=1) if fails else None
        return await group.sum(1)

    outcomes = await Hosts(4, latency=0.02).run(program)
    assert isinstance(outcomes.pop(0), InvalidTree if fails else type(None)) and outcomes == [3] * 3


@consenting
@pytest.mark.parametrize("seed", sweep(range(8), [1, 4]))
async def test_random_deaths_and_returns_give_one_result_for_each_step(seed, tmp_path, monkeypatch):
    rng = random.Random(seed)
    results = {}

    async def program(group, number):
        await group.start_from(np.zeros(5))
        while not is_over:
            await asyncio.sleep(rng.choice([0, 0.001, 0.5]))
            with suppress(SumLost):
                mean = await group.average(np.eye(5)[number], weight=1)
                found = mean.tobytes(), group.contributors
                assert results.setdefault(group.step, found) == found
                assert np.count_nonzero(mean) == len(group.contributors) >= 3

    if seed % 2:
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    is_over = False
    hosts = Hosts(5, tmp_path, latency=0.02)
    for number in range(5):
        hosts.start(number, program)
    await until(lambda: results)
    for _ in range(6):
        await asyncio.sleep(rng.uniform(0, 1.5))
        dead = rng.sample(range(5), rng.choice([1, 1, 2, 3]))
        for number in dead:
            assert not hosts.tasks[number].done(), hosts.tasks[number].exception()
            await hosts.kill(number)
        await asyncio.sleep(rng.uniform(0, 4))
        for number in dead:
            hosts.start(number, program)
    steps = max(results)
    await until(lambda: max(results) > steps + 1 and len(results[max(results)][1]) == 5)
    for number in range(5):
        assert not hosts.tasks[number].done(), hosts.tasks[number].exception()
        await hosts.kill(number)


@consenting
async def test_a_restarted_founder_starts_from_the_latest_mean(tmp_path):
    """It takes itself for the leader until it hears of the next one."""

    async def program(group, number):
        return await group.start_from({"w": np.zeros(3)}), group.step, group.is_leader

    hosts = Hosts(5, tmp_path, latency=0.05)
    seen = []
    for number in range(5):
        hosts.start(number, counting(13, seen))
    await until(lambda: seen and seen[-1][1] == 3)
    founder = hosts.leader
    await hosts.kill(founder)
    await until(lambda: seen[-1][1] == 8)
    model, step, is_leader = await hosts.start(founder, program)
    assert step >= 8 and model["w"].tolist() == [step] * 3 and not is_leader
    await hosts.outcomes()
