"""A loop without a count on a star."""

import asyncio
from collections import Counter

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.group.calls.results import LoopTerms
from p2pfl.script.star_and_ring.vector import CourseVector
from p2pfl.sums.trees.flat import FlatTree
from tests.script.simulation.test_scripts import outage
from tests.script.star_and_ring.users_nodes import OnUsersNodes, host_index, new_group, run_sites

pytestmark = pytest.mark.slow
STAR = OnUsersNodes("star")
ROUNDS = 3


class Service:
    """In round r, site i adds 1 to the entry [r, i] of the model. All finish after `ROUNDS`."""

    count = None
    consents = False
    patience = 0

    def __init__(self, place=STAR, **settings):
        self.place = place
        self.settings = {"nodes": 3, "topology.family": "star", "train_seconds": 0.01, **settings}
        self.sites = self.settings["nodes"]

    def run(self, folder=None):
        return run_sites(self.place, self.site, self.settings, folder)

    async def site(self):
        async with new_group(may_be_left_out=self.consents, patience=self.patience) as group:
            rounds = group.rounds(np.zeros((ROUNDS, self.sites), np.float32), self.count)
            async for round in rounds:
                if await self.round(group, round) == "break":
                    break
                if round.number == ROUNDS - 1 and round.state[-1].any():
                    await group.finish()
        return rounds.state

    async def round(self, group, round):
        round.state[round.number, group.index] += 1
        await asyncio.sleep(10)
        await round.average()


@pytest.mark.costly(but=["served"])
@pytest.mark.parametrize(("place", "starts"), [("star", 1), (STAR, 3)], ids=["simulated", "served"])
def test_finish_ends_it_for_good(place, starts, tmp_path, caplog):
    for _ in range(starts):  # A finished run gives its model at each later start.
        assert np.allclose(Service(place).run(tmp_path), 1 / 3, atol=1e-5)
    assert "WARNING" not in caplog.text


@pytest.mark.costly
@pytest.mark.parametrize("who", [["server"], ["1"], ["server", "0", "1", "2"]], ids=" ".join)
def test_it_resumes_after_kills(who, tmp_path):
    changes = [f"{each},{time},{is_up}" for time, is_up in ((15, 0), (500, 1)) for each in who]
    assert np.allclose(Service(**outage(tmp_path, *changes)).run(), 1 / 3, atol=1e-5)


@pytest.mark.costly(but=["all"])
@pytest.mark.parametrize("leavers", [{1}, {0, 1, 2}], ids=["one", "all"])
def test_it_waits_for_sites_that_have_left_by_break(leavers, caplog):
    starts = Counter()

    class Stopped(Service):
        async def site(self):
            if host_index() in leavers:
                await super().site()
                await asyncio.sleep(1000)
                starts[host_index()] += 1
            return await super().site()

        async def round(self, group, round):
            if round.number == 1 and group.index in leavers and not starts[group.index]:
                return "break"
            await super().round(group, round)
            assert await group.sum(1) == 3
            return None

    assert np.allclose(Stopped().run(), 1 / 3, atol=1e-5)
    assert "waiting for links to" in caplog.text
    assert "has left the loop" not in caplog.text


@pytest.mark.costly
def test_a_run_with_a_count_says_how_to_go_on_without_one(tmp_path):
    counted = Service()
    counted.count = 10**9
    counted.run(tmp_path)
    with pytest.raises(ConfigError, match=r"has no count.*load_run"):
        Service().run(tmp_path)


def test_a_course_that_needs_an_end_refuses_it():
    with pytest.raises(ConfigError, match="without a count"):
        Service(**{"course.name": "fedswa"}).run()


def test_the_batch_counter_of_a_service_may_outgrow_float32():
    def vector_of(count):
        flat = FlatTree.of({"w": np.ones(1, np.float32), "norm.num_batches_tracked": np.array(count)})
        return CourseVector(flat.layout, flat.content, LoopTerms(0.0, (), "", ())), flat.content

    (young, _), (old, content) = vector_of(0), vector_of(2**25)
    young.check_update(content)
    assert old.layout.entries == young.layout.entries
