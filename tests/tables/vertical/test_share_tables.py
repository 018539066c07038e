"""Tables of shares give what was written into them, and look random."""

from itertools import combinations
from random import Random

import numpy as np
import pytest

from p2pfl.crypto.intersection import POINT_BYTES
from p2pfl.tables.vertical.share_tables import look_up, share_table, zero_shares


@pytest.mark.slow
@pytest.mark.parametrize("count", [0, 1, 341, 20_000])
def test_a_table_has_the_share_of_each_point_and_looks_random(count: int) -> None:
    rng = Random(count)
    points, shares = [rng.randbytes(POINT_BYTES) for _ in range(count + 100)], np.arange(count, dtype=np.uint64)
    table = share_table(points[:count], shares, rng.randbytes)
    assert np.array_equal(look_up(table, points[:count]), shares) and look_up(table, points[count:]).min() > 2**40
    assert len(set(table.tolist())) == len(table) and abs(np.unpackbits(table.view(np.uint8)).mean() - 0.5) < 0.01


@pytest.mark.parametrize("parties", [1, 2, 4])
def test_only_the_shares_of_all_parties_cancel_out(parties: int) -> None:
    shares = [zero_shares(b"secret", "abc", place, parties) for place in range(parties)]
    for size in range(1, parties + 1):
        for some in combinations(shares, size):
            assert (np.bitwise_xor.reduce(some) == 0).tolist() == [size == parties] * 3
