"""The rounds that a site has missed follow from its count of misses, and not from the holes in its history."""

import pytest

from p2pfl.peer_protocol.status.curves import PooledCurves
from p2pfl.peer_protocol.status.pooled import MEAN, MissedMeans, PooledResult


@pytest.mark.parametrize(
    ("means", "is_endless", "gaps"),
    [
        pytest.param({3: 0, 10: 6}, False, [(4, 9)], id="killed before its update"),
        pytest.param({3: 0, 10: 5}, False, [(5, 9)], id="killed after its update"),
        pytest.param({3: 0, 10: 0}, False, [], id="thinned"),
        pytest.param({1: 0, 4: 2, 8: 2, 12: 3}, False, [(2, 3), (11, 11)], id="twice"),
        pytest.param({5: 4}, False, [(1, 4)], id="late"),
        pytest.param({5: 4, 8: 5}, True, [(7, 7)], id="newcomer"),
    ],
)
def test_gaps(means, is_endless, gaps):
    curves = PooledCurves()
    for round, count in means.items():
        missed = MissedMeans("own", count) if count else None
        curves.add(PooledResult(round, 1, round, {MEAN: 1}, ("own",), is_endless=is_endless, missed=missed))
    (loop,) = curves.shown()
    assert loop.gaps == loop.members[0].missed == gaps
