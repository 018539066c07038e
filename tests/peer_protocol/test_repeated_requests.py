"""A leader that repeats a request never gets two vectors under one set of masks."""

import math

import numpy as np
import pytest

from p2pfl.errors import AggregationAborted, RemoteError
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.sliced import slicing
from tests.peer_protocol.members import Hosts, all_of

pytestmark = pytest.mark.slow


async def signatures_of_repeats(monkeypatch, *, is_concurrent):
    """Ask one member twice for its masked vector. A signature covers the vector's hash; None stands for a refusal."""
    ask_stage = StepMembers.ask_stage
    found = []

    async def ask(peer, request):
        try:
            found.append((await peer.ask(request)).signature)
        except RemoteError:
            found.append(None)

    async def repeating(members, requests, take):
        peer, request = list(requests.items())[-1]
        if found or not isinstance(request, Mask):
            return await ask_stage(members, requests, take)
        if is_concurrent:
            await all_of(ask(peer, request), ask(peer, request))
        else:
            await ask(peer, request)
            await ask(peer, request)
        raise AggregationAborted("the leader begins again")

    monkeypatch.setattr(StepMembers, "ask_stage", repeating)
    flags = np.random.default_rng(0).random((4, 200)) < 0.5
    await Hosts(4).run(lambda group, number: group.sum(flags[number]))
    return found


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("is_sliced", [False, True])
async def test_the_same_request_gets_the_same_vector(is_sliced, is_concurrent, monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if is_sliced else math.inf)
    first, second = await signatures_of_repeats(monkeypatch, is_concurrent=is_concurrent)
    assert first and first == second


@pytest.mark.smoke
async def test_a_second_vector_does_not_leave(monkeypatch):
    encoding = CallVector.encoding

    async def rounding_anew(vector, ranges):
        vector._rounding = b""
        return await encoding(vector, ranges)

    monkeypatch.setattr(CallVector, "encoding", rounding_anew)
    first, second = await signatures_of_repeats(monkeypatch, is_concurrent=False)
    assert first and second is None
