"""Paillier encryption: encrypted numbers can be added, and multiplied by known numbers.

P. Paillier: "Public-Key Cryptosystems Based on Composite Degree Residuosity Classes", EUROCRYPT 1999,
https://doi.org/10.1007/3-540-48910-X_16, with g = n + 1, as in I. Damgård and M. Jurik: "A Generalisation, a
Simplification and Some Applications of Paillier's Probabilistic Public-Key System", PKC 2001. Decryption uses the
Chinese remainder theorem. With 3072 bits, an encryption takes about 0.3 s, or an eighth of that with gmpy2, and gives
768 bytes. For many numbers, see ciphertexts.py.

A modulus of 3072 bits has 128 bits of security (NIST SP 800-57 part 1 rev. 5, table 2). Anybody who can change a
ciphertext can change the number in it, so authenticate its sender by other means.

The time of operations on Python's integers depends on their values. Somebody who measures `decrypt` for ciphertexts of
their choice may learn about the key. So decrypt only sums with parts from several nodes, and do not answer single
requests at once. Decryption is blinded, so that powers are computed only of numbers that nobody chose. Keys cannot be
erased from memory.
"""

import math
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, cached_property
from typing import cast

from p2pfl.errors import ConfigError, RemoteProtocolError, require

__all__ = ["KEY_BITS", "Draw", "PrivateKey", "PublicKey", "generate", "native"]

KEY_BITS = 3072
# rounds of Miller-Rabin: a composite number passes with probability 4^-40 at most, even one that an attacker chose
_ROUNDS = 40
_SPARE_BYTES = 16  # additional random bytes before a reduction, so that the result is uniform to 2^-128
_SMALL_BELOW = 2000

Draw = Callable[[int], bytes]
"""Gives this many secret random bytes."""


@dataclass(frozen=True)
class PublicKey:
    """The key for encryption. Numbers have a sign, and must be less than half of `n` in size."""

    n: int

    @cached_property
    def square(self) -> int:
        """The modulus of ciphertexts."""
        return native(self.n * self.n)

    @property
    def nbytes(self) -> int:
        """Bytes of a ciphertext."""
        return (2 * self.n.bit_length() + 7) // 8

    def encrypt(self, number: int, draw: Draw = os.urandom) -> int:
        """Encrypt a number, with a different result each time. Raises ValueError if it is too large."""
        return self.encrypt_with(number, self._noise(draw))

    def encrypt_with(self, number: int, noise: int) -> int:
        """Encrypt with given noise: a secret random n-th power modulo `square`, used only once."""
        if not -self.n < 2 * number < self.n:
            raise ValueError(f"the number has {number.bit_length()} bits, which is too large for the key")
        return self._plain(number) * noise % self.square

    def add(self, one: int, other: int) -> int:
        """Add two encrypted numbers. The result reveals its inputs: see `refresh`."""
        return self.check(one) * self.check(other) % self.square

    def refresh(self, ciphertext: int, draw: Draw = os.urandom) -> int:
        """Encrypt the same number again, so that nobody can see how the ciphertext was computed."""
        return self.check(ciphertext) * self._noise(draw) % self.square

    def check(self, ciphertext: int) -> int:
        """Return the ciphertext if it is valid for this key. Raises RemoteProtocolError if it is not."""
        if not 0 < ciphertext < self.square or math.gcd(ciphertext, self.n) != 1:
            raise RemoteProtocolError("the received number is not a ciphertext for this key")
        return ciphertext

    def _plain(self, number: int) -> int:
        return (1 + number % self.n * self.n) % self.square

    def _noise(self, draw: Draw) -> int:
        return pow(_unit(self.n, draw), self.n, self.square)

    def __repr__(self) -> str:
        return f"<PublicKey of {self.n.bit_length()} bits>"


@dataclass(frozen=True)
class PrivateKey:
    """The key for decryption: two primes, which are never shown."""

    p: int = field(repr=False)
    q: int = field(repr=False)

    def __post_init__(self) -> None:
        n = self.p * self.q
        if self.p == self.q or math.gcd(n, (self.p - 1) * (self.q - 1)) != 1:
            raise ConfigError("the primes p and q of a key must differ, and neither may divide the other one minus 1")

    @cached_property
    def public(self) -> PublicKey:
        """The public key for this private key."""
        return PublicKey(self.p * self.q)

    def decrypt(self, ciphertext: int, draw: Draw = os.urandom) -> int:
        """Decrypt a number with its sign. Raises RemoteProtocolError for an invalid ciphertext.

        With a wrong key, the result is an arbitrary number.
        """
        return self.decrypt_blinded(self.public.refresh(ciphertext, draw))

    def decrypt_blinded(self, blinded: int) -> int:
        """Decrypt a ciphertext that the caller has just refreshed."""
        at_p, at_q = self._modulo(blinded, self.p, self.q), self._modulo(blinded, self.q, self.p)
        number = int(at_q + self.q * ((at_p - at_q) * self._q_inverse % self.p))
        return number - self.public.n if 2 * number > self.public.n else number

    @cached_property
    def _q_inverse(self) -> int:
        return pow(self.q, -1, self.p)

    def _modulo(self, ciphertext: int, prime: int, other: int) -> int:
        """The number modulo one of the primes: c^(p-1) = 1 + m (p-1) n modulo p^2."""
        power = pow(ciphertext, prime - 1, native(prime * prime))
        return (power - 1) // prime * pow(-other, -1, prime) % prime


def native(number: int) -> int:
    """Convert a number to gmpy2's type if gmpy2 is installed. Results are the same, but faster."""
    return _numbers()(number)


@cache
def _numbers() -> Callable[[int], int]:
    try:
        from gmpy2 import mpz  # noqa: PLC0415 - optional
    except ImportError:
        return int
    return cast("Callable[[int], int]", mpz)


def generate(bits: int = KEY_BITS, draw: Draw = os.urandom, *, insecure: bool = False) -> PrivateKey:
    """Create a key whose modulus has `bits` bits, an even number. It takes seconds.

    Raises ConfigError for fewer than 3072 bits, unless `insecure` is set, which is only for tests.
    """
    require(bits >= KEY_BITS or insecure, f"a key of {bits} bits is not safe; it must have at least {KEY_BITS} bits")
    require(bits % 2 == 0 and bits >= 64, f"a key cannot have {bits} bits; it must be an even number, at least 64")
    # as in FIPS 186-5, A.1.3, or the square root of n would lead to the primes
    apart = 1 << (bits // 2 - min(100, bits // 4))
    p = _prime(bits // 2, draw)
    q = _prime(bits // 2, draw)
    while abs(p - q) <= apart:
        q = _prime(bits // 2, draw)
    return PrivateKey(p, q)


def _prime(bits: int, draw: Draw) -> int:
    """A random prime with its two highest bits set, so that the product of two has twice as many bits."""
    while True:
        found = int.from_bytes(draw((bits + 7) // 8), "big") % (1 << bits) | 3 << (bits - 2) | 1
        if all(found % small for small in _small_primes()) and _passes(native(found), draw):
            return found


@cache
def _small_primes() -> tuple[int, ...]:
    """Small odd primes, which divide most numbers that are not prime."""
    return tuple(n for n in range(3, _SMALL_BELOW, 2) if all(n % d for d in range(3, math.isqrt(n) + 1, 2)))


def _passes(number: int, draw: Draw) -> bool:
    """Whether an odd number is prime, by the Miller-Rabin test."""
    odd = number - 1
    twos = (odd & -odd).bit_length() - 1
    odd >>= twos
    return all(_witnesses(2 + _below(number - 3, draw), odd, twos, number) for _ in range(_ROUNDS))


def _witnesses(base: int, odd: int, twos: int, number: int) -> bool:
    power = pow(base, odd, number)
    if power in (1, number - 1):
        return True
    for _ in range(twos - 1):
        power = power * power % number
        if power == number - 1:
            return True
    return False


def _below(bound: int, draw: Draw) -> int:
    """A random number below a bound, uniform to 2^-128."""
    return int.from_bytes(draw((bound.bit_length() + 7) // 8 + _SPARE_BYTES), "big") % bound


def _unit(n: int, draw: Draw) -> int:
    """A random number with an inverse modulo n."""
    while True:
        found = _below(n, draw)
        if math.gcd(found, n) == 1:
            return found
