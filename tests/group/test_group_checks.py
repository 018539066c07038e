"""A member with bad memory or a broken processor does not spoil the results of a group."""

import numpy as np
import pytest

from p2pfl.group.agreement.objections import LeaderRefused, StateDiffers
from p2pfl.group.calls.step_maker import StepMaker
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.events import SliceWrong
from p2pfl.sums.sliced.slicer import Slicer
from tests.group.members import Hosts


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)


async def adding(group, number):
    return [set((await group.sum(np.full(400, step * 10**number))).tolist()) for step in (1, 2)]


@pytest.mark.parametrize("seat", [0, 2], ids=["leader", "follower"])
async def test_a_broken_adder_is_named_and_its_value_still_counts(monkeypatch, seat):
    add = Slicer._sum

    def faulty(self, *arguments):
        total = add(self, *arguments).copy()
        total[3] ^= np.uint32((self.peers._node.seat == seat) << 31)
        return total

    monkeypatch.setattr(Slicer, "_sum", faulty)
    hosts = Hosts(4)
    assert await hosts.run(adding) == [[{1111}, {2222}]] * 4
    assert hosts.troubles == hosts.told(SliceWrong)
    assert {event.seat for event in hosts.troubles} == {seat}


def miscompute(monkeypatch, change):
    """Let the founder change the entries of each result that it makes as the leader."""
    outcome = StepMaker._outcome

    async def faulty(self, *arguments):
        found = await outcome(self, *arguments)
        if self._node.seat == 0:
            change(found.content.view(np.float32))
        return found

    monkeypatch.setattr(StepMaker, "_outcome", faulty)


async def averaging(group, number):
    return [(await group.average(np.full(400, step + number, np.float32))).mean() for step in (1, 2)]


@pytest.mark.parametrize(("sliced_from", "wrong"), [(1, 2.6), (1, np.nan), (1 << 30, np.nan)])
async def test_a_wrong_result_is_refused_and_the_next_leader_finishes_its_sum(monkeypatch, sliced_from, wrong):
    monkeypatch.setattr(slicing, "SLICED_FROM", sliced_from)
    miscompute(monkeypatch, lambda entries: entries.fill(wrong))
    hosts = Hosts(4)
    assert await hosts.run(averaging) == [pytest.approx([2.5, 3.5])] * 4
    assert len(hosts.told(LeaderRefused)) == 1 and hosts.told(StateDiffers)


async def test_a_result_that_is_rounded_in_another_way_is_signed(monkeypatch):
    miscompute(monkeypatch, lambda entries: np.nextafter(entries, np.float32(9), out=entries))
    hosts = Hosts(4)
    assert await hosts.run(averaging) == [pytest.approx([2.5, 3.5])] * 4
    assert not hosts.troubles
