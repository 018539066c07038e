"""The guards against a leader that cheats cost no sum: four consenting hosts survive any one death, at any message."""

import asyncio

import numpy as np
import pytest

from p2pfl import run_virtual
from tests.peer_protocol.members import Hosts, until
from tests.sweeps import full

pytestmark = pytest.mark.slow
ENTRIES = 256  # enough for each member to add a slice
PARTS = 3  # cases among which the messages of a sum are dealt out, since each death needs a run of its own


async def sum_with_a_death(victim, fatal, *, silently=False):
    """Kill a host at the message of this number, of those that it sends or is sent. Returns their tags up to there."""
    tags = []
    calling = set()

    def watch(link, packet):
        if not calling or not packet.said or victim not in hosts.tasks:
            return
        if hosts.nodes[victim].id in (link.local, link.remote):
            tags.append(packet.said[2].tag)
            if len(tags) - 1 == fatal:  # at once, so that a request for all reaches only some
                hosts.tasks.pop(victim).cancel()
                hosts.network.kill(f"host{victim}", silently=silently)

    async def program(group, number):
        await asyncio.sleep(5)
        calling.add(number)
        total = await group.sum(np.full(ENTRIES, 1 << number))
        calling.remove(number)
        results[number] = set(total.tolist()), group.contributors
        await asyncio.Future()  # a member that leaves would be a second loss

    results = {}
    hosts = Hosts(4, latency=0.02, watch=watch, may_be_left_out=True)
    tasks = [hosts.start(number, program) for number in range(4)]
    await until(lambda: all(number in results or task.done() for number, task in hosts.tasks.items()))
    survivors = list(hosts.tasks)
    calling.clear()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    errors = [task.exception() for task in tasks if not task.cancelled()]

    assert results.keys() >= set(survivors), (fatal, tags[-1], errors)
    _, contributors = results[survivors[0]]
    added = [number for number in range(4) if hosts.nodes[number].id in contributors]
    assert set(added) >= set(survivors), (fatal, tags[-1])
    for result in results.values():
        assert result == ({sum(1 << number for number in added)}, contributors), (fatal, tags[-1])
    return tags


@pytest.mark.parametrize("victim", [0, 1, full(2), full(3)])
@pytest.mark.parametrize("silently", [False, full(True)])
@pytest.mark.parametrize("part", range(PARTS))
def test_no_sum_is_lost_whenever_one_of_four_hosts_dies(part, victim, silently, is_sliced):
    tags = run_virtual(sum_with_a_death(victim, None))
    assert {"group/begin", "Masked", "Seeds"} <= set(tags)
    assert ("MaskedSlice" in tags) == is_sliced
    for fatal in range(part, len(tags), PARTS):
        assert run_virtual(sum_with_a_death(victim, fatal, silently=silently)) == tags[: fatal + 1]
