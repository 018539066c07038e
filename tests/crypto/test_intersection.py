"""Two lists are compared, and what is passed between them says nothing."""

from __future__ import annotations

from itertools import combinations
from random import Random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.crypto.intersection import POINT_BYTES, Blinding, look_up, share_table, zero_shares
from p2pfl.errors import RemoteProtocolError

NAMES = st.lists(st.text(max_size=8), max_size=12, unique=True)


@settings(max_examples=30, deadline=None)
@given(NAMES, NAMES)
def test_equal_names_have_equal_points_once_both_have_blinded_them(ours: list[str], theirs: list[str]) -> None:
    one, other = Blinding(Random(1).randbytes), Blinding(Random(2).randbytes)
    first = dict(zip(other.points(b"".join(one.names(ours))), ours, strict=True))
    second = dict(zip(one.points(b"".join(other.names(theirs))), theirs, strict=True))
    assert len(first) == len(ours) and {first[point] for point in first.keys() & second} == set(ours) & set(theirs)
    assert all(first[point] == second[point] for point in first.keys() & second)


def test_the_inverse_undoes_a_blinding() -> None:
    one, other = Blinding(Random(1).randbytes), Blinding(Random(2).randbytes)
    assert one.inverse().points(b"".join(other.points(b"".join(one.names("abc"))))) == other.names("abc")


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


def test_another_number_gives_other_points() -> None:
    one, other = (Blinding(Random(seed).randbytes) for seed in (1, 2))
    assert not set(one.names("abc")) & set(other.names("abc"))


@pytest.mark.parametrize("wrong", [b"short", bytes(POINT_BYTES), b"\x01" + bytes(31), b"\xff" * POINT_BYTES])
def test_what_are_no_points_is_refused(wrong: bytes) -> None:
    """Among them are those of small order, which would show the secret number modulo that order."""
    with pytest.raises(RemoteProtocolError, match="point"):
        Blinding(Random(1).randbytes).points(wrong)
