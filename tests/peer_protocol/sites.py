"""A script whose model shows who was in each mean, through `rounds` or through bare calls."""

import asyncio
import math

import numpy as np
import pytest

from p2pfl.peer_protocol.calls.misses import MeanMissed

both_ways = pytest.mark.parametrize("way", ["rounds", "bare"])


def now():
    return asyncio.get_running_loop().time()


class Sites:
    """Starts all hosts. Member n works for `seconds(n, round)`, and then gives the n-th unit vector."""

    def __init__(self, hosts, count, seconds=lambda number, round: 4, way="rounds"):
        self.hosts, self.count, self.seconds = hosts, count, seconds
        self.script = self._in_rounds if way == "rounds" else self._bare
        self.members = {}  # by round
        self.ended = {}  # the time, by round
        self.breaks = {}  # the round in which a member leaves once
        self._changed = asyncio.Event()
        self._units = np.eye(len(hosts.addresses))
        for number in range(len(hosts.addresses)):
            self.start(number)

    def start(self, number, **options):
        return self.hosts.start(number, self.script, **options)

    async def crash(self, *numbers):
        """End hosts without a goodbye on their links."""
        for number in numbers:
            self.hosts.network.kill(self.hosts.nodes[number].id)
        for number in numbers:
            await self.hosts.kill(number)

    async def reach(self, round):
        """Wait until a second after this round has begun."""
        async with asyncio.timeout(20_000):
            while round - 1 not in self.members:
                self._changed.clear()
                await self._changed.wait()
        await asyncio.sleep(1)

    async def stop(self):
        for number in list(self.hosts.tasks):
            await self.hosts.kill(number)

    def length(self, round):
        return self.ended[round] - self.ended[round - 1]

    def missed_by(self, number):
        return [round for round, members in sorted(self.members.items()) if number not in members]

    @property
    def reasons(self):
        return [event.reason for event in self.hosts.told(MeanMissed)]

    async def _work(self, number, round):
        """Returns whether the member stays."""
        seconds = self.seconds(number, round)
        await (asyncio.Future() if math.isinf(seconds) else asyncio.sleep(seconds))
        if self.breaks.get(number) != round:
            return True
        del self.breaks[number]
        return False

    def _note(self, round, mean):
        self.members[round] = np.flatnonzero(mean > 0.01).tolist()
        self.ended.setdefault(round, now())
        self._changed.set()

    async def _in_rounds(self, group, number):
        async for each in group.rounds({"w": 0 * self._units[number]}, self.count):
            if not await self._work(number, each.number):
                break
            each.state["w"][:] = self._units[number]
            await each.average()
            if each.counted:
                self._note(each.number, each.state["w"])

    async def _bare(self, group, number):
        await group.start_from(0 * self._units[number])
        while group.step < self.count and await self._work(number, group.step):
            mean = await group.average(self._units[number], weight=1)
            self._note(group.step - 1, mean)
