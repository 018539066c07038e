"""The warnings about what masked sums reveal among honest sites."""

from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.sums.trees.counts import cut_to
from p2pfl.sums.trees.disclosures import DisclosureWatch, SumDiscloses
from p2pfl.sums.trees.flat import FlatTree

pytestmark = pytest.mark.slow


class Listener:
    def __init__(self):
        self.events = []
        self.disclosed = set()
        self.emit = self.events.append


def warnings_of(values, weight=1, name="x"):
    node, watch = Listener(), DisclosureWatch()
    for value in values:
        flat = FlatTree.of({name: value})
        watch.check_numbers(node, "average", flat.layout, flat.content, weight)
    return len(node.events)


RATIOS = [float, np.float32, lambda x: float(np.float32(x)), lambda x: 100 * x, lambda x: 100 * np.float32(x)]


@pytest.mark.parametrize("kind", RATIOS)
@pytest.mark.parametrize("rows", [733, 412, 30])
def test_a_ratio_needs_its_own_weight(kind, rows):
    ratios = [kind(k / rows) for k in range(rows - 9, rows - 1)]
    assert [warnings_of(ratios, weight) for weight in (1, 5000, rows, 0)] == [1, 1, 0, 0]
    assert warnings_of([kind(600 / 733)], name="accuracy") == warnings_of([kind(600 / 733)], name="val_acc") == 1


@pytest.mark.parametrize("kind", [*RATIOS, lambda x: 1 - np.float32(x), lambda x: 100 - 100 * np.float32(x)])
def test_a_ratio_with_its_weight_gets_no_warning(kind):
    for rows in np.random.default_rng(0).integers(20, 5000, 30).tolist():
        assert not warnings_of([kind(k / rows) for k in range(rows - 20, rows)], rows, name="accuracy")


def test_losses_and_constants_are_no_ratios():
    losses = np.random.default_rng(0).exponential(size=1000)
    for values in (losses, losses.astype("f4"), losses.astype("f2").astype("f4"), losses.round(3), [0.5, 1 / 3, 0, 7]):
        assert not warnings_of(values)


@pytest.mark.parametrize("bits", [24, 11, 8], ids=["float32", "float16", "bfloat16"])
@pytest.mark.parametrize("size", [0.05, 0.7, 2.3, 40])
def test_a_mean_over_batches_of_losses_is_no_ratio(bits, size):
    rng = np.random.default_rng(0)
    for batches in ([1], [32] * 3, [32] * 7, [32, 32, 27], [50] * 8 + [13]):
        losses = cut_to(size * rng.uniform(0.7, 1.3, (200, len(batches))), bits)
        means = np.average(losses, axis=1, weights=batches)
        assert not warnings_of(means.tolist())
        assert not warnings_of(means.astype("f4"))


@pytest.mark.parametrize("decay", [1, 0.9999])
def test_only_a_table_with_few_trained_rows_is_named(decay):
    rng = np.random.default_rng(0)
    few = np.s_[:10]
    trained = {"posts": few, "dense": np.s_[:], "unused": np.s_[:0], "pos_emb": few, "fc.weight": few, "fc.bias": 0}
    trained |= {"before_relu": few, "after_relu": np.s_[:, :10]}
    shapes = {"before_relu": (50, 8), "after_relu": (8, 50), "fc.bias": 40}
    model = {name: rng.normal(size=shapes.get(name, (40, 8))).astype("f4") for name in trained}
    start, node = FlatTree.of(model), Listener()
    for name, part in [*trained.items()] * 100:
        model[name] *= decay
        model[name][part] += 1e-3 * rng.normal(size=model[name][part].shape)
    p2pfl.run_virtual(DisclosureWatch().check_rows(node, start.layout, FlatTree.of(model).content, start.content))
    assert node.events == [SumDiscloses("rows", "posts")]


def careless():
    model = {"users": np.ones((40, 4), np.float32)}
    with p2pfl.Group() as group:
        for round in group.rounds(model, 3):
            model["users"][group.index] += 1 + round.number
            round.average()
            group.average({"accuracy": (31 + round.number) / 412})


@pytest.mark.costly(but=["True-star"])
@pytest.mark.parametrize("topology", [{}, {"topology.family": "star"}], ids=["peers", "star"])
@pytest.mark.parametrize("unmasked", [False, True])
def test_only_masked_runs_warn(topology, unmasked, caplog):
    p2pfl.simulate(careless, nodes=4, train_seconds=10, settings={**topology, "unmasked": unmasked})
    assert [cure in caplog.text for cure in ("local=", "weight=n")] == [not unmasked] * 2


@pytest.mark.costly
def test_the_first_example_gets_no_warning(caplog):
    script = Path(__file__).parents[2] / "examples" / "train.py"
    p2pfl.simulate(script, nodes=3, train_seconds=10, arguments=["--rounds", "3"])
    assert "reveal" not in caplog.text
