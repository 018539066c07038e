"""Masked integers that are packed give the same sums with fewer bytes."""

import numpy as np
import pytest
import torch

from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.privacy.packing import low_bits, pack, packed_bytes, unpack
from p2pfl.sums.encoding import Ring
from tests.rounds.finish.kit import setup_of

FULL = {"family": "full", "n": 5}


@pytest.mark.parametrize(("ring", "bits"), [(32, 8), (32, 11), (32, 32), (64, 33)])
@pytest.mark.parametrize("size", [5, 70_001])
def test_unpacking_gives_the_low_bits(ring, bits, size):
    words = np.frombuffer(np.random.default_rng(bits).bytes(size * ring // 8), Ring(ring).dtype)
    packed = pack(words, bits)
    assert len(packed) == packed_bytes(size, bits)
    assert np.array_equal(unpack(packed.data, bits, size, Ring(ring)), low_bits(words, bits))


@pytest.mark.slow
def test_packed_sums_of_neighbours_are_the_same_and_smaller():
    whole, packed = (
        simulate(setup_of(FULL, {"model": {}}, privacy="secagg-hood", secagg={"bits": 8, "clip": 0.25, "packed": each}))
        for each in (False, True)
    )
    assert torch.equal(whole.params, packed.params) and packed.rounds[-1].participants == 25
    assert packed.bytes < 0.45 * whole.bytes  # 10 of 32 bits, and the keys


def test_compression_of_secure_sums_is_refused_with_the_way_that_works():
    with pytest.raises(ConfigError, match=r"course\.secagg\.packed"):
        setup_of(FULL, {"compress": {"up": {"select": "top-k"}}}, privacy="secagg-hood")
