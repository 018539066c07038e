"""A group that is large enough for its members to pass the leader's requests on."""

import asyncio
from collections import Counter

import pytest

from p2pfl.consensus.spread_sums import SpreadMask, SpreadReveal, SpreadShare
from p2pfl.consensus.spread_votes import SpreadFollow
from p2pfl.node.dispatch import Dispatch
from p2pfl.node.spread import spreader
from p2pfl.node.spread.pieces import FetchPieces
from p2pfl.peer_protocol.calls import commits
from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow


@pytest.mark.smoke
async def test_a_group_spreads_its_requests_and_gets_its_sums(monkeypatch):
    monkeypatch.setattr(spreader, "SPREAD_FROM_RECEIVERS", 4)
    monkeypatch.setattr(commits, "_DIRECT_BYTES", 0)
    tags = Counter()
    monkeypatch.setattr(Dispatch, "release", lambda dispatch, peer, body: tags.update([body.tag]))

    async def program(group, number):
        sums = [await group.sum(number + step) for step in range(2)]
        await asyncio.sleep(1)
        return sums, tags[FetchPieces.tag]  # later, pieces of members that have left may have to be fetched

    hosts = Hosts(6, latency=0.01)
    assert await hosts.run(program) == [([15, 21], 0)] * 6
    assert all(tags[kind.tag] for kind in (SpreadShare, SpreadMask, SpreadReveal, SpreadFollow))
    assert not hosts.troubles
