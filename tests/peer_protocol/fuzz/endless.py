"""Runs one seed of an endless loop whose sites are quiet, have bad updates, die, leave, arrive and retire.

Each site adds its own unit vector, times a number for the call and the round. So a result shows what is in it.
"""

import asyncio
import math
import random

import numpy as np

from tests.peer_protocol.fuzz.absences import AbsenceTrial, end_of_training

FAULTS = (
    "be_quiet", "spoil", "quiet_and_kill", "quiet_leader_dies", "kill", "lose_sum", "restart_all", "leave", "arrive",
    "retire",
)  # fmt: skip
CALLS = {"before": 1000, "mean": 2000, "after": 3000}
SEATS = 10


def weight_of(site):
    return 10 + site


class EndlessTrial(AbsenceTrial):
    def __init__(self, seed, folder):
        super().__init__(seed, folder)
        self.rng = rng = random.Random(f"endless {seed}")
        self.is_masked = rng.random() < 0.8
        self.hosts.options["masked"] = self.is_masked
        if not self.is_masked or rng.random() < 0.5:
            self.consenting = set(self.founders)
        self.pools_before, self.pools_after = rng.choice([(0, 0), (0, 1), (0, 1), (1, 0), (1, 0), (1, 1)])
        self.faults = rng.choices(FAULTS, k=4)
        calls = f"{self.pools_before} + {self.pools_after} pooled calls"
        self.story = [f"{len(self.founders)} sites, consent of {self.consenting}, masked {self.is_masked}, {calls}"]
        self.quiet = set()
        self.spoilt = set()
        self.leaving = set()
        self.offered = set()  # the site, the call and the round of each usable value

    # -- the sites ---------------------------------------------------------------------------------------------------

    def start(self, *sites):
        for site in sites:
            peers = [f"host{each}" for each in sorted({*self.founders, site})]
            self.hosts.start(site, self.program, peers=peers, may_be_left_out=site in self.consenting)

    async def program(self, group, site):
        rounds = group.rounds(np.zeros(SEATS))
        async for round in rounds:
            await end_of_training()
            await asyncio.sleep(self.rng.uniform(0, 4 * self.latency))
            if site in self.leaving:
                break
            for _ in range(self.pools_before):
                await self.pool(group, site, "before", round.number)
            round.state, weight = self.offer(site, "mean", round.number)
            is_usable = weight and np.isfinite(round.state).all()
            await round.average(weight)
            assert is_usable or not round.counted
            assert round.skipped or is_usable
            if round.counted:
                assert self.checked_round(group, "mean", round.state) >= round.number
            self.means[site] += round.counted
            for _ in range(self.pools_after):
                await self.pool(group, site, "after", round.number)
            if self.is_ending:
                await group.finish()
        assert self.is_ending or site in self.leaving, f"the loop of site {site} has ended"
        return rounds.state.tolist()

    def offer(self, site, call, round):
        """A site's value and weight."""
        value = np.eye(SEATS)[site] * (CALLS[call] + round)
        if site in self.quiet:
            return value, 0
        if site in self.spoilt:
            return value * math.nan, weight_of(site)
        self.offered.add((site, call, round))
        return value, weight_of(site)

    async def pool(self, group, site, name, round):
        result = await group.average(*self.offer(site, name, round), name=name)
        if not group.contributors:
            assert np.isnan(result).all() and not group.counted
        else:
            made_in = self.checked_round(group, name, result)
            assert made_in == round

    def checked_round(self, group, call, result):
        """Compare a result with the mean over its contributors. Returns the round in which it was made."""
        sites = {identity.peer_id: site for site, identity in self.hosts.identities.items()}
        inside = [sites[each] for each in group.contributors]
        number = int(np.rint(result.sum())) - CALLS[call]
        values = np.eye(SEATS)[inside] * (CALLS[call] + number)
        np.testing.assert_allclose(result, np.average(values, 0, [weight_of(site) for site in inside]), atol=1e-3)
        assert {(site, call, number) for site in inside} <= self.offered, f"{call} has values that nobody has offered"
        assert not self.is_masked or frozenset(inside) in self.sums
        return number

    @property
    def adding(self):
        return super().adding & self.hosts.tasks.keys()

    # -- the faults --------------------------------------------------------------------------------------------------

    def any_number(self):
        sites = sorted(self.hosts.tasks)
        return set(self.rng.sample(sites, self.rng.choice([1, 2, 2, len(sites) - 1, len(sites)])))

    async def be_quiet(self):
        self.quiet = self.any_number()
        await asyncio.sleep(20)
        await self.pause(*self.quiet, longest=150)
        self.quiet = set()

    async def spoil(self):
        self.spoilt = self.any_number()
        await asyncio.sleep(20)
        await self.pause(*self.spoilt)
        self.spoilt = set()

    async def quiet_and_kill(self, kill=None):
        self.quiet |= self.any_number()
        self.story.append(f"  quiet: {self.quiet}")
        await end_of_training()
        await asyncio.sleep(self.rng.uniform(0, 20 * self.latency))  # while the leader has calls skipped
        await (kill or self.kill)()
        await self.pause()
        self.quiet = set()

    async def quiet_leader_dies(self):
        self.quiet = set(self.leaders())
        await self.quiet_and_kill(self.kill_leader)

    async def lose_sum(self):
        await (super().lose_sum() if self.is_masked else self.kill_leader())

    async def leave(self):
        await self.goes_on()
        self.leaving = self.any_number()
        await self.pause(*self.leaving)
        await asyncio.sleep(200)  # beyond every grace
        for site in self.leaving:
            if self.hosts.tasks[site].done():
                self.hosts.tasks[site].result()
                self.start(site)
        self.leaving = set()

    async def arrive(self):
        site = max(self.founders + list(self.hosts.tasks) + list(self.hosts.identities)) + 1
        if not self.is_masked or self.rng.random() < 0.7:
            self.consenting.add(site)
        self.story.append(f"  {site}, consent of {self.consenting}")
        self.start(site)

    async def retire(self):
        """The rest must be three listed hosts, and must not depend on this one to hide them."""
        founders = [site for site in self.founders if site in self.hosts.tasks]
        if len(founders) <= 3:
            return
        site = self.rng.choice(founders)
        self.story.append(f"  {site}")
        unwilling = set(self.hosts.tasks) - self.consenting
        self.consenting |= unwilling
        await self.restart(*unwilling)
        await self.goes_on()
        await self.hosts.kill(site)
        await self.goes_on()


async def try_endless(seed, folder):
    await EndlessTrial(seed, folder).run()
