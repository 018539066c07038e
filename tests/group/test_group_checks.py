"""A member with bad memory or a broken processor does not spoil the results of a group."""

import numpy as np
import pytest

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
