"""Among peers, a round whose mean needs a quiet site is deferred, and an endless loop outlasts any lack of sites."""

import asyncio
import math
from collections import defaultdict

import numpy as np
import pytest

from p2pfl import PeerUnreached, TooFewMembers, Trouble
from p2pfl.node.events import Note
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.sums.absences.notices import QuietSiteAwaited
from tests.peer_protocol.members import Hosts, until
from tests.peer_protocol.sites import now

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
ALL = [0, 1, 2, 3]


class Service:
    """Host n gives the n-th unit vector to each mean, and pools a loss of n before and after it."""

    def __init__(self, hosts, count=None):
        self.hosts, self.count = hosts, count
        self.rows = defaultdict(lambda: 8)
        self.leaving = set()
        self.is_ending = False
        self.means = {}  # the hosts in each, by round
        self.numbers = defaultdict(list)  # the rounds that each host has run
        self.losses = defaultdict(list)
        self.start(*range(len(hosts.addresses)))

    def start(self, *numbers, **options):
        for number in numbers:
            self.hosts.start(number, self._script, **options)

    async def _script(self, group, number):
        await asyncio.sleep(15 if number == 4 else 0)  # a newcomer misses some means while it loads its data
        async for round in group.rounds(np.zeros(5), self.count):
            await asyncio.sleep(4)
            if number in self.leaving:
                break
            self.numbers[number].append(round.number)
            rows = self.rows[number]
            await self._pool(group, number, rows, "before")
            round.state = np.eye(5)[number]
            await round.average(rows)
            if round.counted:
                self.means[round.number] = np.flatnonzero(round.state > 0.01).tolist()
            await self._pool(group, number, rows, "after")
            if self.is_ending:
                await group.finish()

    async def _pool(self, group, number, rows, name):
        loss = await group.average(float(number), weight=rows, name=name)
        assert math.isnan(loss) == (not group.contributors)
        self.losses[number].append(loss)

    async def further(self, rounds=1):
        """Wait for so many means, and until the next round has begun. Returns the hosts in the last one."""
        goal = len(self.means) + rounds
        await until(lambda: len(self.means) >= goal)
        await asyncio.sleep(1)
        return self.means[max(self.means)]

    async def end(self):
        self.is_ending = True
        assert not any(await self.hosts.outcomes())

    @property
    def warnings(self):
        """Failed dials are logged only with a wait."""
        return [each for each in self.hosts.told(Trouble | Note | MeansCounted) if not isinstance(each, PeerUnreached)]


@pytest.mark.parametrize(("masked", "quiet"), [(True, [0, 2]), (True, ALL), (False, ALL)])
async def test_only_the_quiet_sites_repeat_a_round_that_needs_them(masked, quiet):
    run = Service(Hosts(4, masked=masked, may_be_left_out=True))
    await run.further()
    run.rows.update(dict.fromkeys(quiet, 0))
    await asyncio.sleep(150)
    assert run.means == {0: ALL}
    for number in ALL:
        assert (run.numbers[number].count(1) > 3) == (number in quiet)
        assert np.isnan(run.losses[number][2:]).all()
    run.rows.clear()
    assert await run.further() == ALL
    assert run.losses[1][-1] == pytest.approx(1.5)
    await run.end()
    assert run.warnings == []


async def test_a_quiet_site_without_consent_is_waited_for_and_told_once():
    run = Service(Hosts(4))
    await run.further()
    run.rows[3] = 0
    await asyncio.sleep(100)
    run.rows.clear()
    await run.further()
    await run.end()
    assert all(inside == ALL for inside in run.means.values())
    assert [type(each) for each in run.warnings] == [QuietSiteAwaited]


async def test_finish_ends_a_loop_in_which_all_stay_quiet():
    run = Service(Hosts(3, may_be_left_out=True))
    await run.further()
    run.rows.update(dict.fromkeys(ALL, 0))
    await run.end()
    assert len(run.means) == 1


@pytest.mark.parametrize(("consents", "quiet"), [(True, [0, 1]), (False, [3])])
async def test_a_loop_with_a_count_outlasts_a_short_spell_and_ends_at_all_sites_in_a_long_one(consents, quiet):
    run = Service(hosts := Hosts(4, may_be_left_out=consents), count=5)
    await run.further()
    run.rows.update(dict.fromkeys(quiet, 0))
    await asyncio.sleep(20)
    run.rows.clear()
    assert await run.further() == ALL
    run.rows.update(dict.fromkeys(quiet, 0))
    began = now()
    assert all(isinstance(each, TooFewMembers) for each in await hosts.outcomes())
    assert 60 < now() - began < 200


@pytest.mark.parametrize("leavers", [[0, 1], [1, 2, 3], ALL])
async def test_an_endless_loop_waits_for_sites_that_have_left_in_order(tmp_path, leavers):
    run = Service(hosts := Hosts(4, tmp_path, may_be_left_out=True))
    await run.further()
    run.leaving = set(leavers)
    await asyncio.sleep(200)
    assert [number for number in ALL if hosts.tasks[number].done()] == leavers
    for number in set(ALL) - run.leaving:
        assert "host1" in str(hosts.nodes[number].waits(without=("quiet",)))
    run.leaving = set()
    run.start(*leavers)
    assert await run.further(3) == ALL
    await run.end()


async def test_a_site_that_the_others_would_not_hide_sits_out_and_is_told_once():
    run = Service(Hosts(4, may_be_left_out=True))
    await run.further()
    run.rows[3] = 10**6
    assert await run.further(2) == [0, 1, 2]
    run.rows.clear()
    assert await run.further() == ALL
    await run.end()
    (warning,) = run.warnings
    assert "unequal_sums" in str(warning)


async def test_sites_join_retire_and_restart_without_a_warning(tmp_path):
    run = Service(hosts := Hosts(4, tmp_path, may_be_left_out=True))
    await run.further(2)
    run.start(4, peers=[*hosts.addresses, "host4"])
    assert await run.further(6) == [*ALL, 4]
    await hosts.kill(0)
    assert await run.further(2) == [1, 2, 3, 4]
    # Two of the three hosts that the others list cannot hide them, so this quiet site is needed.
    run.rows[1] = 0
    await asyncio.sleep(40)
    run.rows.clear()
    assert await run.further() == [1, 2, 3, 4]
    await hosts.kill(4)
    run.start(4, peers=[*hosts.addresses, "host4"])
    assert await run.further(7) == [1, 2, 3, 4]
    assert len(hosts.groups[1]._entry.member.caller.departures.voters) == 4
    await run.end()
    assert run.warnings == []
