"""Tests of pytrees with JAX's registered classes. They have a process of their own, for the reason in with_jax.py."""

from dataclasses import dataclass, replace

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.script.backend.models import shared_model
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.walk import walk
from tests.script.simulation.test_scripts import outage, shares_a_model


@dataclass(frozen=True)
class Layer:
    kernel: object
    activation: object = None
    key: object = None

    def __call__(self, x):
        return self.activation(self.kernel * x)


@pytest.fixture(scope="module")
def jax():
    jax = pytest.importorskip("jax")
    jax.tree_util.register_dataclass(Layer)
    return jax


def test_leaves_are_named_by_their_fields_and_the_structure_returns(jax):
    tree = {"net": Layer([Layer(1.0, "relu"), Layer(Layer(2.0), [abs])])}
    named, rebuild = walk(tree)
    assert named == [("net.kernel[0].kernel", 1.0), ("net.kernel[1].kernel.kernel", 2.0)]
    assert rebuild([3.0, 4.0]) == {"net": Layer([Layer(3.0, "relu"), Layer(Layer(4.0), [abs])])}


def test_rounds_average_a_registered_node_and_restore_a_local_one(jax, tmp_path):
    first = Layer(jax.numpy.zeros(2), jax.nn.relu, jax.random.key(0))

    def function():
        own = {"count": first}
        with p2pfl.Group(patience=3600) as group:
            rounds = group.rounds(first, 3, local=[own])
            for round in rounds:
                own["count"] = replace(own["count"], kernel=own["count"].kernel + 1)
                key = jax.random.key(10 * round.number + group.index)
                round.state = replace(round.state, kernel=round.state.kernel + group.index**2, key=key)
                round.average()
        return rounds.state, own["count"]

    outcome = p2pfl.simulate(function, nodes=3, train_seconds=10, settings=outage(tmp_path, "1,15,0", "1,17,1"))
    assert outcome.sites[1].restarts == 1
    for index, (model, count) in enumerate(outcome.results):
        np.testing.assert_allclose([model(1), count(1)], [[5, 5], [3, 3]], rtol=1e-5)
        assert model.key == jax.random.key(20 + index)


def test_a_number_in_a_node_has_the_type_that_jit_gives_it(jax):
    tree = Layer([0, 0.5])
    flat = FlatTree.of(tree)
    assert flat.layout.digest == FlatTree.of(jax.jit(lambda same: same)(tree)).layout.digest
    assert repr(flat.rebuilt(flat.content)) == repr(tree)


def test_a_module_and_an_optimizer_of_nnx_are_loaded_in_place(jax, tmp_path):
    nnx = pytest.importorskip("flax.nnx")
    import optax

    def function(has_local_layer=False):
        model = nnx.Sequential(nnx.Linear(1, 1, rngs=nnx.Rngs(0)), nnx.relu)
        optimizer = nnx.Optimizer(model, optax.sgd(1, momentum=0.5), wrt=nnx.Param)
        with p2pfl.Group(patience=3600) as group:
            for round in group.rounds(model, 3, local=[model.layers[0] if has_local_layer else optimizer]):
                optimizer.update(model, jax.tree.map(lambda each: 0 * each - group.index**2, nnx.state(model)))
                round.average()
        return float(model.layers[0].bias[0])

    outcome = p2pfl.simulate(function, nodes=3, train_seconds=10, settings=outage(tmp_path, "1,15,0", "1,17,1"))
    assert outcome.sites[1].restarts == 1 and outcome.results == pytest.approx([5 / 3 * (1 + 1.5 + 1.75)] * 3)
    with pytest.raises(ConfigError, match="local has layers"):
        p2pfl.simulate(function, nodes=3, arguments=[True])
    with pytest.raises(ConfigError, match="one object"):
        p2pfl.simulate(shares_a_model, nodes=3, arguments=[nnx.Linear(1, 1, rngs=nnx.Rngs(0))])


@pytest.mark.parametrize("topology", [{}, {"topology.family": "star"}], ids=["peers", "star"])
@pytest.mark.parametrize("is_older", [False, True])
def test_the_batch_norm_of_nnx_has_running_statistics(jax, tmp_path, monkeypatch, topology, is_older):
    """An older loop has begun with them as trained leaves, and goes on so after a restart."""
    from flax import nnx

    def function():
        model = nnx.BatchNorm(2, rngs=nnx.Rngs(0))
        with p2pfl.Group(patience=3600) as group:
            for round in group.rounds(model, 3, momentum=0 if topology or is_older else 0.5, local=[]):
                monkeypatch.undo()
                model.var[...] *= 0.1
                round.average()
        return float(model.var[0])

    if is_older:
        monkeypatch.setattr("p2pfl.script.backend.models.named_statistics", lambda _: ())
    settings = topology | outage(tmp_path, "1,15,0", "1,17,1")
    outcome = p2pfl.simulate(function, nodes=3, train_seconds=10, settings=settings)
    assert outcome.sites[1].restarts == 1
    assert outcome.results == pytest.approx([1e-3] * 3, rel=0.01)


def test_a_parameter_of_nnx_may_be_called_mean(jax):
    from flax import nnx

    model = nnx.BatchNorm(2, rngs=nnx.Rngs(0))
    model.mean = nnx.Param(model.mean[...])
    layout = FlatTree.of(model).layout
    assert [layout.leaves[at].name for at in shared_model(model).statistics(layout)] == ["var.value"]


def regression(jax, way, *, is_sparse=False):
    """A site whose rate warms up, so that a healthy training too ends ever further from the mean."""
    from flax import nnx

    model = nnx.Linear(24, 4, rngs=nnx.Rngs(0))
    graph, own = nnx.split(model)
    with p2pfl.Group() as group:
        draw = np.random.default_rng(group.index)
        x = draw.standard_normal((32, 24), np.float32)
        if is_sparse:
            x[:, group.index :: 3] = 0
        y = x @ draw.standard_normal((24, 4), np.float32)
        slopes = jax.jit(jax.grad(lambda state: ((nnx.merge(graph, state)(x) - y) ** 2).mean()))
        start = own
        rounds = group.rounds(model if "module" in way else own, 4, local=[])
        for round in rounds:
            if way in ("at the top", "module at the top"):
                start = nnx.state(model) if "module" in way else round.state
            rate = 0.05 * (round.number + 1)
            own = jax.tree.map(lambda weight, slope, rate=rate: weight - rate * slope, start, slopes(start))
            if "module" in way:
                nnx.update(model, own)
            else:
                round.state = own
            round.average()
            start = own
            if way == "scored":
                slopes(round.state)
            elif way == "after the mean":
                start = round.state
            elif way == "copied after the mean":
                start = own = jax.tree.map(jax.numpy.array, round.state)
    return np.asarray((model if "module" in way else rounds.state).kernel[...])


@pytest.mark.parametrize(("way", "is_sparse"), [("scored", False), ("module", True)])
def test_a_site_that_trains_on_from_its_own_arrays_is_stopped(jax, way, is_sparse):
    with pytest.raises(PolicyError, match="own earlier weights") as raised:
        p2pfl.simulate(lambda: regression(jax, way, is_sparse=is_sparse), nodes=3)
    assert raised.value.rules == ("own_weights",)


def test_all_ways_to_take_the_global_model_pass_and_give_the_same(jax):
    ways = "at the top", "after the mean", "copied after the mean", "module at the top"
    runs = [p2pfl.simulate(lambda way=way: regression(jax, way, is_sparse=True), nodes=3) for way in ways]
    for run in runs:
        np.testing.assert_allclose(run.results[0], runs[0].results[0], atol=1e-4)
