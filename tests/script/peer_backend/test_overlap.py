"""`Group.rounds` with `overlap=True`."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

from p2pfl import InvalidTree, MemoryNetwork, run_virtual
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.node.events import Note
from p2pfl.peer_protocol.status.notices import MeanLost
from p2pfl.script.peer_backend.overlap import BackgroundMean
from p2pfl.system import cores
from tests.peer_protocol.members import Hosts, consenting, once, until
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]

SIZE = 64


def start():
    return {"a": np.zeros(24, np.float32), "b": np.zeros((5, 8), np.float32)}


def flat(tree):
    return np.concatenate([leaf.ravel() for leaf in tree.values()])


def stepped(weights, member):
    """A step towards the member's own optimum."""
    return weights + (np.arange(SIZE) + 10 * member - weights) / 4


def train(tree, member):
    tree["a"][:], tree["b"].ravel()[:] = np.split(stepped(flat(tree), member), [24])


def streamed(members, count, momentum=0.0, *, ends_whole=True):
    """Streaming DiLoCo in plain numpy: four fragments in turn, each a round late."""
    common, velocity, own = np.zeros(SIZE), np.zeros(SIZE), np.zeros((members, SIZE))
    arriving = slice(0, 0)
    for number in range(count):
        own = np.array([stepped(weights, member) for member, weights in enumerate(own)])
        own[:, arriving] = common[arriving]
        is_whole = ends_whole and number == count - 1
        arriving = slice(None) if is_whole else slice(number % 4 * 16, number % 4 * 16 + 16)
        change = np.average(own, axis=0, weights=np.arange(1, members + 1))[arriving] - common[arriving]
        velocity[arriving] = momentum * velocity[arriving] + change
        common[arriving] += change + momentum * velocity[arriving]
    return common


def program_with(count, during=None, after=None, **options):
    async def program(group, member):
        model = start()
        async for round in group.rounds(model, count, overlap=True, **options):
            await asyncio.sleep(1)
            train(model, member)
            if during is not None and await during(group, round, member):
                break
            await round.average(weight=1 + member)
            if after is not None and await after(group, round, member):
                break
        return flat(model)

    return program


def assert_one_model(models, expected=None):
    assert len({model.tobytes() for model in models}) == 1
    if expected is not None:
        assert models[0] == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize(
    ("count", "momentum", "masked"), [(1, 0, True), (2, 0, True), (10, 0.5, True), (7, 0.5, False)]
)
def test_it_is_streaming_diloco_and_ends_with_one_model(count, momentum, masked):
    hosts = Hosts(3, latency=0.01, masked=masked)
    counted = []

    async def note(group, round, member):
        counted.append((round.number, round.counted))

    models = run_virtual(hosts.run(program_with(count, after=note, momentum=momentum)))
    assert_one_model(models, streamed(3, count, momentum))
    assert sorted(counted) == [(number, number > 0 or count == 1) for number in range(count) for _ in range(3)]
    assert not hosts.troubles


def test_a_mean_leaves_half_of_the_cores_to_the_training_that_it_overlaps():
    spares = set()

    async def note(group, round, member):
        spares.add((round.number, 0.5 in cores._shares))

    run_virtual(Hosts(3, latency=0.5).run(program_with(2, during=note)))
    assert spares - {(0, True)} == {(0, False), (1, True)}  # a quick member in this process may be a round ahead
    assert 0.5 not in cores._shares


def test_other_calls_of_a_round_keep_their_places():
    totals = []

    async def add(group, round, member):
        totals.append((await group.sum(round.number, name="number"), round.number, group.counted))

    models = run_virtual(Hosts(3, latency=0.01).run(program_with(6, during=add, after=add)))
    assert_one_model(models, streamed(3, 6))
    assert sorted(totals) == [(3 * number, number, True) for number in range(6) for _ in range(6)]


def test_nine_tenths_of_the_time_are_training_where_a_mean_takes_as_long():
    def seconds_of(count, training, **options):
        hosts = Hosts(4)
        hosts.network = MemoryNetwork(delay=lambda source, destination, size: 0.001 + size / 1e6)

        async def program(group, member):
            model = np.zeros(300_000, np.float32)
            clock = asyncio.get_running_loop().time
            began = None
            async for round in group.rounds(model, count, **options):
                began = began or clock()
                await asyncio.sleep(training)
                model += 1 + member
                await round.average()
            return clock() - began

        return max(run_virtual(hosts.run(program)))

    mean = seconds_of(2, 0) / 2
    assert 2 * mean / seconds_of(2, mean) == pytest.approx(0.5, abs=0.05)
    assert 12 * mean / seconds_of(12, mean, overlap=True) > 0.9


@pytest.mark.smoke
@pytest.mark.parametrize("finishers", [{0, 1, 2}, {1}])
def test_finish_averages_the_whole_model(finishers):
    async def finish(group, round, member):
        if round.number == 5 and member in finishers:
            await group.finish()

    hosts = Hosts(3, latency=0.01)
    assert_one_model(run_virtual(hosts.run(program_with(20, after=finish))), streamed(3, 6))
    assert not hosts.told(Note)


def test_break_leaves_all_with_the_fragments_that_have_arrived():
    async def stop(group, round, member):
        return round.number == 5

    async def stop_in_turn(group, round, member):
        await asyncio.sleep(member)
        return round.number == 5

    three, four = Hosts(3), Hosts(4, latency=0.15)
    assert_one_model(run_virtual(three.run(program_with(20, after=stop))), streamed(3, 5, ends_whole=False))
    assert_one_model(run_virtual(four.run(program_with(20, during=stop_in_turn))), streamed(4, 4, ends_whole=False))
    assert [str(hosts.told(Note)).count("left early") for hosts in (three, four)] == [3, 4]


@consenting
@pytest.mark.parametrize(
    ("victim", "seconds"), [("leader", 0.03), full("leader", 0.09), ("follower", 0.05), ("all", 0.09)]
)
def test_members_restart_while_a_fragment_travels(tmp_path, victim, seconds):
    hosts = Hosts(4, tmp_path, latency=0.01)
    last = {}

    async def note(group, round, member):
        total = await group.sum(1)
        assert total >= 3 if group.contributors else hosts.told(MeanLost)  # a round after a lost fragment is void
        last[member] = round.number, round.counted

    async def run():
        program = program_with(24, after=note)
        for member in range(4):
            hosts.start(member, program)
        await until(lambda: last.get(0, (0,))[0] == 3)
        await asyncio.sleep(seconds)
        victims = {"leader": [hosts.leader], "follower": [(hosts.leader + 1) % 4], "all": range(4)}[victim]
        for member in victims:
            await hosts.kill(member)
        await asyncio.sleep(3)
        for member in victims:
            hosts.start(member, program)
        return await hosts.outcomes()

    models = run_virtual(run())
    assert_one_model(models)
    assert models[0] == pytest.approx(np.arange(SIZE) + 20, abs=1)
    assert list(last.values()) == [(23, True)] * 4


@pytest.mark.smoke
@pytest.mark.parametrize("lost", [2, 4])
def test_a_lost_fragment_is_sent_again_after_further_training(monkeypatch, lost):
    hosts = Hosts(3)
    numbers = []

    async def fail(real):
        await real()
        raise AggregationAborted("too many members have died")

    async def note(group, round, member):
        if member == 0:
            numbers.append(round.number)
            if numbers == [*range(lost + 1)]:
                once(monkeypatch, FinishableSum, "total", fail)

    assert_one_model(run_virtual(hosts.run(program_with(6, after=note))))
    assert numbers == [*range(lost + 2), *range(lost, 6)]
    assert hosts.told(MeanLost) == [MeanLost(lost)] * 3


@consenting
def test_a_sick_member_gets_the_error_and_comes_back():
    errors = []

    async def program(group, member):
        model = start()
        async for round in group.rounds(model, 12, overlap=True):
            await asyncio.sleep(1)
            train(model, member)
            if (member, round.number) == (3, 2) and not errors:
                model["b"][-1] = np.nan
            try:
                await round.average()
            except InvalidTree as error:
                errors.append(str(error))
        assert round.counted
        return flat(model)

    assert_one_model(run_virtual(Hosts(4).run(program)))
    assert len(errors) == 1
    assert errors[0].startswith("b has NaN")


def test_a_cancelled_average_leaves_the_loop_usable():
    cancelled = []

    async def program(group, member):
        model = start()
        async for round in group.rounds(model, 8, overlap=True):
            train(model, member)
            try:
                async with asyncio.timeout(0.01 if (member, round.number) == (3, 2) and not cancelled else None):
                    await round.average()
            except TimeoutError:
                cancelled.append(member)
        assert round.counted
        return flat(model)

    assert_one_model(run_virtual(Hosts(4, latency=0.05).run(program)))
    assert cancelled == [3]


def test_narrow_fragments_of_one_large_tensor():
    async def program(group, member):
        model = np.zeros((300, 301), np.float32)
        async for round in group.rounds(model, 6, overlap=True, bits=8):
            model += 1
            await round.average()
        return model

    models = run_virtual(Hosts(3).run(program))
    assert_one_model(models)
    assert [part.mean() for part in np.array_split(models[0].ravel(), 4)] == pytest.approx([4, 5, 5, 5], abs=0.02)


@consenting
@pytest.mark.parametrize("is_forged", [False, True])
def test_a_member_that_is_not_in_a_mean_checks_the_fragments_that_it_does_not_load(is_forged, monkeypatch):
    result = BackgroundMean.result

    def forged(pending):
        common = result(pending)
        return replace(common, content=common.content ^ (is_forged and not pending.is_counted))

    async def program(group, member):
        async for each in group.rounds(start(), 5, overlap=True):
            await asyncio.sleep(1)
            train(each.state, member)
            await each.average(weight=(member, each.number) != (3, 1))

    monkeypatch.setattr(BackgroundMean, "result", forged)
    assert isinstance(run_virtual(Hosts(4).run(program))[3], RemoteProtocolError) == is_forged
