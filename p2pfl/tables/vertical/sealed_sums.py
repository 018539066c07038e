"""Sums of derivatives by bins, under encryption: the active party seals them, and a passive party adds them up.

Both derivatives of a row are in one ciphertext, and many sums are packed into one, as in W. Chen et al.: "SecureBoost+:
A High Performance Gradient Boosting Tree Framework for Large Scale Vertical Federated Learning", 2021,
https://arxiv.org/abs/2110.10927. Derivatives are integers: the first from -2^24 to 2^24, the second from 0 to 2^24.
"""

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from p2pfl.crypto.ciphertexts import Sealer, from_bytes, pack, product, room, to_bytes, unpack
from p2pfl.crypto.paillier import PublicKey
from p2pfl.tables.vertical.comparison import Integers, rows_of

__all__ = ["FRACTION_BITS", "add_by_bins", "adding_cost", "open_sums", "seal_derivatives"]

FRACTION_BITS = 24
"""The precision of a derivative."""


def seal_derivatives(sealer: Sealer, derivatives: Integers) -> npt.NDArray[np.uint8]:
    """Encrypt derivatives of shape (rows, 2). Returns the bytes of one ciphertext for each row."""
    width = _low_bits(len(derivatives))
    sealed = (sealer.encrypt((first << width) + second) for first, second in derivatives.tolist())
    return rows_of(to_bytes(sealer.public, sealed), len(derivatives))


def add_by_bins(
    public: PublicKey, sealed: Sequence[int], nodes: Integers, codes: Integers, shape: tuple[int, int, int]
) -> npt.NDArray[np.uint8]:
    """Add up the ciphertexts of rows, and pack the sums. `shape`: the numbers of nodes, columns and bins.

    `nodes`: the node of each row, or -1; `codes`: its bin in each column.
    """
    _, columns, bins = shape
    members: list[list[int]] = [[] for _ in range(math.prod(shape))]
    cells = (nodes[:, None] * columns + np.arange(columns)) * bins + codes
    for row in np.flatnonzero(nodes >= 0).tolist():
        for cell in cells[row].tolist():
            members[cell].append(sealed[row])
    sums = pack(public, [product(public, each) for each in members], _sum_bits(len(nodes)))
    return rows_of(to_bytes(public, map(public.refresh, sums)), len(sums))


def adding_cost(public: PublicKey, nodes: Integers, shape: tuple[int, int, int]) -> tuple[int, int]:
    """The products that `add_by_bins` takes for its sums, and the number of ciphertexts that it returns."""
    return int((nodes >= 0).sum()) * shape[1], -(-math.prod(shape) // room(public, _sum_bits(len(nodes))))


def open_sums(sealer: Sealer, content: npt.NDArray[np.uint8], rows: int, shape: tuple[int, int, int]) -> Integers:
    """Decrypt what `add_by_bins` made of `rows` ciphertexts. Returns sums of shape (nodes, columns, bins, 2)."""
    sealed = from_bytes(sealer.public, content.tobytes())
    numbers = unpack(sealer.public, map(sealer.decrypt, sealed), _sum_bits(rows), math.prod(shape))
    width = _low_bits(rows)
    both = [(number >> width, number & ((1 << width) - 1)) for number in numbers]
    return np.array(both, np.int64).reshape(*shape, 2)


def _low_bits(rows: int) -> int:
    """The number of bits for a sum of second derivatives, which are not negative, over `rows` rows."""
    return FRACTION_BITS + rows.bit_length()


def _sum_bits(rows: int) -> int:
    """The number of bits for the sums of both derivatives, including the sign of the first."""
    return 2 * _low_bits(rows) + 1
