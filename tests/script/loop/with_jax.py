"""Checks JAX's arrays as trees. It runs as a program, since JAX's threads could hang every later test that forks."""

import tempfile
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp

from p2pfl import run_virtual
from p2pfl.sums.trees.flat import FlatTree
from tests.peer_protocol.members import Hosts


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

    hosts = Hosts(3)
    assert await hosts.run(program) == [([0, 0], [2, 2])] * 3


async def a_member_that_keeps_its_own_arrays_is_told():
    async def program(group, number):
        own = {"w": jnp.zeros(2)}
        async for each in group.rounds(own, 2):
            own = {"w": own["w"] + 1 + number}
            each.state = own
            await each.average()

    hosts = Hosts(3)
    error = (await hosts.run(program))[1]
    assert error.rules == ("own_weights",) and "from round.state" in str(error)


async def a_model_that_a_step_has_consumed_counts_as_changed():
    async def program(group, number):
        rounds = group.rounds({"w": jnp.zeros(2)}, 1)
        async for each in rounds:
            each.state = {"w": each.state["w"] + 1}
            await each.average()
        rounds.state["w"].delete()  # as a step with donate_argnums does
        await group.average(1.0, weight=1, name="test")
        return group.history[-1]["changed_model"]

    assert await Hosts(1, masked=False).run(program) == [True]


class Moments(NamedTuple):
    """As optax keeps its state."""

    count: jax.Array
    mean: dict


async def a_local_dict_keeps_arrays_and_keys(folder):
    async def program(group, number):
        own = {"moments": Moments(jnp.zeros((), int), {"w": jnp.ones(2, jnp.bfloat16)}), "key": jax.random.key(number)}
        async for each in group.rounds({"w": jnp.zeros(2)}, 2, local=[own]):
            own["key"], drawn = jax.random.split(own["key"])
            own["moments"] = Moments(own["moments"].count + 1, {"w": jax.random.normal(drawn, (2,), jnp.bfloat16)})
            await each.average()
        assert isinstance(own["moments"].count, jax.Array) and own["moments"].mean["w"].dtype == jnp.bfloat16
        return int(own["moments"].count), own["moments"].mean["w"].tolist(), float(jax.random.normal(own["key"]))

    hosts = Hosts(1, folder, masked=False)
    trained = await hosts.run(program)
    assert trained[0][0] == 2 and await hosts.run(program) == trained


if __name__ == "__main__":
    arrays_stay_so()
    run_virtual(rounds_replace_a_tree_and_never_change_it())
    run_virtual(a_member_that_keeps_its_own_arrays_is_told())
    run_virtual(a_model_that_a_step_has_consumed_counts_as_changed())
    with tempfile.TemporaryDirectory() as name:
        run_virtual(a_local_dict_keeps_arrays_and_keys(Path(name)))
