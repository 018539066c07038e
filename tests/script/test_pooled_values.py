"""`group.average` and `group.sum` give NumPy's result, whatever a number looks like or is called."""

from functools import partial

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
TOPOLOGIES = {
    "peers": {"nodes": 3},
    "star": {"nodes": 3, "topology.family": "star"},
    "ring": {"nodes": 3, "topology.family": "ring", "unmasked": True},
    "plain-peers": {"nodes": 3, "unmasked": True},
    "plain-star": {"nodes": 3, "topology.family": "star", "unmasked": True},
    "hierarchy": {"nodes": 6, "topology.family": "hierarchy", "may_be_left_out": True},
    "torus": {"nodes": 9, "topology.family": "torus", "may_be_left_out": True},
}
NAMES = ["test", "dice", "weighted_dice", "accuracy", "loss", "lr", "recall", "f1", "threshold", "shares"]
VALUES = {  # each gets a generator, the rows of a site and a shape
    "ratio": lambda draws, rows, shape: draws.integers(0, rows + 1, shape) / rows,
    "percentage": lambda draws, rows, shape: 100 * draws.integers(0, rows + 1, shape) / rows,
    "rare": lambda draws, rows, shape: draws.integers(0, 4, shape) / rows,
    "of a grid": lambda draws, rows, shape: draws.integers(0, 50, shape) / 49,
    "loss": lambda draws, rows, shape: draws.lognormal(0, 1, shape),
    "signed": lambda draws, rows, shape: draws.normal(0, 1000, shape),
}
TYPES = [np.float64, np.float32, np.float16, np.int64]


def simulate(script, topology, **more):
    return p2pfl.simulate(script, train_seconds=1, settings=TOPOLOGIES[topology], **more)


def train_once(group):
    """A star or a ring needs a loop."""
    for round in group.rounds(np.zeros(2), 1):
        round.state = round.state + 1 + group.index
        round.average()


def drawn(seed, sites):
    """Each site's entries, and three ways to weight the sites."""
    draws = np.random.default_rng(seed)
    rows = draws.integers(30, 300, sites)
    kinds = [(make, dtype, [(), (3,), (12,)][draws.integers(3)]) for make in VALUES.values() for dtype in TYPES]
    entries = [[np.asarray(make(draws, each, shape)).astype(dtype) for make, dtype, shape in kinds] for each in rows]
    return entries, {"equal": np.ones(sites), "rows": rows, "any": draws.uniform(1, 3, sites)}


def pooling(seed, names):
    with p2pfl.Group() as group:
        train_once(group)
        entries, weights = drawn(seed, group.size)
        # The numbers keep the order of the entries, and with it the draws of their rounding.
        tree = {f"{at:02} {names[at % len(names)]}": each for at, each in enumerate(entries[group.index])}
        results = {way: group.average(tree, weight=each[group.index], name=way) for way, each in weights.items()}
        results["sum"] = group.sum(tree)
        return {way: list(result.values()) for way, result in results.items()}


def stated_error(values):
    """The most by which docs/reference/groups.md lets a mean of these values, one for each site, be off."""
    if values.dtype == np.int64:
        return 2 * len(values) + 1
    largest = np.abs(values).max()
    to_whole_count = 4 * np.finfo(values.dtype).epsneg * max(float(largest), 100)
    return 9 * len(values) * float(np.spacing(largest)) + to_whole_count


@pytest.mark.parametrize("seed", sweep(range(5), [0]))
@pytest.mark.parametrize("topology", sweep(TOPOLOGIES, ["peers", "star", "ring"]))
def test_a_result_is_that_of_numpy_under_any_names(topology, seed):
    results = simulate(partial(pooling, seed, NAMES), topology, seed=seed).results
    entries, weights = drawn(seed, len(results))
    for at, values in enumerate(map(np.stack, zip(*entries, strict=True))):
        exact = values.astype(np.float64)
        for way, each in weights.items():
            error = np.abs(results[0][way][at] - np.average(exact, axis=0, weights=each)).max()
            assert error <= stated_error(values), (way, values)
        most = 0 if values.dtype == np.int64 else len(values) * stated_error(values)
        assert np.abs(results[0]["sum"][at] - exact.sum(axis=0)).max() <= most, values
    renamed = simulate(partial(pooling, seed, ["x"]), topology, seed=seed).results
    np.testing.assert_equal([*results, *renamed], [results[0]] * 2 * len(results))


def without_weights():
    trees = {
        "number": 0.5,
        "mixed": {"steps": 3, "shares": np.zeros(1023, np.float16)},
        "integers": {"steps": 3, "flags": np.ones(2, bool)},
        "large": np.zeros(1025),
    }
    refused = []
    with p2pfl.Group() as group:
        train_once(group)
        for name, tree in trees.items():
            try:
                group.average(tree, name=name)
            except ConfigError as error:
                refused.append(name)
                assert "weight=1" in str(error)
        assert group.average(0.5, weight=1) == 0.5
    return refused


@pytest.mark.parametrize("topology", ["peers", "star", "plain-peers", "ring"])
def test_a_small_masked_mean_needs_a_weight(topology):
    expected = [] if TOPOLOGIES[topology].get("unmasked") else ["number", "mixed"]
    assert simulate(without_weights, topology).results == [expected] * 3


@pytest.mark.parametrize("topology", ["peers", "plain-peers"])
def test_baselines_and_restart_checks_need_the_same_weights_as_their_run(topology):
    refusals = []
    simulate(lambda: refusals.append(without_weights()), topology, baselines=True, check_restart=True)
    assert len(refusals) > 7 and refusals == [refusals[-1]] * len(refusals)


@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
def test_a_rounds_second_unnamed_call_of_one_shape_is_refused(topology):
    def site():
        with p2pfl.Group() as group:
            metrics = {"loss": 2.0, "accuracy": 0.5} if group.index else {"accuracy": 0, "loss": 2.0}
            for round in group.rounds(np.zeros(2), 2):
                round.state = round.state + 1 + group.index
                round.average()
                first, second = metrics.values()
                group.average(first, weight=1)
                with pytest.raises(p2pfl.InvalidTree, match="name="):
                    group.average(second, weight=1)
            return group.step

    assert simulate(site, topology).results == [4] * 3
