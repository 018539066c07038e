"""A member that is frozen, leaves or returns while the others do not."""

import asyncio
from contextlib import suppress

import numpy as np
import pytest

from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.peer_protocol.status.notices import LoopLeftAlone
from tests.peer_protocol.members import Hosts, consenting
from tests.peer_protocol.sites import Sites

pytestmark = pytest.mark.slow


async def test_a_member_that_freezes_while_it_is_given_its_round_goes_on_once_it_thaws(monkeypatch):
    hosts = Hosts(4, latency=0.05, masked=False)
    dismiss = StepMembers.dismiss

    async def freeze_first(members, requests):
        if any(peer.name == "host3" for peer in requests):
            monkeypatch.undo()
            hosts.network.partition(hosts.nodes[3].id, [hosts.nodes[each].id for each in range(3)])
            asyncio.get_running_loop().call_later(100, hosts.network.heal)
        return await dismiss(members, requests)

    async def script(group, number):
        group.node.announce_pauses()  # so its links outlast the silence
        for name in "ab":  # the leader learns the pace, and so gives a request up after a minute
            await group.sum(1, name=name)
        async for each in group.rounds({"w": np.zeros(4)}, 1):
            await each.average()
        return len(group.contributors)

    monkeypatch.setattr(StepMembers, "dismiss", freeze_first)
    assert await hosts.run(script, seconds=130) == [4] * 4


@pytest.mark.parametrize("calls_afterwards", [False, True])
@pytest.mark.parametrize(("way", "warnings"), [("break", 1), ("interrupt", 1), ("all break", 0), ("finish", 0)])
async def test_only_a_member_that_leaves_the_loop_alone_is_told_of_finish(way, warnings, calls_afterwards):
    async def script(group, number):
        with suppress(KeyboardInterrupt):
            async for each in group.rounds({"w": np.zeros(4)}, 2):
                await asyncio.sleep(10)
                await each.average()
                if number == 2 and way == "interrupt":
                    raise KeyboardInterrupt
                if number == 2 and way == "finish":
                    await group.finish()
                if number == 2 or way == "all break":
                    break
        if calls_afterwards:
            await group.sum(1)

    hosts = Hosts(3, latency=0.05, masked=False)
    assert await hosts.run(script) == [None] * 3
    assert len(hosts.told(LoopLeftAlone)) == warnings


@consenting
@pytest.mark.parametrize("number", [0, 3], ids=["founder", "follower"])
async def test_a_member_that_returns_after_the_end_says_how_to_get_the_model(number, tmp_path):
    sites = Sites(Hosts(4, tmp_path), 2)
    await sites.reach(1)
    await sites.crash(number)
    await sites.hosts.outcomes()
    sites.start(number)
    await asyncio.sleep(15)
    assert "any one of them" in str(sites.hosts.nodes[number].waits())
    for other in {0, 1, 2, 3} - {number}:
        sites.start(other)
    assert await sites.hosts.outcomes() == [None] * 4
    assert sites.hosts.groups[number].step == 2
