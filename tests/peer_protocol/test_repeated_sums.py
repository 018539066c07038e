"""Without consent, a broken link or a crash at any moment of a sum only costs time."""

import asyncio
import shutil
from collections import defaultdict

import numpy as np
import pytest

from p2pfl.node.events import Note
from p2pfl.peer_protocol.status.notices import MeanLost
from p2pfl.sums.absences.notices import SiteAwaited
from tests.peer_protocol.members import Hosts, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
LATENCY = 0.05
MOMENTS = range(25, 900, 50)  # milliseconds after a call; one between any two messages of its sum and its commit
REVEAL = 375  # the members have masked, and the leader's request for their shares is on its way


def train(weights, local, site):
    """One step with momentum towards a moving target. Returns the new weights, and the loss of the old ones."""
    error = weights - (1 + site) * (1 + local["steps"] % 3)
    local["velocity"] = 0.9 * local["velocity"] + error
    return weights - 0.1 * local["velocity"], error**2


def by_hand(count, rounds, lost):
    """The weights after each round, the pooled losses, and the sites' last local states. `lost`: rounds."""
    states = [{"velocity": 0.0, "steps": 0} for _ in range(count)]
    sizes = [100 + site for site in range(count)]
    weights, losses = [0.0], []
    for round in range(rounds):
        trained = [weights[-1]] * count
        for _ in range(1 + (round in lost)):
            trained, own = zip(*map(train, trained, states, range(count), strict=True), strict=True)
            for local in states:
                local["steps"] += 1
        weights.append(np.average(trained, weights=sizes))
        losses.append(np.average(own, weights=sizes))
    return weights[1:], losses, states


class Trial:
    """From the second round on, a fault strikes one site, a little later than in the round before."""

    def __init__(self, count, folder, moments=MOMENTS, *, pools=True, later_rounds=1):
        self.hosts = Hosts(count, folder, LATENCY)
        self.count = count
        self.moments = moments
        self.rounds = 1 + len(moments) + later_rounds
        self.pools = pools
        self.callers = defaultdict(set)
        self.are_calling = defaultdict(asyncio.Event)
        self.results = {}  # the last weights and loss of each site in each round

    async def begin_call(self, site, *call):
        await asyncio.sleep(1 + site)
        self.callers[call].add(site)
        if len(self.callers[call]) == self.count:
            self.are_calling[call].set()

    async def program(self, group, site):
        model = {"w": np.zeros(1)}
        local = {"velocity": 0.0, "steps": 0}
        async for round in group.rounds(model, self.rounds, local=[local]):
            model["w"][0], loss = train(float(model["w"][0]), local, site)
            await self.begin_call(site, round.number, "mean")
            await round.average(100 + site)
            if self.pools:
                await self.begin_call(site, round.number, "loss")
                loss = await group.average(loss, weight=100 + site, name="loss")
            self.results[round.number, site] = model["w"][0], loss
            local["steps"] += 1  # as a scheduler would
        return local

    async def run(self, fault, victim, call):
        """Returns the moments that have cost a mean."""
        hosts = self.hosts
        for site in range(self.count):
            hosts.start(site, self.program)
        for round, ms in enumerate(self.moments, 1):
            async with asyncio.timeout(300):
                await self.are_calling[round, call].wait()
            await until(lambda: any(hosts.groups[site].is_leader for site in hosts.tasks))
            site = (hosts.leader + (victim == "member")) % self.count
            await asyncio.sleep(ms / 1000)
            await fault(self, site)
        outcomes = await hosts.outcomes(300)
        lost = {each.round for each in hosts.told(MeanLost)}
        weights, losses, states = by_hand(self.count, self.rounds, lost)
        assert outcomes == [pytest.approx(each, abs=1e-5) for each in states]
        assert len(self.results) == self.rounds * self.count
        for (round, _), (own_weights, loss) in self.results.items():
            assert own_weights == pytest.approx(weights[round], abs=1e-5)
            assert not self.pools or loss == pytest.approx(losses[round], abs=1e-4)
        expected = MeanLost | Note if lost else SiteAwaited
        assert [each for each in hosts.troubles if not isinstance(each, expected)] == []
        return [ms for round, ms in enumerate(self.moments, 1) if round in lost]

    async def reset(self, site):
        for other in range(self.count):
            if other != site:
                self.hosts.network.cut(self.hosts.nodes[site].id, self.hosts.nodes[other].id)

    async def outage(self, site):
        self.hosts.network.split(lambda peer_id: peer_id == self.hosts.nodes[site].id)
        await self.reset(site)
        await asyncio.sleep(20)
        self.hosts.network.split(None)

    async def interrupt(self, site):
        """As Ctrl-C does, after which the site still saves its local state."""
        if not self.hosts.tasks[site].done():
            await self.hosts.kill(site)
            await asyncio.sleep(8)
            self.hosts.start(site, self.program)

    async def crash(self, site):
        """The folder stays as it is at this moment."""
        if self.hosts.tasks[site].done():
            return
        folder = self.hosts.folder / str(site)
        copy = shutil.copytree(folder, folder.with_name("copy"))
        self.hosts.network.kill(self.hosts.nodes[site].id)
        await self.hosts.kill(site)
        shutil.rmtree(folder)
        copy.rename(folder)
        await asyncio.sleep(8)
        self.hosts.start(site, self.program)


def in_thirds(*usual):
    """Each moment costs a round, so a case takes every third one. The `usual` pairings still get all moments."""
    thirds = {f"from {moments[0]}": moments for moments in (MOMENTS[first::3] for first in range(3))}
    pairings = pytest.mark.pairings(*(f"{case}-{third}" for case in usual for third in thirds))
    return lambda test: pairings(pytest.mark.parametrize("moments", thirds.values(), ids=thirds)(test))


sizes = pytest.mark.parametrize("count", [3, 5])
victims = pytest.mark.parametrize("victim", ["leader", "member"])


@in_thirds("reset-mean-leader-3", "outage-loss-member-5")
@sizes
@victims
@pytest.mark.parametrize("call", ["mean", "loss"])
@pytest.mark.parametrize("fault", [Trial.reset, Trial.outage])
async def test_a_broken_link_loses_no_sum(fault, call, victim, count, moments, tmp_path):
    assert await Trial(count, tmp_path, moments).run(fault, victim, call) == []


@in_thirds("leader-3", "member-5")
@sizes
@victims
async def test_a_crash_in_a_pooled_call_changes_no_result(victim, count, moments, tmp_path):
    assert await Trial(count, tmp_path, moments).run(Trial.crash, victim, "loss") == []


@in_thirds("True-leader-3", "False-member-5")
@sizes
@victims
@pytest.mark.parametrize("pools", [True, False])
async def test_a_crash_in_a_mean_changes_no_result_unless_it_takes_a_needed_share(
    pools, victim, count, moments, tmp_path
):
    lost = await Trial(count, tmp_path, moments, pools=pools).run(Trial.crash, victim, "mean")
    fatal = [REVEAL - 50, REVEAL] if (count, victim) == (3, "member") else []
    assert lost == [ms for ms in fatal if ms in moments]


@pytest.mark.parametrize(("victim", "ms"), [("leader", REVEAL - 100), ("member", REVEAL)])
@pytest.mark.parametrize("fault", [Trial.crash, Trial.interrupt])
async def test_a_site_returns_to_the_pooled_call_of_the_last_round(fault, victim, ms, tmp_path):
    assert await Trial(3, tmp_path, [ms], later_rounds=0).run(fault, victim, "loss") == []
