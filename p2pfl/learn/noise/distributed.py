"""Distributed differential privacy: clients add shares of discrete noise to integers, which are summed in a ring.

N. Agarwal, P. Kairouz, Z. Liu: "The Skellam Mechanism for Differentially Private Federated Learning", NeurIPS 2021,
https://arxiv.org/abs/2110.04995; rotation, scaling and conditional rounding as in P. Kairouz, Z. Liu, T. Steinke: "The
Distributed Discrete Gaussian Mechanism for Federated Learning with Secure Aggregation", ICML 2021,
https://arxiv.org/abs/2102.06387.

    client    clip, rotate by random signs and the Walsh-Hadamard matrix, scale, round at random, add Skellam noise
    sum       of the integers, modulo 2^32: by secure aggregation, so that only the sum becomes known
    server    back to numbers around zero, undo scaling and rotation

A client's own noise is too little to protect it alone. The noise is calculated for the clients that are expected to be
present and honest. So a sum of fewer clients must not be revealed: see `least`.

Deviations: a rounded vector that is too long is rounded again until it is not, as in the paper, but its length is
measured after the rotation. `bits` is the size of the sum, and the modulus is larger, so that no sum wraps around
whatever is drawn.
"""

import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from p2pfl.errors import require
from p2pfl.learn.noise.clipping import clipped
from p2pfl.privacy.discrete import honest_clients, honest_share, rounded_sensitivity, skellam
from p2pfl.privacy.integer_noise import MAX_TABLED, reach
from p2pfl.privacy.integer_noise import skellam as skellam_noise
from p2pfl.privacy.noise import Keyed, Source, uniform
from p2pfl.privacy.spent import Spent
from p2pfl.sums.encoding import Mean, Ring, Words

__all__ = ["Distributed", "DistributedGradients", "rotated"]

_DEVIATIONS = 4.0  # standard deviations of a sum's entries that fit into its bits
_RING_BITS = 32  # of the ring in which sums are computed
_CHUNK = 1 << 16  # entries for which noise is drawn at once


@dataclass(frozen=True, slots=True)
class Distributed:
    """Encodes updates of `numel` numbers from at least `clients` clients as integers with noise, and decodes their sum.

    `multiplier`: the noise of the clients that are expected to add it, as a multiple of `clip`. `absent`, `dishonest`:
    the shares of clients that may be absent or dishonest; at least one client is assumed to be dishonest. Raises
    ConfigError if their sums do not fit into `bits` bits.
    """

    numel: int
    clients: int
    clip: float
    multiplier: float
    bits: int = 20
    absent: float = 0.1
    dishonest: float = 0.1

    def __post_init__(self) -> None:
        require(
            honest_clients(self.clients, self.absent, self.dishonest) > 0,
            "no client would be left that is sure to add noise; use more clients, or lower course.secagg.dropouts or "
            "course.secagg.adversaries",
        )
        coarse = f"sums of {self.clients} clients do not fit into {self.bits} bits; raise course.secagg.bits"
        require(self.scale * self.clip >= 1, coarse)
        fine = self.local_variance * self.scale**2 <= MAX_TABLED
        require(fine, f"noise in {self.bits} bits needs tables that are too large; lower course.secagg.bits")

    @property
    def range_count(self) -> int:
        """None are needed: the scale follows from the public clip."""
        return 0

    @property
    def dim(self) -> int:
        """Number of integers in an encoded update: the next power of two."""
        return 1 << max(self.numel - 1, 0).bit_length()

    @property
    def local_variance(self) -> float:
        """The variance of one client's share of the noise, before scaling."""
        return honest_share((self.multiplier * self.clip) ** 2, self.clients, self.absent, self.dishonest)

    @property
    def scale(self) -> float:
        """Integers in a unit: the factor before rounding."""
        largest = self.clients * self.clip / math.sqrt(self.dim) + math.sqrt(self.clients * self.local_variance)
        return 2.0 ** (self.bits - 1) / (_DEVIATIONS * largest)

    @property
    def _sensitivity(self) -> tuple[float, float]:
        """The most that the protected unit changes the integers, in the L1 and the L2 norm."""
        return rounded_sensitivity(self.clip, self.scale, self.dim)

    def _bounded(self, update: Tensor) -> tuple[Tensor, float]:
        """The vector to encode, and the largest length that its rounded integers may have."""
        return clipped(update, self.clip), self._sensitivity[1]

    def cost(self, sensitivity: float = 1.0) -> Spent:
        """The cost of one sum to each client. `sensitivity`: 2 if neighbouring data may replace a client."""
        l1, l2 = self._sensitivity
        variance = (self.multiplier * self.clip * self.scale) ** 2
        return Spent(curve=skellam(sensitivity * l1, sensitivity * l2, variance))

    # -- as an encoding of a secure aggregation ----------------------------------------------------------------------

    def size(self, numel: int, ranges: bytes = b"") -> int:
        """Entries of an encoded update.

        Weight and loss are left out, because they would reveal facts about one client.
        """
        return self.dim

    def ring(self, most_clients: int) -> Ring:
        """The ring for sums. Raises ConfigError if the sum of `most_clients` clients could wrap around."""
        most = most_clients * (self._sensitivity[1] + reach(self.local_variance * self.scale**2))
        require(
            most < 1 << (_RING_BITS - 1),
            f"the sum of {most_clients} updates of {self.bits} bits with noise may exceed the modulus, "
            f"2^{_RING_BITS}; lower course.secagg.bits",
        )
        return Ring(_RING_BITS)

    def least(self, listed: int) -> int:
        """The smallest number of updates in a sum, for a list of `listed` clients: with fewer, noise is missing.

        >>> Distributed(100, clients=10, clip=1.0, multiplier=1.0, absent=0.2).least(12)
        10
        """
        return math.ceil((1 - self.absent) * max(listed, self.clients) - 1e-9)

    def encoding(self, words: Words, update: Tensor, key: bytes, source: Source) -> Iterator[None]:
        """Write the integers of an update (numel,) into `words` (dim,), in steps of a few milliseconds.

        `key`: 32 bytes that all clients of a round share. `source`: for the rounding and the noise; nobody else may
        know it.
        """
        exact = torch.zeros(self.dim, dtype=torch.float64)
        exact[: self.numel], most = self._bounded(update)
        for turned in _turns(exact * _signs(self.dim, key)):
            exact = turned
            yield
        exact *= self.scale
        chunks = [slice(start, min(start + _CHUNK, self.dim)) for start in range(0, self.dim, _CHUNK)]
        rounded, length = torch.empty_like(exact), math.inf
        while length > most:
            squares = 0.0
            for chunk in chunks:
                part = torch.floor(exact[chunk] + torch.from_numpy(uniform(source, len(exact[chunk]))))
                rounded[chunk] = part
                squares += float(part.square().sum())
                yield
            length = math.sqrt(squares)
        for chunk in chunks:
            noise = skellam_noise(source, len(rounded[chunk]), self.local_variance * self.scale**2)
            words[chunk] = (rounded[chunk].long().numpy() + noise).astype(words.dtype)  # modulo the ring's size
            yield

    def encode(self, update: Tensor, key: bytes, source: Source) -> Words:
        """Do all steps of `encoding` at once, and return the integers."""
        words: Words = np.empty(self.size(self.numel), dtype=Ring(_RING_BITS).dtype)
        for _ in self.encoding(words, update, key, source):
            pass
        return words

    def decode(self, total: Words, key: bytes) -> Tensor:
        """The noisy sum of the updates, float64 (numel,), from the sum of their integers (dim,).

        Values in the upper half of the ring are negative.
        """
        signed = torch.from_numpy(total.astype(np.uint32).view(np.int32).astype(np.float64))
        back = rotated(signed / self.scale) * _signs(self.dim, key)
        return back[: self.numel]

    def mean(self, total: Words, clients: int, key: bytes) -> Mean:
        """The mean update from a sum of `clients` clients. Their losses and the share clipped stay unknown."""
        vector = (self.decode(total, key) / clients).numpy()
        return Mean(vector, float(clients), math.nan, math.nan)


@dataclass(frozen=True, slots=True)
class DistributedGradients(Distributed):
    """Encodes sums of clipped gradients, so that the noise protects each example instead of each client.

    The last integer is the client's number of examples, which counts as public and gets no noise. A sum is rounded only
    once, because rounding again would depend on all examples. With the same random numbers, one example more changes
    each rounded entry by less than 1 beyond its own share, so rounding adds sqrt(dim) to the sensitivity.

    Deviation: gradients are added in float32, whose rounding is not accounted for.
    """

    @property
    def _sensitivity(self) -> tuple[float, float]:
        l2 = self.clip * self.scale + math.sqrt(self.dim)
        return l2 * math.sqrt(self.dim), l2

    def _bounded(self, update: Tensor) -> tuple[Tensor, float]:
        return update, sys.float_info.max

    def size(self, numel: int, ranges: bytes = b"") -> int:
        """Entries of an encoded sum, with the number of examples."""
        return self.dim + 1

    def check_examples(self, examples: int, most_clients: int) -> None:
        """Raise ConfigError if the sum could wrap around with `most_clients` clients of so many examples."""
        room = (1 << (_RING_BITS - 1)) // most_clients - reach(self.local_variance * self.scale**2) - 2
        most = max(0, math.floor(room / (self.clip * self.scale)))
        require(
            examples <= most,
            f"this node has {examples} examples, but with {self.bits} bits the sum may exceed its modulus from "
            f"{most + 1} on; lower course.secagg.bits",
        )

    def mean(self, total: Words, clients: int, key: bytes) -> Mean:
        """The noisy mean of the gradients of all examples."""
        vector = (self.decode(total[: self.dim], key) / max(clients, int(total[self.dim]))).numpy()
        return Mean(vector, float(clients), math.nan, math.nan)


def rotated(vector: Tensor) -> Tensor:
    """Multiply by the orthonormal Walsh-Hadamard matrix, which is its own inverse. The length must be a power of two.

    >>> rotated(torch.tensor([1.0, 0.0, 0.0, 0.0]))
    tensor([0.5000, 0.5000, 0.5000, 0.5000])
    """
    found = vector
    for found in _turns(vector):  # noqa: B007 - only the last value is used
        pass
    return found


def _turns(vector: Tensor) -> Iterator[Tensor]:
    """The steps of `rotated`; the last value is the result."""
    found, half = vector / math.sqrt(len(vector)), 1
    yield found
    while half < len(found):
        pairs = found.view(-1, 2, half)
        found = torch.stack((pairs[:, 0] + pairs[:, 1], pairs[:, 0] - pairs[:, 1]), 1).reshape(-1)
        half *= 2
        yield found


def _signs(dim: int, key: bytes) -> Tensor:
    bits = np.unpackbits(np.frombuffer(Keyed(key).draw(math.ceil(dim / 8)), dtype=np.uint8), count=dim)
    return 1 - 2 * torch.from_numpy(bits).double()
