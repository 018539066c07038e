"""The number of members that add a slice follows the size of a sum."""

import numpy as np
import pytest

from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.slicing import Slicing
from tests.peer_protocol.members import Hosts
from tests.sweeps import full

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("size", "adders"), [(2000, 6), full(8000, 8), (12_000, 10)])
async def test_a_short_vector_has_few_adders_in_a_large_group(size, adders, monkeypatch):
    plans, plan = [], Slicing.plan

    def keep(*given, **options):
        plans.append(plan(*given, **options))
        return plans[-1]

    monkeypatch.setattr(Slicing, "plan", keep)
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    means = await Hosts(10).run(lambda group, number: group.average(np.full(size, number, np.float32), weight=1))
    assert all((mean == 4.5).all() for mean in means)
    assert [len(each.sums) for each in plans] == [adders]
