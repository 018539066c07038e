"""Paillier by its algebra, by known answers, and by what is refused."""

from contextlib import suppress
from functools import cache
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.crypto.paillier import KEY_BITS, PrivateKey, PublicKey, _passes, _small_primes, generate
from p2pfl.errors import ConfigError, RemoteProtocolError


@cache
def key() -> PrivateKey:
    return generate(512, Random(1).randbytes, insecure=True)


KEYED = settings(max_examples=40, deadline=None)
NUMBERS = st.integers(-(2**250), 2**250)


@KEYED
@given(NUMBERS)
def test_what_is_encrypted_is_decrypted(number: int) -> None:
    assert key().decrypt(key().public.encrypt(number)) == number


@pytest.mark.slow
@KEYED
@given(NUMBERS, NUMBERS)
def test_sums_are_those_of_the_numbers(one: int, other: int) -> None:
    public, private = key().public, key()
    first, second = public.encrypt(one), public.encrypt(other)
    assert private.decrypt(public.add(first, second)) == one + other
    assert private.decrypt(public.refresh(first)) == one


def test_a_known_answer() -> None:
    """p = 7, q = 11, m = 42, r = 23, with g = 78: 42 * 77 + 1 = 3235 and 23^77 = 606 modulo 5929."""
    private = PrivateKey(7, 11)
    public = private.public
    expected = (1 + 42 * 77) * pow(23, 77, 77**2) % 77**2
    assert public.encrypt(42 - 77, lambda size: (23).to_bytes(size, "big")) == expected == 3235 * 606 % 5929
    assert private.decrypt(expected) == 42 - 77
    assert {private.decrypt(public.encrypt(number)) for number in range(-38, 39)} == set(range(-38, 39))


def test_every_ciphertext_is_another() -> None:
    public = key().public
    assert len({public.encrypt(5) for _ in range(20)}) == 20
    assert public.refresh(1) != 1


def test_another_key_gives_another_number() -> None:
    other = generate(512, Random(2).randbytes, insecure=True)
    sealed = key().public.encrypt(1234)
    with suppress(RemoteProtocolError):  # it may be beyond what that key has
        assert other.decrypt(sealed) != 1234


@pytest.mark.parametrize("wrong", ["zero", "negative", "square", "beyond", "prime"])
def test_what_is_no_ciphertext_is_refused(wrong: str) -> None:
    public = key().public
    square = public.n**2
    number = {"zero": 0, "negative": -1, "square": square, "beyond": square + 5, "prime": key().p}[wrong]
    for use in (
        lambda: key().decrypt(number),
        lambda: public.add(public.encrypt(1), number),
        lambda: public.add(number, public.encrypt(1)),
        lambda: public.refresh(number),
    ):
        with pytest.raises(RemoteProtocolError, match="not a ciphertext for this key"):
            use()


def test_numbers_that_have_no_room_are_refused() -> None:
    public = key().public
    half = public.n // 2
    assert [key().decrypt(public.encrypt(number)) for number in (half, -half)] == [half, -half]
    for number in (half + 1, -half - 1):
        with pytest.raises(ValueError, match="too large for the key"):
            public.encrypt(number)


def test_keys_have_their_size_and_small_ones_are_refused() -> None:
    for bits in (64, 128, 256):
        private = generate(bits, Random(bits).randbytes, insecure=True)
        assert private.public.n.bit_length() == bits
        assert private.p.bit_length() == private.q.bit_length() == bits // 2
    assert key().public.nbytes == 128 and KEY_BITS == 3072
    with pytest.raises(ConfigError, match="a key of 2048 bits is not safe; it must have at least 3072"):
        generate(2048)
    with pytest.raises(ConfigError, match="a key cannot have 65 bits"):
        generate(65, insecure=True)
    with pytest.raises(ConfigError, match="primes p and q of a key must differ"):
        PrivateKey(7, 7)
    with pytest.raises(ConfigError, match="primes p and q of a key must differ"):
        PrivateKey(3, 7)


def test_nothing_shows_a_key() -> None:
    private = key()
    assert str(private.p) not in repr(private) and str(private.q) not in repr(private)
    assert repr(PublicKey(private.p * private.q)) == "<PublicKey of 512 bits>"


def test_primes_are_told_from_what_looks_like_them() -> None:
    """Carmichael numbers and strong pseudoprimes to many bases, and Mersenne's primes."""
    draw = Random(3).randbytes
    assert all(_passes(2**power - 1, draw) for power in (61, 89, 107, 127, 521))
    assert not any(_passes(2**power - 1, draw) for power in (67, 101, 257))
    assert not any(_passes(number, draw) for number in (561, 41041, 825265, 321197185, 3825123056546413051))
    assert [n for n in range(5, 2000, 2) if _passes(n, draw)] == [n for n in _small_primes() if n > 3]
