"""`own_weights` for a pytree, of whose training only the end is seen. JAX has its tests in loop/jax_nodes.py."""

import numpy as np
import pytest

from tests.peer_protocol.members import Hosts

pytestmark = pytest.mark.slow


def program(way):
    """Each site trains only its own row."""

    async def site(group, number):
        model = {"w": np.linspace(0.1, 1, 48).reshape(3, 16)}
        first = own = model["w"].copy()
        async for round in group.rounds(model, 3):
            own = (own if way == "own" else first if way == "constants" else model["w"]).copy()
            own[number] += 1
            if way == "pruned":
                own[np.arange(3) != number] = 0
            model["w"][:] = own
            await round.average()

    return site


async def test_a_site_whose_untrained_entries_return_to_their_old_values_is_stopped():
    assert [each.rules for each in await Hosts(3).run(program("own"))] == [("own_weights",)] * 3


@pytest.mark.parametrize("way", ["global", "constants", "pruned"])
async def test_a_healthy_site_passes(way):
    assert await Hosts(3).run(program(way)) == [None] * 3
