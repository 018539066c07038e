"""Private set intersection: finds the names that two lists have in common, without revealing the others.

C. Meadows: "A More Efficient Cryptographic Matchmaking Protocol for Use in the Absence of a Continuously Available
Third Party", IEEE Symposium on Security and Privacy 1986, https://doi.org/10.1109/SP.1986.10022, over Ed25519. Each
side hashes names to points of the curve, and multiplies the points by a secret number. The order of the two
multiplications makes no difference.

A node that sees only points learns the number of names. Both sides must follow the protocol: a side that puts all
possible names on its list learns which of them the other one has.
"""

import hashlib
from collections.abc import Callable, Iterable

from nacl.bindings import (
    crypto_core_ed25519_from_uniform,
    crypto_core_ed25519_scalar_invert,
    crypto_core_ed25519_scalar_reduce,
    crypto_scalarmult_ed25519_noclamp,
)
from nacl.exceptions import CryptoError

from p2pfl.errors import RemoteProtocolError

__all__ = ["FIRST_POINT", "POINT_BYTES", "Blinding"]

POINT_BYTES = 32
FIRST_POINT = b"\x58" + b"\x66" * 31
"""The base point of Ed25519, from which parties agree on a secret one."""
_SCALAR_BYTES = 64  # reduced to a scalar that is uniform to 2^-256
_PERSON = b"p2pfl-match"


class Blinding:
    """One side's secret number for one comparison."""

    def __init__(self, draw: Callable[[int], bytes]) -> None:
        """`draw`: gives secret random bytes."""
        self._scalar = crypto_core_ed25519_scalar_reduce(draw(_SCALAR_BYTES))

    def names(self, names: Iterable[str]) -> list[bytes]:
        """A point for each of this side's names. It reveals nothing about the name."""
        hashes = (hashlib.blake2b(name.encode(), digest_size=POINT_BYTES, person=_PERSON).digest() for name in names)
        return [self._times(crypto_core_ed25519_from_uniform(digest)) for digest in hashes]

    def points(self, points: bytes | memoryview) -> list[bytes]:
        """Multiply the other side's points by this side's secret number. After this, equal names have equal points.

        Raises RemoteProtocolError for invalid points.
        """
        whole = bytes(points)
        if len(whole) % POINT_BYTES:
            raise RemoteProtocolError(
                f"{len(whole)} bytes arrived, which is not a multiple of {POINT_BYTES}, the size of a point"
            )
        try:  # libsodium multiplies only points of the main subgroup
            return [self._times(whole[at : at + POINT_BYTES]) for at in range(0, len(whole), POINT_BYTES)]
        except CryptoError as error:
            raise RemoteProtocolError("the other side sent invalid points for its names") from error

    def inverse(self) -> Blinding:
        """The number that undoes this one."""
        return Blinding(lambda size: crypto_core_ed25519_scalar_invert(self._scalar).ljust(size, b"\0"))

    def _times(self, point: bytes) -> bytes:
        found: bytes = crypto_scalarmult_ed25519_noclamp(self._scalar, point)
        return found

    def __repr__(self) -> str:
        return "<Blinding>"
