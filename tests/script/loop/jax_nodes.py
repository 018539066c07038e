"""Tests of pytrees with JAX's registered classes. They have a process of their own, for the reason in with_jax.py."""

from dataclasses import dataclass, replace

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError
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
