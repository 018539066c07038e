"""Labels are flipped as often as epsilon says, and alike each time."""

import math

import numpy as np
import pytest

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.tables.vertical.labels import flip_chance, flips

NAMES = [f"patient {number}" for number in range(20_000)]
KEY = SimulatedSigner("seat0000000")


@pytest.mark.parametrize("epsilon", [0.5, 1.0, 4.0])
def test_what_is_seen_is_at_most_e_to_the_epsilon_times_as_likely(epsilon: float) -> None:
    chance = flip_chance(epsilon)
    assert math.log((1 - chance) / chance) == pytest.approx(epsilon)
    assert flips(KEY, epsilon, NAMES).mean() == pytest.approx(chance, abs=0.012)


def test_a_huge_epsilon_flips_nothing() -> None:
    assert flip_chance(1000.0) < 2**-64


def test_keys_of_real_nodes_flip_alike_each_time() -> None:
    first, second = (flips(IdentitySigner(Identity.from_seed(bytes(32))), 1.0, NAMES[:99]) for _ in range(2))
    assert np.array_equal(first, second)


@pytest.mark.slow
def test_only_another_key_or_epsilon_flips_others() -> None:
    first = flips(KEY, 1.0, NAMES)
    assert np.array_equal(first, flips(SimulatedSigner("seat0000000", "later"), 1.0, NAMES))
    assert np.array_equal(first[::-1], flips(KEY, 1.0, NAMES[::-1])), "in any order of the rows"
    expected = 2 * flip_chance(1.0) * (1 - flip_chance(1.0))  # of what is drawn anew
    for other in (flips(KEY, 1.0001, NAMES), flips(SimulatedSigner("seat0000001"), 1.0, NAMES)):
        assert (first != other).mean() == pytest.approx(expected, abs=0.02)
