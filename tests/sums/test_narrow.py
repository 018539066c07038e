"""The parts of narrow words, against a Hadamard matrix and Python's integers."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.sums.narrow import NARROW_BITS, NarrowGrid, _rotated, _rotated_back, pieces_of


@given(st.integers(1, 400_000))
def test_the_pieces_have_each_entry_once(size):
    tensor = np.arange(1, size + 1, dtype=np.int32)
    back = np.zeros_like(tensor)
    taken = []
    for piece in pieces_of(size):
        piece.take(tensor, out := np.full(piece.size, -1, np.int32))
        piece.put(back, out)
        taken.append(out)
        assert piece.size % piece.block == 0
    entries = np.concatenate(taken)
    assert np.array_equal(back, tensor)
    assert (np.count_nonzero(entries), entries.sum(dtype=np.int64)) == (size, size * (size + 1) // 2)
    assert len(entries) - size <= max(255, size / 128)


@pytest.mark.parametrize(("block", "blocks"), [(256, 1), (512, 3), (2048, 5)])
def test_the_rotation_is_sylvesters_matrix(block, blocks):
    matrix = np.ones((1, 1))
    while len(matrix) < block:
        matrix = np.block([[matrix, matrix], [matrix, -matrix]])
    entries = np.random.default_rng(0).integers(-100, 100, (block, blocks)).astype(np.float32)
    rotated = _rotated(entries.ravel().copy(), np.empty(entries.size, np.float32), block)
    assert np.array_equal(rotated.reshape(blocks, block), (matrix @ entries).T)
    assert np.array_equal(_rotated_back(rotated, np.empty_like(rotated), block), block * entries.ravel())


@pytest.mark.parametrize("bits", NARROW_BITS)
def test_the_way_back_is_exact_for_the_largest_digits(bits):
    """No order of adding can then change a result, so all processors agree."""
    (piece,) = pieces_of(65536)
    width = 32 // (32 // bits)
    digits = np.full(piece.words(bits) * (32 // bits), 2 ** (width - 1) - 1)
    digits[0] -= 1
    words = sum(lane << width * number for number, lane in enumerate(digits.reshape(32 // bits, -1))).astype(np.uint32)
    total = NarrowGrid(bits, 3, b"").read(words, piece, step=256.0)
    assert abs(total[0]) == digits[:65536].sum()
    assert np.array_equal(np.abs(total[1:]), np.ones(65535))
