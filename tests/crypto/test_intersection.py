"""Two lists are compared, and what is passed between them says nothing."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from nacl.bindings import crypto_core_ed25519_add

from p2pfl.crypto.intersection import POINT_BYTES, Blinding
from p2pfl.errors import RemoteProtocolError

NAMES = st.lists(st.text(max_size=8), max_size=12, unique=True)


@pytest.mark.slow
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


def test_another_number_gives_other_points() -> None:
    one, other = (Blinding(Random(seed).randbytes) for seed in (1, 2))
    assert not set(one.names("abc")) & set(other.names("abc"))


@pytest.mark.parametrize("wrong", [b"short", bytes(POINT_BYTES), b"\x01" + bytes(31), b"\xff" * POINT_BYTES])
def test_what_are_no_points_is_refused(wrong: bytes) -> None:
    """Among them are those of small order, which would show the secret number modulo that order."""
    with pytest.raises(RemoteProtocolError, match="point"):
        Blinding(Random(1).randbytes).points(wrong)


def test_a_point_outside_the_main_subgroup_is_refused() -> None:
    blinding = Blinding(Random(1).randbytes)
    (point,) = blinding.names(["a"])
    with pytest.raises(RemoteProtocolError, match="invalid points"):
        blinding.points(point + crypto_core_ed25519_add(point, bytes(POINT_BYTES)))
