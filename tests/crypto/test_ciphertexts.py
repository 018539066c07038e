"""Sums of many encrypted numbers are those of the numbers; packing loses none; what is none is refused."""

from functools import cache
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.crypto.ciphertexts import Sealer, from_bytes, pack, product, room, to_bytes, unpack, weighted_sum
from p2pfl.crypto.paillier import PrivateKey, generate
from p2pfl.errors import RemoteProtocolError


@cache
def key() -> PrivateKey:
    return generate(256, Random(1).randbytes, insecure=True)


@cache
def sealer() -> Sealer:
    return Sealer(key(), Random(2).randbytes)


KEYED = settings(max_examples=30, deadline=None)
PAIRS = st.lists(st.tuples(st.integers(-(2**40), 2**40), st.integers(-(2**25), 2**25)), min_size=1, max_size=40)


@pytest.mark.slow
@KEYED
@given(PAIRS)
def test_a_weighted_sum_is_that_of_the_numbers(pairs: list[tuple[int, int]]) -> None:
    numbers, factors = zip(*pairs, strict=True)
    sealed = [sealer().encrypt(number) for number in numbers]
    exact = sum(number * factor for number, factor in pairs)
    assert key().decrypt(weighted_sum(key().public, sealed, factors)) == exact
    assert key().decrypt(product(key().public, sealed)) == sum(numbers)
    assert list(map(sealer().decrypt, sealed)) == list(numbers)


@KEYED
@given(st.lists(st.integers(-(2**59), 2**59 - 1), max_size=12))
def test_what_is_packed_comes_out_again(numbers: list[int]) -> None:
    public = key().public
    packed = pack(public, [sealer().encrypt(number) for number in numbers], 60)
    assert len(packed) == -(-len(numbers) // room(public, 60)) and room(public, 60) == 4
    assert unpack(public, map(key().decrypt, packed), 60, len(numbers)) == numbers


def test_noise_is_all_that_there_is() -> None:
    """With primes that are small enough to count it."""
    small = PrivateKey(7, 11)
    made, draw = Sealer(small, Random(3).randbytes), Random(4).randbytes
    assert {made.encrypt(5) for _ in range(2000)} == {small.public.encrypt(5, draw) for _ in range(2000)}
    assert len({made.encrypt(5) for _ in range(2000)}) == 6 * 10


def test_ciphertexts_travel_as_bytes_and_others_are_refused() -> None:
    public = key().public
    sealed = [sealer().encrypt(number) for number in range(5)]
    content = to_bytes(public, sealed)
    assert len(content) == 5 * public.nbytes and from_bytes(public, content) == sealed
    for wrong in (0, key().p, public.n, public.square):
        with pytest.raises(RemoteProtocolError, match="not ciphertexts for this key"):
            from_bytes(public, content + int(wrong).to_bytes(public.nbytes, "big"))
    with pytest.raises(RemoteProtocolError, match="not a multiple of 64"):
        from_bytes(public, content[1:])


def test_sums_that_nobody_asked_for_are_refused() -> None:
    public = key().public
    for numbers, count in (([1 << 200], 2), ([-(1 << 100)], 1), ([1, 1], 1), ([1], 5)):
        with pytest.raises(RemoteProtocolError):
            unpack(public, numbers, 60, count)
    with pytest.raises(ValueError, match="a number of 255 bits does not fit into"):
        room(public, 255)


@pytest.mark.slow
@pytest.mark.parametrize(("uses", "short"), [(1, False), (10_000, False), (1, True), (10_000, True)])
def test_noise_of_any_table_encrypts_zero_and_never_repeats(uses: int, short: bool) -> None:
    private = generate(768, Random(1).randbytes, insecure=True)
    made = Sealer(private, Random(2).randbytes, uses=uses, short=short)
    noises = [made.fresh_noise() for _ in range(50)]
    assert len(set(noises)) == 50 and {private.decrypt(noise) for noise in noises} == {0}
    assert [powers._bound.bit_length() for powers in made._powers] == [264 if short else 384] * 2
    assert all(len(powers._table) * powers._window >= powers._bound.bit_length() for powers in made._powers)


def test_prepared_noise_is_used_once() -> None:
    made = Sealer(key(), Random(3).randbytes)
    noises = [made.fresh_noise() for _ in range(2)]
    made.prepared.extend(noises)
    sealed = [made.encrypt(0) for _ in range(3)]
    assert sealed[:2] == noises and sealed[2] not in noises and not made.prepared
