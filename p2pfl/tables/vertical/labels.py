"""Noise on labels, so that no sum over them tells one label: randomised response.

S. L. Warner: "Randomized Response: A Survey Technique for Eliminating Evasive Answer Bias", Journal of the American
Statistical Association 60(309), 1965, https://doi.org/10.1080/01621459.1965.10480775.

The party with the labels flips some of them before it uses them. All that others get is made of the flipped labels. So
the bound holds whatever others do, for all rounds and all sums together: for each label, what others see is at most
e^epsilon times as likely with one value as with the other, and delta is 0.

A label is flipped alike in every run with the same key, id and epsilon, so that runs cannot be averaged. With another
epsilon or another key, or in a table without ids whose rows have moved, it is flipped anew, and the epsilons add up.
"""

import hashlib
import math
from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.signing import Signer

__all__ = ["flip_chance", "flips"]

_BITS = 64


def flip_chance(epsilon: float) -> float:
    """The share of labels that are flipped: 1 / (1 + e^epsilon).

    >>> round(flip_chance(1.0), 3)
    0.269
    """
    return 1 / (1 + math.exp(min(epsilon, 700)))  # larger powers overflow


def flips(signer: Signer, epsilon: float, names: Iterable[str]) -> npt.NDArray[np.bool_]:
    """Whether to flip the label of each row, by the name of the row. Only the holder of the key can tell."""
    signature = signer.sign(f"p2pfl: secret to flip labels with epsilon {epsilon!r}".encode())
    secret = hashlib.blake2b(signature.encode(), person=b"p2pfl-flips").digest()
    bound = int(flip_chance(epsilon) * 2**_BITS)
    drawn = (hashlib.blake2b(name.encode(), key=secret, digest_size=_BITS // 8).digest() for name in names)
    return np.array([int.from_bytes(each, "big") < bound for each in drawn], bool)
