"""A tensor that no member has changed is not sent, in whichever way the sum is added."""

import asyncio
import math

import numpy as np
import pytest

from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.errors import SumLost
from p2pfl.peer_protocol.calls.step_maker import StepRetried
from p2pfl.sums.misfits import RangesTooSmall
from p2pfl.sums.sliced import pieces, slicing
from tests.peer_protocol.members import Hosts
from tests.peer_protocol.test_forged_ranges import forge

pytestmark = pytest.mark.slow
SIZE = 30_000


@pytest.fixture(params=["whole", "sliced", "in pieces"], autouse=True)
def way(request, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", math.inf if request.param == "whole" else 1)
    if request.param == "in pieces":
        monkeypatch.setattr(pieces, "IN_PIECES_FROM", 1)


def first_model():
    return list(np.random.default_rng(0).standard_normal((4, SIZE), np.float32))


def training(changed, before_mean=lambda: None):
    """In each round, the last member changes the tensors with these numbers."""

    async def program(group, number):
        model = first_model()
        async for round in group.rounds(model, len(changed)):
            await asyncio.sleep(10)
            if number == 3:
                before_mean()
                for at in changed[round.number]:
                    model[at] += 1
            await round.average()
        return model

    return program


async def test_the_bytes_follow_the_tensors_that_anybody_has_changed():
    hosts, marks = Hosts(4, latency=0.02), []
    changed = [(0, 1, 2, 3), (2,), (), (0, 3), (0, 1, 2, 3), ()]

    def count():
        marks.append(sum(node.statistics().bytes_sent for node in hosts.nodes.values()))

    models = await hosts.run(training(changed, count))
    for model in models:
        np.testing.assert_allclose(model, first_model() + np.array([[3], [2], [3], [3]]) / 4, rtol=0, atol=1e-5)
    sent = np.diff(marks)
    assert (sent / sent[0]).tolist() == pytest.approx([1, 0.25, 0, 0.5, 1], abs=0.04)
    assert not hosts.told(StepRetried)


@pytest.mark.smoke
async def test_a_new_leader_finishes_a_shortened_sum(monkeypatch):
    lost = []

    def watch(link, packet):
        if packet.said and packet.said[2].tag == "Seeds" and not lost:
            lost.append(hosts.leader)
            hosts.network.kill(hosts.nodes[lost[0]].id)
            hosts.tasks.pop(lost[0]).cancel()

    async def program(group, number):
        model = first_model()
        async for round in group.rounds(model, 1):
            await asyncio.sleep(10)
            model[1] += number
            await round.average()
        return model

    async def taking_over(new_sum, *given):
        """As a leader that was not in the sum, it knows only the whole length."""
        expected = []
        monkeypatch.setattr(new_sum.node, "expect", lambda spec: expected.append(spec.shape))
        await take_over(new_sum, *given)
        assert new_sum.result is not None or expected[-1] == (new_sum.aggregator.size,) < expected[0]
        finished.append(True)

    finished, take_over = [], FinishableSum.take_over
    monkeypatch.setattr(FinishableSum, "take_over", taking_over)
    hosts = Hosts(5, latency=0.02, watch=watch)
    for model in await hosts.run(program):
        np.testing.assert_allclose(model, first_model() + np.array([[0], [2], [0], [0]]), rtol=0, atol=1e-5)
    assert finished


async def test_a_leader_that_calls_a_changed_tensor_unchanged_gets_equal_answers_and_no_sum(monkeypatch):
    async def program(group, number):
        await group.start_from([np.zeros(70_000, np.float32)] * 2)
        return await group.average([np.full(70_000, value, np.float32) for value in (number == 3, 1)], weight=1)

    forge(monkeypatch, 1, 0.0)
    hosts = Hosts(4)
    assert all(isinstance(each, SumLost) for each in await hosts.run(program))
    assert len(hosts.told(RangesTooSmall)) == 1
