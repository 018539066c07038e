"""Fast Paillier encryption of many numbers, their weighted sums, and packing of the results.

Every encryption needs a power of a random number. The owner of the key knows the primes, and computes it modulo their
squares, as a product of powers from a table, which is many times faster. Weighted sums are computed in buckets, as in
N. Pippenger: "On the Evaluation of Powers and Monomials", SIAM Journal on Computing 9(2), 1980,
https://doi.org/10.1137/0209022. A sum is small and a ciphertext has thousands of bits, so many sums are packed into
one.

With short noise, the exponents have 264 bits, and not as many as the primes. This needs an assumption besides
Paillier's: that powers with short exponents cannot be told from others without the primes. It fails if discrete
logarithms of this size can be found, for which the best general methods take 2^132 steps.
"""

import math
import os
from collections import deque
from collections.abc import Iterable, Sequence

from p2pfl.crypto.paillier import Draw, PrivateKey, PublicKey, native
from p2pfl.errors import RemoteProtocolError

__all__ = ["Sealer", "from_bytes", "pack", "room", "to_bytes", "unpack", "weighted_products", "weighted_sum"]

_SHORT_BITS = 264  # of an exponent of short noise
_MAX_POWERS = 50_000  # in the table for one prime: 20 MB with a key of 3072 bits
_SPARE_BYTES = 16  # additional random bytes before a reduction, so that the result is uniform to 2^-128
_SMALL_BELOW = 2000


class Sealer:
    """Encrypts and decrypts quickly with the private key. Its ciphertexts are like those of `PublicKey.encrypt`."""

    def __init__(self, key: PrivateKey, draw: Draw = os.urandom, *, uses: int = 200, short: bool = False) -> None:
        """`draw`: gives secret random bytes; `uses`: the expected number of encryptions; `short`: use short noise.

        Preparing the tables takes some tenths of a second. They are larger for more uses.
        """
        self.public = key.public
        self.prepared: deque[int] = deque()
        """Results of `fresh_noise` that were computed ahead. Each is removed when it is used."""
        self._key, self._draw = key, draw
        self._powers = [_Powers(prime, draw, uses, short=short) for prime in (key.p, key.q)]
        self.products = sum(powers.products for powers in self._powers)
        """The cost of one noise, in products modulo the square of a prime."""
        at_p, at_q = (powers.square for powers in self._powers)
        self._inverse = pow(at_q, -1, at_p)

    def encrypt(self, number: int) -> int:
        """Encrypt a number, with a different result each time. Raises ValueError if it is too large."""
        return self.public.encrypt_with(number, self._noise())

    def decrypt(self, ciphertext: int) -> int:
        """Decrypt a ciphertext that was checked, for example by `from_bytes`. See `PrivateKey.decrypt`."""
        return self._key.decrypt_blinded(ciphertext * self._noise() % self.public.square)

    def _noise(self) -> int:
        try:
            return self.prepared.popleft()
        except IndexError:
            return self.fresh_noise()

    def fresh_noise(self) -> int:
        """A secret random n-th power. Computing it is nearly all the work of an encryption."""
        at_p, at_q = (powers.random(self._draw) for powers in self._powers)
        first, second = (powers.square for powers in self._powers)
        return at_q + second * ((at_p - at_q) * self._inverse % first)


class _Powers:
    """Random n-th powers modulo the square of one prime factor of n. There are prime - 1 of them."""

    def __init__(self, prime: int, draw: Draw, uses: int, *, short: bool) -> None:
        self.square = native(prime * prime)
        self._bound = min(prime - 1, (1 << _SHORT_BITS) - 1) if short else prime - 1  # of exponents
        self._window = _window(self._bound.bit_length(), uses)
        power = pow(_generator(prime, draw), prime, self.square)
        self._table: list[list[int]] = []  # for each window of an exponent, the powers for all its values
        for _ in range(0, self._bound.bit_length(), self._window):
            row = [native(1)]
            for _ in range((1 << self._window) - 1):
                row.append(row[-1] * power % self.square)
            self._table.append(row)
            power = row[-1] * power % self.square
        self.products = len(self._table)

    def random(self, draw: Draw) -> int:
        size = (self._bound.bit_length() + 7) // 8 + _SPARE_BYTES
        exponent, found = int.from_bytes(draw(size), "big") % self._bound, self._table[0][0]
        for row in self._table:
            found = found * row[exponent & ((1 << self._window) - 1)] % self.square
            exponent >>= self._window
        return found


def _window(bits: int, uses: int) -> int:
    """The bits of an exponent for each row of a table, with which making and using it take the fewest products."""
    rows = {window: -(-bits // window) for window in range(1, _MAX_POWERS.bit_length())}
    fitting = [window for window, many in rows.items() if window == 1 or many << window <= _MAX_POWERS]
    return min(fitting, key=lambda window: rows[window] * ((1 << window) + uses))


def _generator(prime: int, draw: Draw) -> int:
    """A number that generates almost all numbers modulo the prime. Only a large factor of the order may be missing."""
    factors = [factor for factor in range(2, min(_SMALL_BELOW, prime)) if (prime - 1) % factor == 0]
    while True:
        found = int.from_bytes(draw(prime.bit_length() // 8 + _SPARE_BYTES), "big") % prime
        if found and all(pow(found, (prime - 1) // factor, native(prime)) != 1 for factor in factors):
            return found


def weighted_sum(public: PublicKey, ciphertexts: Sequence[int], factors: Sequence[int]) -> int:
    """Encrypt the sum of all numbers, each multiplied by its factor. The result reveals its inputs: see `pack`.

    The ciphertexts must have been checked, for example by `from_bytes`.
    """
    square, least = public.square, min(0, *factors)
    raised = [factor - least for factor in factors]  # no factor is negative; the last line corrects this
    window = _digit_bits(len(factors))
    found = native(1)
    for at in reversed(range(0, max(raised).bit_length(), window)):
        buckets: dict[int, int] = {}
        for ciphertext, factor in zip(ciphertexts, raised, strict=True):
            if digit := factor >> at & ((1 << window) - 1):
                buckets[digit] = buckets[digit] * ciphertext % square if digit in buckets else ciphertext
        found = pow(found, 1 << window, square) * _emptied(buckets, square) % square
    return found * pow(product(public, ciphertexts), least, square) % square if least else found


def weighted_products(count: int, bits: int) -> int:
    """About how many products `weighted_sum` takes for `count` factors with so many bits and a sign."""
    window = _digit_bits(count)
    return count + (bits // window + 1) * (count + (1 << window))


def _digit_bits(count: int) -> int:
    return max(1, count.bit_length() - 2)


def _emptied(buckets: dict[int, int], square: int) -> int:
    """The product of all buckets, each raised to the power of its number."""
    running, found = native(1), native(1)
    for digit in range(max(buckets, default=0), 0, -1):
        if digit in buckets:
            running = running * buckets[digit] % square
        found = found * running % square
    return found


def product(public: PublicKey, ciphertexts: Iterable[int]) -> int:
    """Encrypt the sum of all numbers. The result reveals its inputs: see `pack`."""
    found = native(1)
    for ciphertext in ciphertexts:
        found = found * ciphertext % public.square
    return found


def room(public: PublicKey, width: int) -> int:
    """The capacity of one ciphertext for numbers of `width` bits, including the sign. Raises ValueError if it is 0."""
    found = (public.n.bit_length() - 2) // width
    if not found:
        raise ValueError(f"a number of {width} bits does not fit into {public!r}")
    return found


def pack(public: PublicKey, ciphertexts: Sequence[int], width: int) -> list[int]:
    """Pack ciphertexts into fewer ones, as many numbers into each as fit. `unpack` separates them after decryption."""
    many, packed = room(public, width), []
    for at in range(0, len(ciphertexts), many):
        found = native(1)
        for ciphertext in reversed(ciphertexts[at : at + many]):
            found = pow(found, 1 << width, public.square) * ciphertext % public.square
        packed.append(found)
    return packed


def unpack(public: PublicKey, numbers: Iterable[int], width: int, count: int) -> list[int]:
    """Separate decrypted numbers into the packed ones. Raises RemoteProtocolError if they do not fit the request."""
    many, half, found = room(public, width), 1 << (width - 1), list[int]()
    for number in numbers:
        size = min(many, count - len(found))
        shifted = int(number) + sum(half << (width * place) for place in range(size))
        if size < 1 or not 0 <= shifted < 1 << (width * size):
            raise RemoteProtocolError("the decrypted numbers are not the requested sums")
        found += [(shifted >> (width * place) & (2 * half - 1)) - half for place in range(size)]
    if len(found) != count:
        raise RemoteProtocolError(f"{len(found)} sums arrived, but {count} were requested")
    return found


def to_bytes(public: PublicKey, ciphertexts: Iterable[int]) -> bytes:
    """Concatenate ciphertexts, with `public.nbytes` each."""
    return b"".join(int(ciphertext).to_bytes(public.nbytes, "big") for ciphertext in ciphertexts)


def from_bytes(public: PublicKey, content: memoryview | bytes) -> list[int]:
    """Read ciphertexts from a peer. Raises RemoteProtocolError if they are not valid for this key."""
    size, whole = public.nbytes, bytes(content)
    if len(whole) % size:
        raise RemoteProtocolError(
            f"{len(whole)} bytes arrived, which is not a multiple of {size}, the size of a ciphertext"
        )
    found = [native(int.from_bytes(whole[at : at + size], "big")) for at in range(0, len(whole), size)]
    within = all(0 < ciphertext < public.square for ciphertext in found)
    # a common divisor with n of any of them would show here
    if not within or math.gcd(int(product(public, found)), public.n) != 1:
        raise RemoteProtocolError("the received numbers are not ciphertexts for this key")
    return found
