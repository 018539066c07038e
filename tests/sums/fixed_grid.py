"""A simple encoding on a fixed grid, with which tests drive the protocols of masked sums.

An entry x of an update with weight w in [0, 1] becomes floor((clip(x w) + c) (2^b - 1) / 2c + u), with u uniform in [0,
1). On average this is exact. Three numbers come before the entries, on a scale from 0 to 1: the weight, the loss times
the weight, and the share of entries that were clipped. So a sum gives the mean weighted by w, and only the client
itself knows how many examples it has.

The sum of n such integers is at most n (2^b - 1). A larger sum shows that some client encoded its vector in another
way.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.drg import random_stream
from p2pfl.errors import RemoteProtocolError, require
from p2pfl.privacy.recorded_sums import is_labelled, mean_of_labelled
from p2pfl.sums.encoding import Floats, Mean, Ring, Words, check_settings

__all__ = ["SCALARS", "Encoding"]

SCALARS = 3
"""Number of entries before those of the vector."""
_CHUNK = 1 << 16  # entries that are encoded at once, so that they stay in the cache
_DITHER_BYTES = 4  # random bytes for the rounding of each entry


@dataclass(frozen=True, slots=True)
class Encoding:
    """The bits of an entry, and the bounds that entries and losses are clipped to. Raises ConfigError.

    >>> Encoding(bits=16, clip=4.0).error < 2e-4
    True
    """

    bits: int = 16
    clip: float = 4.0
    most_loss: float = 16.0

    def __post_init__(self) -> None:
        check_settings(self.bits, self.clip, self.most_loss)
        for name in ("bits", "clip", "most_loss"):
            require(getattr(self, name) > 0, f"course.secagg.{name} is {getattr(self, name)}; it must be positive")

    @property
    def top(self) -> int:
        """The largest integer that an entry can have."""
        return (1 << self.bits) - 1

    @property
    def error(self) -> float:
        """The largest change to one client's entry x w that rounding can cause."""
        return 2 * self.clip / self.top

    def spans(self, numel: int) -> Iterator[tuple[str, int, int, float]]:
        """The name, start, end and bound of each part of a vector. This grid has one part, without a name."""
        yield "", 0, numel, self.clip

    def size(self, numel: int, ranges: bytes = b"") -> int:
        """Number of entries of an encoded vector of `numel` numbers."""
        return numel + SCALARS

    def least(self, listed: int) -> int:
        """The smallest number of vectors in a sum that the encoding needs, for a list of `listed` clients."""
        return 1

    def ring(self, most_clients: int) -> Ring:
        """The smaller ring in which the sum of `most_clients` does not wrap around."""
        return Ring(32 if self.top.bit_length() + math.ceil(math.log2(max(most_clients, 1))) <= 32 else 64)

    def encode(self, vector: Floats, weight: float, loss: float, ring: Ring, seed: bytes) -> Words:
        """The integers of a finite vector (d,), of shape (d + 3,).

        `weight` is in [0, 1]. `seed` has 32 bytes, and must not be used again. Raises ValueError for an invalid weight
        or entry.
        """
        words: Words = np.empty(len(vector) + SCALARS, dtype=ring.dtype)
        for _ in self.encoding(words, vector, weight, loss, seed):
            pass
        return words

    def encoding(self, words: Words, vector: Floats, weight: float, loss: float, seed: bytes) -> Iterator[None]:
        """Write the result of `encode` into `words`, in steps of a millisecond or two."""
        if not 0 <= weight <= 1 or not np.isfinite(vector).all():
            raise ValueError("only a finite vector with a weight between 0 and 1 can be encoded")
        dither = np.frombuffer(random_stream(seed, _DITHER_BYTES * len(words)), dtype="<u4")
        clipped: int = 0
        for start in range(0, len(vector), _CHUNK):
            scaled = vector[start : start + _CHUNK].astype(np.float64) * weight
            clipped += int(np.count_nonzero(np.abs(scaled) > self.clip))
            into = slice(start + SCALARS, start + SCALARS + len(scaled))
            shifted = np.clip(scaled, -self.clip, self.clip) + self.clip
            words[into] = self._round(shifted * (self.top / (2 * self.clip)), dither[into])
            yield
        relative = min(max(loss, 0.0) / self.most_loss, 1.0) if math.isfinite(loss) else 0.0
        share = clipped / len(vector) if len(vector) else 0.0
        scalars = np.array([weight, relative * weight, share])
        words[:SCALARS] = self._round(scalars * self.top, dither[:SCALARS])

    def decode(self, total: Words, clients: int) -> Mean:
        """The mean of `clients` vectors, from the sum (d + 3,) of their integers.

        It also reads a recorded sum of `secagg-hood`, which names its own grid. Raises RemoteProtocolError if the sum
        is too large for this number of clients, or if all weights are 0.
        """
        if is_labelled(total, clients):
            return mean_of_labelled(total, clients)
        self.check(total, clients)
        scalars = total[:SCALARS].astype(np.float64) / self.top
        weight = float(scalars[0])
        if weight <= 0:
            raise RemoteProtocolError("all updates in the sum have the weight 0")
        vector = (total[SCALARS:] * (2 * self.clip / self.top) - self.clip * clients) / weight
        loss = float(scalars[1]) / weight * self.most_loss or math.nan  # 0: no client has reported one
        return Mean(vector, weight, loss, float(scalars[2]) / clients)

    def check(self, total: Words, clients: int) -> None:
        """Raise RemoteProtocolError if a sum is larger than `clients` valid vectors can make it."""
        most = clients * self.top
        if len(total) and int(total.max()) > most:
            raise RemoteProtocolError(
                f"the sum of {clients} updates has entries above {most}; at least one client sent an invalid update"
            )

    def _round(self, shifted: npt.NDArray[np.float64], dither: npt.NDArray[np.uint32]) -> npt.NDArray[np.float64]:
        """Round up or down at random, so that the mean is exact. The largest integer is never exceeded."""
        return np.minimum(np.floor(shifted + dither * (1 / 2**32)), self.top)
