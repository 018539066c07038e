"""The passes of a masked mean give the same bytes on any number of threads."""

from unittest.mock import patch

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfl.crypto.masks import Binding
from p2pfl.sums.encoding import Ring
from p2pfl.sums.protocols.secagg_masks import SeededMask, UnmaskedSum, masking
from p2pfl.sums.sliced.checksums import checksum
from p2pfl.sums.sliced.space import VanishingSum, WordSpace
from p2pfl.sums.trees.rounding import Dither, DrawnDither
from p2pfl.sums.vectors import masked_hash, masked_hasher, vector_hash
from p2pfl.system import cores
from tests.sums.trees.sums import masked_sum, parts_of

pytestmark = pytest.mark.slow
BINDING = Binding(b"session", "model", "schema")


def trees_of(sizes, seed):
    """A base and a member's tree, with leaves of each kind of code. Some are tied, and some are bundled."""
    random = torch.Generator().manual_seed(seed)
    kinds = [torch.float32, torch.bfloat16, torch.float64, torch.float32, torch.float32, torch.float32]
    shapes = [*((size, 257) for size in sizes), (40,), (9, 99), (700,)]
    base = [torch.randn(shape, generator=random).to(kind) for shape, kind in zip(shapes, kinds, strict=True)]
    tree = [(leaf + 0.02 * torch.randn(leaf.shape, generator=random)).to(leaf.dtype) for leaf in base]
    return [[*each, each[1], torch.arange(5) + step, torch.arange(9) > step] for step, each in enumerate((base, tree))]


def passes(threads, base, tree, bits):
    """All that a member makes: ranges, masked words with their hash and checksum, and the mean with its hash."""
    secrets = [b"a" * 32, b"b" * 32]
    with (
        patch.object(cores, "HUGE", 0),
        patch.object(cores, "_BATCH_STEPS", 2),
        patch.object(cores, "available_cpus", lambda: threads),
        patch.dict("os.environ", OMP_NUM_THREADS=str(threads)),
    ):
        assert cores.threads_for(1) == threads
        ranges = masked_sum([tree], [3.0], base, bits=bits, is_model=True).ranges
        _, (addend,), before, encoding = parts_of([tree], [3.0], base, bits, is_model=True)
        words = Ring(32).empty(encoding.words)
        writing = encoding.encoding_steps(words, addend, before, ranges, b"secret")
        hasher = masked_hasher()
        list(masking(words, (SeededMask(each, True) for each in secrets), BINDING, writing, hasher.update))
        sent = words.tobytes()
        assert masked_hash(memoryview(sent)) == hasher.digest()
        sums = checksum(words)
        total = UnmaskedSum(words, (SeededMask(each, False) for each in secrets), BINDING)
        mean = encoding.result(VanishingSum(total, WordSpace(words)), before, ranges)
        return ranges.tobytes(), hasher.digest(), sums, vector_hash(mean)


@pytest.mark.parametrize("bits", [32, 8])
@settings(max_examples=3, deadline=None)
@given(
    st.tuples(st.integers(900, 1500), st.integers(1, 600), st.integers(1, 300)), st.integers(2, 8), st.integers(0, 99)
)
def test_any_number_of_threads_gives_the_same_bytes(bits, sizes, threads, seed):
    base, tree = trees_of(sizes, seed)
    assert passes(threads, base, tree, bits) == passes(1, base, tree, bits)


def test_a_drawn_dither_has_the_next_numbers_and_no_more():
    plain, source = Dither(b"seed"), Dither(b"seed")
    drawn = DrawnDither(source, 7, np.float64, np.float32)
    later = source.fill(np.empty(7))
    for kind in (np.float64, np.float32):
        assert np.array_equal(drawn.fill(np.empty(7, kind)), plain.fill(np.empty(7, kind)))
    assert np.array_equal(later, plain.fill(np.empty(7)))
    with pytest.raises(IndexError):
        drawn.fill(np.empty(7))
