"""Random features are told from statistics, in groups of any size."""

import numpy as np
import pytest

from p2pfl.modules.buffers import is_replaced, survives_mean

pytestmark = pytest.mark.slow


@pytest.mark.smoke
@pytest.mark.parametrize("members", [2, 3, 5, 20, 128])
@pytest.mark.parametrize("seed", range(5))
def test_a_mean_spoils_only_random_features(members, seed):
    rng = np.random.default_rng(seed)
    noise = rng.normal(size=(members, 512))
    scaled_means = (rng.normal(size=512) + noise / 4) * rng.lognormal(0, 2, (members, 1))
    class_weights = 1 / (1e-3 + rng.dirichlet([0.1] * 10, members))
    for values, survives in ((noise, False), (np.sign(noise), False), (scaled_means, True), (class_weights, True)):
        assert {survives_mean(own, values.mean(0), 1 / members) for own in values} == {survives}


@pytest.mark.filterwarnings("error")
def test_an_infinite_mask_is_loaded_without_a_warning():
    mask = np.triu(np.full((4, 4), -np.inf), 1)
    assert not is_replaced(mask, mask)
