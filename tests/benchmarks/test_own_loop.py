"""A sweep over a user's training functions ends with the weights of a plain loop."""

import pytest

from tests.benchmarks import own_loop

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("model", [own_loop.MINE["Net"], own_loop.LeNet])
def test_the_weights_equal_those_of_the_plain_loop(model: type) -> None:
    arguments = own_loop.arguments_of(model, rounds=3, clients=4, fraction=0.75)  # some clients train again
    arguments["data"] = tuple((x[:200], y[:200]) for x, y in arguments["data"])
    *_, differences = own_loop.compare(arguments, [0])
    assert max(differences) < 1e-6  # sums in another order round differently
