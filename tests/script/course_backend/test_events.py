"""A script observes the same events in every topology; see docs/reference/topologies.md."""

import asyncio
import logging
from collections import defaultdict

import pytest

from p2pfl import LoopLeftAlone, MeanMissed, MeansCounted, ResultIncomplete, RoundAveraged, RoundsAbandoned
from p2pfl.node.events import Observer, UpdateMissing
from p2pfl.script.course_backend.run.contributors import AskRecord
from tests.script.course_backend.test_contract import GOSSIP, Script, cut_off, everywhere, only
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow


class Witness(Observer):
    def __init__(self, events):
        self.events = events

    def push(self, event):
        self.events.append(event)


class Observed(Script):
    """Keeps the events of each site, over all its starts."""

    def __init__(self, topology, *given, **settings):
        super().__init__(topology, *given, **settings)
        self.topology = topology
        self.events = defaultdict(list)

    async def pool(self, group, key, number):
        if key == "before":
            group.node.observe(Witness(self.events[group.index]))
        await self.call(group, key)

    async def call(self, group, key):
        await group.sum(1)

    def told(self, index, kind):
        return [event for event in self.events[index] if isinstance(event, kind)]

    def warnings(self, index):
        return [event for event in self.events[index] if event.level >= logging.WARNING]

    def tally(self, index, total, misses):
        """The closing event of a site, as a list. `misses`: by index."""
        covered = {index} if self.topology in GOSSIP else self.sites
        if self.topology == "hierarchy":
            covered = {each for each in self.sites if each // 4 == index // 4}
        counts = {f"site-{each}": total - misses.get(each, 0) for each in covered}
        return [MeansCounted(total, counts, "means")] if covered & misses.keys() else []


class CutOff(Observed):
    """Site 3 loses its links in the second round, for some rounds."""

    async def call(self, group, key):
        pass

    async def train(self, group, round):
        if (group.index, round.number) == (3, 1):
            cut_off(group.node, seconds=330)
        await super().train(group, round)
        await asyncio.sleep(90)


@everywhere
def test_a_healthy_run_tells_the_end_of_each_round_and_warns_of_nothing(topology):
    script = Observed(topology)
    script.run()
    for index in script.sites:
        assert script.told(index, RoundAveraged) == [RoundAveraged(round, counted=True) for round in (1, 2, 3)]
        assert script.warnings(index) == []


@pytest.mark.parametrize("setting", [{"course.fraction": 0.5}, {"course.quorum": 0.5}], ids=["sampled", "quorum"])
def test_a_site_that_the_course_does_without_has_missed_nothing(setting):
    class Uneven(CutOff):
        async def train(self, group, round):
            await asyncio.sleep(10 + group.index)

    script = Uneven("plain-star", rounds=4, **setting)
    script.run()
    counted = [each for index in script.sites for each in script.told(index, RoundAveraged) if each.counted]
    assert len(counted) < 4 * len(script.sites)
    assert not any(script.told(index, MeanMissed | MeansCounted) for index in script.sites)


def test_a_drawn_site_is_told_if_the_mean_lacks_it():
    script = CutOff("plain-star", rounds=8, nodes=5, **{"course.fraction": 0.8})
    script.run()
    assert script.told(3, MeanMissed) == [MeanMissed("the mean of round 2", "cut off")]
    assert not any(script.told(index, MeansCounted) for index in script.sites)


@only("peers", "star", "hierarchy")
def test_a_site_that_is_cut_off_is_told_once_and_the_tally_is_true(topology):
    script = CutOff(topology, consents=True, rounds=8, nodes=8 if topology == "hierarchy" else 5)
    script.run()
    counted = {each.round for each in script.told(3, RoundAveraged) if each.counted}
    missed = sorted(set(range(1, 9)) - counted)
    assert len(missed) > 1 and 8 in counted
    assert script.told(3, MeanMissed) == [MeanMissed(f"the means of rounds {missed[0]} to {missed[-1]}", "cut off")]
    for index in script.sites:
        assert script.told(index, MeansCounted) == script.tally(index, 8, {3: len(missed)})
        assert index == 3 or not script.told(index, MeanMissed)


def test_a_site_of_gossip_that_is_cut_off_makes_its_own_means_and_is_told_whom_they_lack():
    script = CutOff("ring", rounds=8)
    script.run()
    assert all(each.counted for each in script.told(3, RoundAveraged))
    assert script.told(3, UpdateMissing) and not script.told(3, MeanMissed | MeansCounted)


@everywhere
def test_a_site_that_restarts_is_told_what_it_has_missed(topology, tmp_path):
    class Slow(CutOff):
        async def train(self, group, round):
            await asyncio.sleep(100)

    script = Slow(topology, consents=True, rounds=8, **outage(tmp_path, "3,150,0", "3,550,1"))
    script.run()
    missed = 8 - sum(each.counted for each in script.told(3, RoundAveraged))
    assert script.told(3, MeansCounted) == script.tally(3, 8, {3: missed})
    if topology != "peers":  # these tell it while the group is entered, and so before this script observes
        [told] = script.told(3, MeanMissed)
        assert told.reason == "not running" and told.missed.startswith("the means of rounds 2 to")


@everywhere
def test_a_leaver_is_told_and_the_others_hear_of_it_once(topology):
    class Leaving(Observed):
        async def after(self, group, round):
            return "break" if group.index == 3 else None

    script = Leaving(topology, consents=True, rounds=4)
    script.run()
    assert script.told(3, LoopLeftAlone | MeanMissed | MeansCounted) == [LoopLeftAlone()]
    for index in script.sites - {3}:
        assert script.told(index, ResultIncomplete) == [ResultIncomplete("group.sum", ("site-3",))]
        assert script.told(index, MeansCounted) == script.tally(index, 4, {3: 3})


@only("peers", "star", "ring")
def test_too_few_sites_abandon_their_rounds(topology):
    class Dwindling(Observed):
        async def call(self, group, key):
            pass

        async def after(self, group, round):
            return "break" if group.index > 1 else None

    script = Dwindling(topology, consents=True)
    with pytest.raises(RoundsAbandoned, match="only 2 of 4 sites" if topology in GOSSIP else "1 of 3 rounds"):
        script.run()
    for index in (0, 1):
        assert script.told(index, MeanMissed | MeansCounted) == []


@everywhere
def test_a_call_after_the_loop_names_the_site_that_it_lacks(topology):
    class Skipping(Observed):
        async def call(self, group, key):
            if (group.index, key) != (1, "after"):
                await group.sum(1)

    script = Skipping(topology, consents=True, rounds=1)
    script.run()
    for index in script.sites - {1}:
        assert script.told(index, ResultIncomplete) == [ResultIncomplete("group.sum", ("site-1",))]


@everywhere
def test_a_site_without_a_weight_is_not_missing_but_the_tally_shows_it(topology):
    class Watching(Observed):
        async def call(self, group, key):
            await group.average(1.0, weight=group.index != 3)

    script = Watching(topology, consents=True, weight=lambda index, round: (index, round) != (3, 1))
    script.run()
    assert [each.counted for each in script.told(3, RoundAveraged)] == [True, False, True]
    for index in script.sites:
        assert script.told(index, ResultIncomplete | MeanMissed | MeansCounted) == script.tally(index, 3, {3: 1})


def test_a_server_counts_no_rounds_beyond_those_of_the_run():
    records = []

    class Asking(Observed):
        async def after(self, group, round):
            if (group.index, round.number) == (0, 0):
                records.append(await group.node.at(0).ask(AskRecord(10**12)))

    script = Asking("plain-star")
    script.run()
    assert records[0].tally.total == 1
    assert not any(script.warnings(index) for index in script.sites)
