"""Checks JAX's arrays as trees. It runs as a program, since JAX's threads could hang every later test that forks."""

import jax
import jax.numpy as jnp

from p2pfl import run_virtual
from p2pfl.sums.trees.flat import FlatTree
from tests.group.members import Hosts


def arrays_stay_so():
    tree = {"w": jnp.arange(4.0).reshape(2, 2), "half": jnp.ones(3, jnp.bfloat16)}
    flat = FlatTree.of(tree)
    for name, found in flat.rebuilt(flat.content).items():
        assert isinstance(found, jax.Array) and found.dtype == tree[name].dtype and (found == tree[name]).all()


async def rounds_replace_a_tree_and_never_change_it():
    async def program(group, number):
        first = {"layer": {"w": jnp.zeros(2)}}
        rounds = group.rounds(first, 2)
        async for each in rounds:
            each.state = jax.tree.map(lambda leaf: leaf + number, each.state)
            await each.average()
        assert isinstance(rounds.state["layer"]["w"], jax.Array)
        return first["layer"]["w"].tolist(), rounds.state["layer"]["w"].tolist()

    assert await Hosts(3).run(program) == [([0, 0], [2, 2])] * 3


if __name__ == "__main__":
    arrays_stay_so()
    run_virtual(rounds_replace_a_tree_and_never_change_it())
