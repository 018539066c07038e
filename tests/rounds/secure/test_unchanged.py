"""In a course too, a tensor that no client has changed is not sent."""

import numpy as np
import pytest

from tests.rounds.secure.test_short_words import PEERS, slices
from tests.rounds.secure.test_totals import FEDAVG, ROWS, play

pytestmark = pytest.mark.slow
__all__ = ["slices"]

SIZE = 20_000


@pytest.mark.smoke
@pytest.mark.parametrize("place", ["server", "peers", "slices", "additive", "threshold"])
def test_the_updates_lack_a_tensor_that_nobody_has_changed(place, request, monkeypatch):
    if place == "slices":
        request.getfixturevalue("slices")
    course = FEDAVG | {"server": {}, "peers": PEERS, "slices": PEERS}.get(place, {"privacy": place})
    first = np.random.default_rng(0).standard_normal(2 * SIZE, np.float32)

    def sent(changed):
        trained = np.tile(first, (4, 1))
        trained[3, :changed] += 1
        outcome = play(monkeypatch, first, trained, course | {"evaluate": "none"}, tensors=2)
        np.testing.assert_allclose(outcome.params[2:], np.average(trained, 0, ROWS[:4]), rtol=0, atol=1e-5)
        return outcome.bytes

    assert sent(2 * SIZE) - sent(SIZE) > 3 * 4 * SIZE
