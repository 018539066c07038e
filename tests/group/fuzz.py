"""Runs a `Group` through faults that follow from a seed.

Each value names its member and its call, so a result shows what is in it. `python -m tests.group.fuzz FIRST LAST` tries
a range of seeds.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import sys
import tempfile
import traceback
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import numpy as np

import p2pfl
from p2pfl.consensus.objections import LeaderRefused, StateDiffers
from p2pfl.group.status.notices import RunFinished
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.events import SliceWrong
from tests.group.members import Hosts

ACCUSATIONS = (p2pfl.PeerMisbehaved, LeaderRefused, StateDiffers, SliceWrong)
FAULTS = ("kill", "kill leader", "half-open", "restart all", "partition", "cancel", "leave", "lose folder")
EPISODES = 3
PATIENCE_SECONDS = 300


class Trial:
    def __init__(self, seed, folder):
        self.rng = rng = random.Random(seed)
        self.count = rng.choice([3, 3, 4, 4, 4, 5, 5, 6, 7, 9])
        self.is_sliced = rng.random() < 0.3
        self.has_rounds = rng.random() < 0.6
        self.momentum = rng.choice([0, 0, 0.5])
        self.before, self.after = rng.choice([(0, 0), (0, 1), (0, 2), (1, 0), (1, 1)])  # further calls around the mean
        self.hosts = Hosts(self.count, folder, latency=rng.choice([0.002, 0.03, 0.08]), masked=rng.random() < 0.9)
        self.story = []
        self.results = {}  # by step
        self.models = {}  # by the number of means that have led to them
        self.offers = defaultdict(list)  # the trained models, by member and round
        self.counted = {}  # the last round, by member
        self.leaving = set()
        self.have_left = set()
        self.impatient = set()
        self.is_ending = False
        self._tokens = itertools.count(1)

    # -- the programs ------------------------------------------------------------------------------------------------

    def own(self, number, value=1):
        return np.eye(self.count, dtype=np.int64)[number] * value

    async def work(self):
        await asyncio.sleep(self.rng.choice([0.01, 0.1, 0.7]))

    def patience(self, number):
        is_impatient = number in self.impatient
        self.impatient.discard(number)
        return asyncio.timeout(self.rng.choice([0.001, 0.05, 0.2, 0.7]) if is_impatient else None)

    def note(self, group, *arrays):
        found = [array.tolist() for array in arrays]
        assert self.results.setdefault(group.step, found) == found, "two results of one step"

    def numbers_in(self, group):
        numbers = {identity.peer_id: number for number, identity in self.hosts.identities.items()}
        return sorted(numbers[each] for each in group.contributors)

    async def metric(self, group, number, place, round=None):
        token = next(self._tokens)
        value = np.stack([self.own(number, each) for each in (token, 1 + place, 1 + (round or 0))])
        name = "" if self.has_rounds else f"metric {place}"
        with suppress(p2pfl.SumLost, TimeoutError):
            async with self.patience(number):
                total = await group.sum(value, name=name)
            self.note(group, total)
            tokens, places, rounds = total
            inside = np.flatnonzero(tokens)
            assert len(inside) >= (3 if self.hosts.options["masked"] else 1)
            assert set(places[inside]) == {1 + place}, "calls are mixed"
            assert len(set(rounds[inside])) == 1, "rounds are mixed"
            may_be_old = self.is_ending or self.leaving or group._entry.program.history.is_mean_lost
            assert rounds[inside[0]] > (round or 0) or may_be_old, "an old result"
            assert group.counted == (tokens[number] == token)
            assert set(self.numbers_in(group)) <= set(inside)

    def note_model(self, rounds, weights):
        assert np.array_equal(self.models.setdefault(rounds, weights.copy()), weights), "two models of one round"

    def check_means(self):
        """Each mean is that of changes that its members have made from the model before it."""
        for rounds, model in self.models.items():
            if rounds - 1 in self.models and not (self.has_rounds and self.momentum):
                change = model - self.models[rounds - 1]
                inside = np.flatnonzero(np.abs(change) > 1e-6)
                assert len(inside) >= (3 if self.hosts.options["masked"] else 1)
                for number in inside:
                    given = self.models[rounds - 1] + self.own(number, change[number] * len(inside))
                    assert any(np.allclose(given, each) for each in self.offers[number, rounds - 1]), "a stale value"

    async def in_rounds(self, group, number):
        model = {"w": np.full(self.count, 0.0 if not self.models else 1e6)}
        async for each in group.rounds(model, 10**6, momentum=self.momentum):
            await self.work()
            for place in range(self.before):
                await self.metric(group, number, place, each.number)
            model["w"][number] += next(self._tokens)
            if not self.models:
                self.note_model(0, np.zeros(self.count))
            self.offers[number, each.number].append(model["w"].copy())
            with suppress(TimeoutError):
                async with self.patience(number):
                    await each.average()
            if each.counted:
                self.note_model(each.number + 1, model["w"])
                self.counted[number] = each.number
            for place in range(self.before, self.before + self.after):
                await self.work()
                await self.metric(group, number, place, each.number)
            if number in self.leaving:
                break
            if self.is_ending and number == 0:
                await group.finish()
        return model["w"].tolist()

    async def with_bare_calls(self, group, number):
        first = 0.0 if not self.models else 1e6
        model = await group.start_from({"w": np.full(self.count, first), "means": first})
        while number not in self.leaving and not (self.is_ending and model["means"] >= self.last_mean):
            means = round(model["means"])
            assert abs(model["means"] - means) < 1e-9 and means < 1e5, "a stale value"
            self.note_model(means, model["w"])
            await self.work()
            for place in range(self.before):
                await self.metric(group, number, place)
            trained = model["w"] + self.own(number, next(self._tokens))
            self.offers[number, means].append(trained)
            with suppress(p2pfl.SumLost, TimeoutError):
                async with self.patience(number):
                    model = await group.average({"w": trained, "means": means + 1.0})
                model["means"] = round(model["means"], 9)
                self.note(group, model["w"])
                if group.counted:
                    self.counted[number] = means
            for place in range(self.before, self.before + self.after):
                await self.work()
                await self.metric(group, number, place)
        return model["w"].tolist()

    # -- the faults --------------------------------------------------------------------------------------------------

    def start(self, number):
        self.leaving.discard(number)
        self.hosts.start(number, self.in_rounds if self.has_rounds else self.with_bare_calls)

    def check_alive(self):
        for number, task in list(self.hosts.tasks.items()):
            if task.done():
                task.result()
            if task.done() and number not in self.leaving:  # alone, it takes the run that it has left for finished
                assert number in self.have_left and self.hosts.told(RunFinished), f"member {number} has ended"
                self.start(number)
        assert not self.hosts.told(ACCUSATIONS), self.hosts.told(ACCUSATIONS)

    async def goes_on(self, members):
        """Wait until each of these members has been in a new mean."""
        reached = max(self.counted.values(), default=-1)
        for _ in range(4 * PATIENCE_SECONDS):
            self.check_alive()
            if all(self.counted.get(number, -1) > reached for number in members):
                return
            await asyncio.sleep(0.25)
        waits = {number: self.hosts.nodes[number].waits() for number in members}
        raise AssertionError(f"the group stands still: {waits}")

    async def kill(self, number, *, silently=False):
        self.hosts.network.kill(self.hosts.identities[number].peer_id, silently=silently)
        await self.hosts.kill(number)

    def victims_of(self, fault, *, is_whole):
        victims = self.rng.sample(range(self.count), self.rng.choice([1, 1, 1, 2, self.count // 2]))
        if fault == "kill leader":
            return [number for number, group in self.hosts.groups.items() if group.is_leader][:1] or victims
        if fault == "lose folder":  # a second loss could take the majority for good
            return victims[:1] if is_whole else []
        return list(range(self.count)) if fault == "restart all" else victims

    async def inflict(self, fault, victims):
        if fault == "partition":
            apart = {self.hosts.identities[number].peer_id for number in victims}
            self.hosts.network.split(lambda peer_id: peer_id in apart)
        elif fault == "leave":
            self.leaving.update(victims)
            self.have_left.update(victims)
            await asyncio.wait([self.hosts.tasks[number] for number in victims], timeout=20)
        else:
            for number in victims:
                is_power_cut = fault == "restart all" and self.rng.random() < 0.3
                await self.kill(number, silently=fault == "half-open" or is_power_cut)

    async def bring_back(self, fault, victims):
        for number in victims:
            if number in self.hosts.tasks:
                self.check_alive()
                await self.kill(number)
            if fault == "lose folder":
                (self.hosts.folder / str(number)).rename(self.hosts.folder / f"lost-{len(self.story)}")
            self.start(number)
            await asyncio.sleep(self.rng.choice([0, 0, 0.5, 3]))
        if fault == "lose folder":
            await self.goes_on(range(self.count))

    async def episode(self, *, is_whole):
        """One fault, and its end. If all were healthy before it, a majority of three or more must go on meanwhile."""
        fault = self.rng.choice(FAULTS)
        victims = self.victims_of(fault, is_whole=is_whole)
        self.story.append((round(asyncio.get_running_loop().time(), 2), fault, victims, is_whole))
        self.check_alive()
        if fault == "cancel":
            self.impatient.update(victims)
            return
        await self.inflict(fault, victims)
        rest = [number for number in range(self.count) if number not in victims]
        is_majority = len(rest) >= 3 and (fault == "leave" or 2 * len(rest) > self.count)
        if is_whole and is_majority and self.rng.random() < 0.6:
            await self.goes_on(rest)
        await asyncio.sleep(self.rng.choice([0, 0.5, 1, 1, 3, 7]))
        if fault == "partition":
            self.hosts.network.split(None)
        else:
            await self.bring_back(fault, victims)

    async def run(self):
        everybody = range(self.count)
        late = self.rng.choice(everybody) if self.count > 3 and self.rng.random() < 0.3 else None
        try:
            for number in set(everybody) - {late}:
                self.start(number)
            await self.goes_on(set(everybody) - {late})
            if late is not None:
                self.start(late)
                await self.goes_on(everybody)
            for _ in range(EPISODES):
                is_whole = self.rng.random() < 0.6
                if is_whole:
                    await self.goes_on(everybody)
                await asyncio.sleep(self.rng.uniform(0, 1.5))
                await self.episode(is_whole=is_whole)
            self.impatient.clear()
            await self.goes_on(everybody)
            self.last_mean = max(self.counted.values()) + 3
            self.is_ending = True
            first, *others = await self.hosts.outcomes()
            assert others == [first] * len(others) and isinstance(first, list), (first, others)
            assert not self.hosts.told(ACCUSATIONS), self.hosts.told(ACCUSATIONS)
            self.check_means()
        except BaseException as error:
            settings = {name: value for name, value in vars(self).items() if isinstance(value, int | float)}
            error.add_note(f"{settings}, {self.hosts.options}, {self.story}")
            raise
        finally:
            for number in list(self.hosts.tasks):
                await self.hosts.kill(number)


async def try_seed(seed, folder):
    trial = Trial(seed, folder)
    with patch.object(slicing, "SLICED_FROM", 1 if trial.is_sliced else slicing.SLICED_FROM):
        await trial.run()


def main(first, last):
    logging.disable(logging.CRITICAL)
    failed = []
    for seed in range(first, last + 1):
        with tempfile.TemporaryDirectory() as folder:
            try:
                p2pfl.run_virtual(try_seed(seed, Path(folder)))
            except Exception:
                failed.append(seed)
                print(f"seed {seed}: {traceback.format_exc(limit=-2)}", flush=True)
    print(f"{last + 1 - first - len(failed)} seeds passed; failed: {failed}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
