"""Runs one seed of absences among sites of which none, some or all have consented to being left out.

A sum counts as soon as one member gives out a share for it, so lost sums are judged too.
"""

import asyncio
import random
from collections import Counter
from unittest.mock import patch

import numpy as np

import p2pfl
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.protocols.secagg_client import Client
from tests.peer_protocol.fuzz.trial import ACCUSATIONS
from tests.peer_protocol.members import Hosts
from tests.sums.absences.judge import shown_sites

FAULTS = ("kill", "kill_leader", "lose_sum", "restart_all", "reset", "partition", "hang", "arrive", "give_consent")
STANDSTILL_SECONDS = 600
ROUND_SECONDS = 15


async def end_of_training():
    """All trainings end at about the same times, so that a fault can aim at a sum."""
    await asyncio.sleep(ROUND_SECONDS - asyncio.get_running_loop().time() % ROUND_SECONDS)


class AbsenceTrial:
    def __init__(self, seed, folder):
        self.rng = rng = random.Random(f"absences {seed}")
        self.founders = list(range(rng.choice([3, 4, 4, 5, 5, 6])))
        self.latency = rng.choice([0.002, 0.03, 0.08])
        self.hosts = Hosts(len(self.founders), folder, self.latency, seed=seed)
        self.consenting = set(rng.sample(self.founders, rng.choice([0, 0, 1, 2, 2, 3, len(self.founders)])))
        # One site has no weight in some rounds. Three others must be left that are in every sum.
        self.watcher = min(self.consenting) if len(self.founders) > 3 and self.consenting and seed % 2 else None
        self.pools_before, self.pools_after = rng.choice([(0, 0), (0, 1), (0, 1), (1, 0), (1, 1)])
        self.faults = rng.choices(FAULTS, k=3)
        self.story = [f"{len(self.founders)} sites, consent of {self.consenting}, watcher {self.watcher}"]
        self.sums = set()
        self.shown = set()
        self.means = Counter()  # that each site was counted in
        self.hung = {}  # the event that ends the hang of each site
        self.revealing = asyncio.Event()
        self.is_ending = False

    async def run(self):
        reveal = Client.reveal

        def watched_reveal(client):
            self.judge(client._survivors)
            return reveal(client)

        with patch.object(Client, "reveal", watched_reveal):
            try:
                await self.play()
            except BaseException as error:
                error.add_note("\n".join([*self.story, f"sums: {sorted(map(sorted, self.sums))}"]))
                raise
            finally:
                for site in list(self.hosts.tasks):
                    await self.hosts.kill(site)

    async def play(self):
        self.start(*self.founders)
        await self.goes_on()
        for fault in self.faults:
            await end_of_training()
            await asyncio.sleep(self.rng.uniform(0, 50 * self.latency))  # three sums take about as long
            self.story.append(fault)
            await getattr(self, fault)()
            if self.rng.random() < 0.6:  # otherwise the next fault strikes while a site is on its way back
                await self.goes_on()
        await self.goes_on()
        self.is_ending = True
        first, *others = outcomes = await self.hosts.outcomes(STANDSTILL_SECONDS)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        assert others == [first] * len(others), "the sites end with different models"
        self.check()

    def judge(self, members):
        """A consent that is given later excuses no earlier sum."""
        sites = {identity.peer_id: site for site, identity in self.hosts.identities.items()}
        self.sums.add(frozenset(sites[member] for member in members))
        self.shown |= shown_sites(self.sums, self.consenting)
        self.revealing.set()

    def check(self):
        assert not self.shown, f"the sums show {self.shown}"
        assert not self.hosts.told(ACCUSATIONS), self.hosts.told(ACCUSATIONS)
        refusals = [each for each in self.hosts.told(AggregationLeft) if "consented" in each.reason]
        assert not refusals, f"an honest leader has asked for a sum that the rule forbids: {refusals}"

    # -- the sites ---------------------------------------------------------------------------------------------------

    def start(self, *sites):
        for site in sites:
            self.hosts.start(site, self.program, may_be_left_out=site in self.consenting)

    async def program(self, group, site):
        model = {"w": np.zeros(2)}
        async for round in group.rounds(model, 10**6):
            await end_of_training()
            await asyncio.sleep(self.rng.uniform(0, 4 * self.latency))
            if site in self.hung:
                await self.hung[site].wait()
            model["w"] += 1 + site
            for _ in range(self.pools_before):
                await self.pool(group, site, "before")
            await round.average(0 if site == self.watcher and round.number % 3 == 1 else 1)
            self.means[site] += round.counted
            for _ in range(self.pools_after):
                await self.pool(group, site, "after")
            if self.is_ending and site == 0:
                await group.finish()
        return model["w"].tolist()

    async def pool(self, group, site, name):
        try:
            total = await group.sum(1 << site, name=name)
        except p2pfl.SumLost:
            assert self.consenting or site not in self.founders, "a pooled call is lost, and nobody was left out"
        else:
            inside = frozenset(each for each in self.hosts.identities if total >> each & 1)
            assert inside in self.sums if group.contributors else total == 0

    @property
    def adding(self):
        """All sites, apart from newcomers without consent."""
        return {*self.founders, *self.consenting}

    async def goes_on(self):
        """Wait until those have been in two new means."""
        goals = {site: self.means[site] + 2 for site in self.adding}
        for _ in range(STANDSTILL_SECONDS // 5):
            await asyncio.sleep(5)
            for site, task in self.hosts.tasks.items():
                assert not task.done(), f"site {site} has ended with {task.result()}"
            self.check()
            if all(self.means[site] >= goal for site, goal in goals.items()):
                return
        waits = {site: self.hosts.nodes[site].waits() for site in self.hosts.tasks}
        raise AssertionError(f"the run stands still: {self.means}, {waits}")

    def leaders(self):
        return [site for site, group in self.hosts.groups.items() if site in self.hosts.tasks and group.is_leader][:1]

    def some(self):
        return self.rng.sample(sorted(self.hosts.tasks), self.rng.choice([1, 1, 2]))

    async def pause(self, *sites, longest=40):
        seconds = self.rng.choice([0, 1, 3, 10, longest, longest])
        self.story.append(f"  {sites} for {seconds} s, from {asyncio.get_running_loop().time():.2f}")
        await asyncio.sleep(seconds)

    async def restart(self, *sites):
        is_silent = self.rng.random() < 0.3
        for site in sites:
            assert not self.hosts.tasks[site].done(), f"site {site} has ended with {self.hosts.tasks[site].result()}"
            if site in self.hosts.identities:
                self.hosts.network.kill(self.hosts.identities[site].peer_id, silently=is_silent)
            await self.hosts.kill(site)
        await self.pause(*sites)
        self.start(*sites)

    # -- the faults --------------------------------------------------------------------------------------------------

    async def kill(self):
        await self.restart(*self.some())

    async def kill_leader(self):
        await self.restart(*self.leaders())

    async def lose_sum(self):
        for _ in range(self.rng.choice([1, 2, 3])):
            await asyncio.sleep(4 * self.latency)  # past the shares of the last sum
            self.revealing.clear()
            async with asyncio.timeout(STANDSTILL_SECONDS):
                await self.revealing.wait()
        await self.kill()

    async def restart_all(self):
        await self.restart(*self.hosts.tasks)

    async def reset(self):
        own, *_ = self.some()
        for site, node in self.hosts.nodes.items():
            if own in self.hosts.nodes and site != own:
                self.hosts.network.cut(self.hosts.nodes[own].id, node.id)

    async def partition(self):
        sites = self.some()
        apart = {identity.peer_id for site, identity in self.hosts.identities.items() if site in sites}
        self.hosts.network.split(apart.__contains__)
        await self.pause(*sites)
        self.hosts.network.split(None)

    async def hang(self):
        sites = self.some()
        ended = asyncio.Event()
        self.hung = dict.fromkeys(sites, ended)
        await self.pause(*sites, longest=200)
        self.hung = {}
        ended.set()

    async def arrive(self):
        site = len(self.hosts.tasks)
        if self.rng.random() < 0.5:
            self.consenting.add(site)
        self.story.append(f"  {site}, consent of {self.consenting}")
        self.start(site)

    async def give_consent(self):
        site, *_ = self.some()
        self.consenting.add(site)
        await self.restart(site)


async def try_absences(seed, folder):
    await AbsenceTrial(seed, folder).run()
