"""Random numbers for noise, from a cryptographic stream. Its seeds come from the operating system and are not kept.

A simulation's random generator is not suitable: anybody who knows the seed of a run could subtract the noise.
"""

import hashlib
import secrets
import warnings
from typing import Protocol

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.drg import SEED_BYTES, random_stream

__all__ = ["DeterministicNoise", "Keyed", "Secret", "Source", "source_of", "uniform"]


class DeterministicNoise(UserWarning):
    """Warns of noise that anybody who knows the seed of the run can draw again. It protects nobody."""


class Source(Protocol):
    """A source of random bytes for noise."""

    def draw(self, size: int) -> bytes:
        """`size` random bytes, independent of all earlier ones."""


class Secret:
    """A source that nobody can predict or repeat, not even this process."""

    def draw(self, size: int) -> bytes:
        return random_stream(secrets.token_bytes(SEED_BYTES), size)

    def __repr__(self) -> str:
        return "<Secret>"


class Keyed:
    """A source that can be repeated with its key (32 bytes): for the two ends of a link, or for tests."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._draws = 0

    def draw(self, size: int) -> bytes:
        number = self._draws.to_bytes(8, "big")
        self._draws += 1
        return random_stream(hashlib.blake2b(number, key=self._key, digest_size=SEED_BYTES).digest(), size)

    def __repr__(self) -> str:
        return "<Keyed>"  # keeps the key out of logs


def source_of(deterministic: bool, seed: int, *purpose: object) -> Source:
    """The source for noise: `Secret`; or if `deterministic`, one that follows from the run's seed, with a warning."""
    if not deterministic:
        return Secret()
    warnings.warn(
        DeterministicNoise("privacy.deterministic_noise is true: the noise follows from the seed, and PROTECTS NOBODY"),
        stacklevel=2,
    )
    text = "/".join(map(str, (seed, *purpose))).encode()
    return Keyed(hashlib.blake2b(text, digest_size=SEED_BYTES, person=b"p2pfl-testnoise").digest())


def uniform(source: Source, count: int) -> npt.NDArray[np.float64]:
    """Uniform random multiples of 2^-53 in [0, 1), (count,)."""
    words = np.frombuffer(source.draw(8 * count), dtype="<u8")
    return (words >> np.uint64(11)).view(np.int64).astype(np.float64) * 2.0**-53
