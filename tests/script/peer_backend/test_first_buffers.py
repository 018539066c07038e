"""The first weights of a loop show no member's buffers in silence."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import InvalidTree, Policy, PolicyError, SumLost, UserError
from p2pfl.node.events import Note
from p2pfl.peer_protocol.calls.choice import CallChoice
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.misses import MeanMissed
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.peer_protocol.calls.step_maker import StepMaker
from p2pfl.peer_protocol.calls.step_messages import CallStatus
from p2pfl.script.peer_backend.first_buffers import FirstBuffers
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.trees.encoding import TreeEncoding
from tests.peer_protocol.members import Hosts, consenting, once, short_of_hosts, until
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
STRICT = Policy(require="secure-sum", accept="data_buffers")
ACCEPTING = Policy(accept="data_buffers")


def drawn(function, *arguments):
    return lambda number: function(*arguments, generator=torch.Generator().manual_seed(number))


DATA = {
    "one number": lambda number: torch.tensor(float(number)),  # among three, one member has the mean
    "class weights of unlike sites": lambda number: 0.01 + 50 * torch.eye(10)[number],
    "means of a site with larger units": lambda number: torch.linspace(-1, 2, 20) * (1 + 99 * (number == 0)),
    "a long scaler": lambda number: 1 + drawn(torch.rand, 70_000)(number),
}
PATTERNS = {
    "random features": drawn(torch.randn, 8, 16),
    "random features in bfloat16": lambda number: drawn(torch.randn, 8, 16)(number).bfloat16(),
    "long random features": drawn(torch.randn, 70_000),
    "a permutation": drawn(torch.randperm, 12),
    "a count": lambda number: torch.tensor([1, 0, 2, 1][number]),  # the sender has the mean
    "a flag": lambda number: torch.tensor(number == 2),
    "a mask of floats": lambda number: (drawn(torch.rand, 100)(number) < 0.9).float(),
    "a short mask for attention": lambda number: -1e4 * torch.eye(4)[number],
    "log priors of which one site lacks a class": lambda number: torch.tensor([1.0 + number, number != 2]).log(),
    "large numbers beside -inf": lambda number: torch.tensor([-math.inf, 1e5 * (number + 1)]),
    "a mask with -inf": lambda number: torch.full((4, 4), -math.inf).triu(number),
}


def starting(buffer, rounds=1, *, persistent=True):
    """A program that returns its buffer as the loop has left it."""

    async def program(group, number):
        model = nn.ParameterDict({"w": torch.zeros(2)})
        if (own := buffer(number)) is not None:
            model.register_buffer("b", own, persistent=persistent)
        async for each in group.rounds(model, rounds):
            assert group.step == each.number, "the mean of the buffers is no step"
            model.w.detach().add_(1)
            await each.average()
        return model.b

    return program


@pytest.mark.pairings
@pytest.mark.parametrize("kind", DATA)
@pytest.mark.parametrize(("count", "policy"), [(3, ACCEPTING), (4, STRICT)])
async def test_accepted_floats_that_differ_begin_as_their_mean(kind, count, policy):
    hosts = Hosts(count, policy=policy)
    mean = torch.stack([DATA[kind](number) for number in range(count)]).mean(0)
    torch.testing.assert_close(await hosts.run(starting(DATA[kind])), [mean] * count)
    assert hosts.troubles == []


@pytest.mark.parametrize("masked", [True, False])
@pytest.mark.parametrize("kind", sweep(["class weights of unlike sites", "a long scaler"], ["a long scaler"]))
async def test_data_stops_its_sites_and_the_mended_run_begins(kind, masked, tmp_path):
    hosts = Hosts(3, tmp_path, masked=masked)
    for number in range(3):
        hosts.start(number, starting(DATA[kind]))
    await until(lambda: any(task.done() for task in hosts.tasks.values()))
    first = next(number for number, task in hosts.tasks.items() if task.done())
    assert hosts.tasks[first].exception().rules == ("data_buffers",)
    for number in range(3):
        await hosts.kill(number)
    found = await hosts.run(starting(DATA[kind], persistent=False))
    assert all(each.equal(DATA[kind](number)) for number, each in enumerate(found))


async def test_the_run_begins_with_the_others_weights_once_the_first_site_has_stopped(tmp_path):
    async def program(group, number):
        tree = {"w": np.eye(8) * (group.node.id != group.members[0] or group.step > 0)}
        async for each in group.rounds(tree, 1):
            tree["w"] += 1
            await each.average()
        return tree["w"].trace()

    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, program)
    await until(lambda: any(task.done() for task in hosts.tasks.values()))
    [first] = [number for number, task in hosts.tasks.items() if task.done()]
    assert hosts.tasks[first].exception().rules == ("other_first_weights",)
    await asyncio.sleep(60)
    hosts.start(first, program)
    assert await hosts.outcomes() == [16] * 4


@pytest.mark.parametrize("kind", PATTERNS)
async def test_an_accepted_pattern_is_one_members(kind):
    hosts = Hosts(3, policy=ACCEPTING)
    found = await hosts.run(starting(PATTERNS[kind]))
    sender = next(number for number, node in hosts.nodes.items() if node.id == hosts.groups[0].members[0])
    assert all(each.equal(PATTERNS[kind](sender)) for each in found)
    assert hosts.troubles == []


@pytest.mark.parametrize("kind", sweep(PATTERNS, ["random features", "a permutation", "a count", "a mask with -inf"]))
async def test_a_policy_that_requires_masks_refuses_a_pattern_until_it_is_equal(kind, tmp_path):
    hosts = Hosts(4, tmp_path, policy=STRICT)
    for error in await hosts.run(starting(PATTERNS[kind])):
        assert isinstance(error, PolicyError)
        assert "differ in b," in str(error)
    equal = PATTERNS[kind](1)
    assert all(each.equal(equal) for each in await hosts.run(starting(lambda _: equal.clone())))


async def test_a_leader_cannot_pass_buffers_off_as_equal(monkeypatch):
    monkeypatch.setattr(TreeEncoding, "unequal_leaves", lambda *_: set())
    found = await Hosts(4, policy=STRICT).run(starting(PATTERNS["a permutation"]))
    assert [type(each) for each in found] == [PolicyError] * 4


async def test_a_buffer_that_is_not_persistent_stays_at_its_site():
    hosts = Hosts(4, policy=STRICT)
    assert await hosts.run(starting(DATA["one number"], persistent=False)) == [0, 1, 2, 3]
    assert hosts.troubles == []


async def test_a_group_without_masks_begins_with_the_same_mean():
    assert await Hosts(2, masked=False, policy=ACCEPTING).run(starting(DATA["one number"])) == [0.5] * 2


@pytest.mark.parametrize("name", ["running_mean", "batch_stats.shift"])
async def test_running_statistics_are_averaged_however_unlike_they_are(name):
    async def program(group, number):
        tree = {"w": 0.0, name: own[number].copy(), "num_batches_tracked": 2 * number}
        async for _ in group.rounds(tree, 1):
            break
        return tree

    own = np.random.default_rng(0).normal(size=(4, 64))
    for tree in await Hosts(4, policy=STRICT).run(program):
        assert tree[name] == pytest.approx(own.mean(0))
        assert tree["num_batches_tracked"] == 3


async def test_a_restart_does_not_add_the_buffers_again(tmp_path):
    hosts = Hosts(3, tmp_path, policy=ACCEPTING)
    await hosts.run(starting(DATA["one number"]))
    assert await hosts.run(starting(lambda number: torch.tensor(7.0 + number), 2)) == [1] * 3
    assert hosts.troubles == []


@consenting
@pytest.mark.parametrize("odd", [None, torch.zeros(3)])
@pytest.mark.parametrize("seat", [0, 3])
async def test_a_member_with_other_buffers_is_refused(odd, seat):
    found = await Hosts(4).run(starting(lambda number: odd if number == seat else torch.tensor(5.0)))
    error = found.pop(seat)
    assert isinstance(error, InvalidTree)
    assert str(error).startswith("b is ")
    assert found == [5] * 3


async def test_a_member_that_restarts_after_the_mean_gets_the_first_weights(monkeypatch, tmp_path):
    real = FirstBuffers.agree
    waiting = []
    going_on = asyncio.Event()

    async def agree(*arguments):
        await real(*arguments)
        waiting.append(True)
        await going_on.wait()

    monkeypatch.setattr(FirstBuffers, "agree", agree)
    hosts = Hosts(4, tmp_path, policy=ACCEPTING)
    program = starting(DATA["one number"])
    for number in range(4):
        hosts.start(number, program)
    await until(lambda: len(waiting) == 4)
    await hosts.kill(3)
    hosts.start(3, program)
    await asyncio.sleep(20)
    going_on.set()
    assert await hosts.outcomes() == [1.5] * 4


@consenting
async def test_a_leader_may_die_within_the_mean(monkeypatch):
    async def die(go_on):
        hosts.tasks.pop(hosts.leader).cancel()
        await asyncio.sleep(1000)

    hosts = Hosts(4, policy=ACCEPTING)
    once(monkeypatch, StepMaker, "_propose", die)
    assert await hosts.run(starting(DATA["one number"])) == [1.5] * 3


@consenting
@pytest.mark.parametrize(
    ("values", "policy", "outcome"),
    [
        ([1] * 5, None, torch.Tensor),
        ([2] * 5, None, torch.Tensor),
        ([2] * 5, STRICT, SumLost),
        (range(2, 7), ACCEPTING, SumLost),
    ],
)
async def test_after_a_lost_mean_only_equal_buffers_leave(monkeypatch, values, policy, outcome):
    async def kill_two(go_on):
        for number in ((hosts.leader + 1) % 5, (hosts.leader + 2) % 5):
            await hosts.kill(number)
        await go_on()

    hosts = Hosts(5, policy=policy)
    once(monkeypatch, MaskedSum, "_reveal", kill_two)
    found = await hosts.run(starting(lambda number: torch.tensor(float(values[number]))))
    assert [type(each) for each in found] == [outcome] * 3


@consenting
@pytest.mark.parametrize("shape", [(), (1,)])
async def test_a_restart_without_one_member_makes_no_second_mean(monkeypatch, tmp_path, shape):
    real = FirstBuffers.agree

    async def crash(*arguments):
        await real(*arguments)
        await asyncio.sleep(1)
        raise MemoryError

    hosts = Hosts(4, tmp_path, policy=ACCEPTING)
    with monkeypatch.context() as patched:
        patched.setattr(FirstBuffers, "agree", crash)
        await hosts.run(starting(DATA["one number"]))
    await hosts.kill(3)
    for number in range(3):
        hosts.start(number, starting(lambda number: torch.full(shape, float(number))))
    found = await hosts.outcomes()
    assert [type(each) for each in found] == [UserError] * 3 if shape else found == [1.5] * 3


@pytest.mark.smoke
def test_a_latecomer_is_not_refused_if_the_others_begin_without_the_mean():
    calls = [CallId(operation, position=Position(1)) for operation in ("rounds", "rounds", "buffers")]
    reports = [SimpleNamespace(status=CallStatus("ready", 0, Position(1), False, call), fewest=3) for call in calls]
    choice = CallChoice({Mock(): report for report in reports}, GroupState(), 3)
    assert (choice.call, choice.mistaken) == (calls[0], [])


@consenting
async def test_a_slow_member_that_only_watches_is_not_told_of_missed_means():
    async def program(group, number):
        async for each in group.rounds({"w": 0.0, "running_var": 1.0}, 6):
            await asyncio.sleep(200 if number == 3 and each.number == 2 else 1)
            each.state["w"] += 1
            await each.average(weight=number < 3)

    hosts = Hosts(4)
    await hosts.run(program)
    assert hosts.told(MeanMissed) == []


@short_of_hosts
@consenting
async def test_a_latecomer_is_told_which_of_its_buffers_are_replaced():
    async def program(group, number):
        model = nn.BatchNorm1d(2)
        model.running_var.fill_(2)
        model.register_buffer("b", torch.tensor(5.0 + (number == 3)))
        async for each in group.rounds(model, 3):
            model(torch.randn(4, 2))
            await asyncio.sleep(60)
            await each.average()

    hosts = Hosts(4)
    for number in range(4):
        await asyncio.sleep(120 if number == 3 else 0)
        hosts.start(number, program)
    assert await hosts.outcomes() == [None] * 4
    assert sum("replaces this site's b;" in str(each) for each in hosts.told(Note)) == 1
