"""A loop without a count on a star."""

import asyncio
import shutil
from collections import Counter

import numpy as np
import pytest

from p2pfl.errors import ConfigError
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.script.course_backend.site.vector import CourseVector
from p2pfl.sums.trees.flat import FlatTree
from tests.script.course_backend.users_nodes import OnUsersNodes, host_index, new_group, run_sites
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
STAR = OnUsersNodes("star")
ROUNDS = 3
LAST = 5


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


@pytest.mark.parametrize(("place", "starts"), [("star", 1), (STAR, 3)], ids=["simulated", "served"])
def test_finish_ends_it_for_good(place, starts, tmp_path, caplog):
    for _ in range(starts):  # A finished run gives its model at each later start.
        assert np.allclose(Service(place).run(tmp_path), 1 / 3, atol=1e-5)
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize("who", [["server"], ["1"], ["server", "0", "1", "2"]], ids=" ".join)
def test_it_resumes_after_kills(who, tmp_path):
    changes = [f"{each},{time},{is_up}" for time, is_up in ((15, 0), (500, 1)) for each in who]
    assert np.allclose(Service(**outage(tmp_path, *changes)).run(), 1 / 3, atol=1e-5)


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


def test_a_run_with_a_count_says_how_to_go_on_without_one(tmp_path):
    counted = Service()
    counted.count = 10**9
    counted.run(tmp_path)
    with pytest.raises(ConfigError, match=r"has no count.*load_run"):
        Service().run(tmp_path)


class Descent(Service):
    """Each site steps towards a target of its own, with a momentum that stays at the site. All stop at `stop`."""

    def __init__(self, counts, stop):
        super().__init__()
        self.counts = counts
        self.stop = stop

    async def site(self):
        numbers = []
        momentum = np.zeros(2, np.float32)
        async with new_group() as group:
            rounds = group.rounds(np.zeros(2, np.float32), self.counts[group.index], local=[{"momentum": momentum}])
            async for round in rounds:
                if round.number == self.stop:
                    await asyncio.sleep(10)  # so that all sites have got here
                    raise Interrupted(numbers)
                numbers.append(round.number)
                descend(round.state, momentum, group.index)
                await round.average(weight=group.index + 1)
                if round.number == LAST:
                    await group.finish()
        return numbers, rounds.state


class Interrupted(Exception):
    pass


def descend(weights, momentum, index):
    momentum[:] = 0.5 * momentum + weights - [index, 1 - index]
    weights -= 0.1 * momentum


def fedavg(rounds):
    model = np.zeros(2)
    momenta = np.zeros((3, 2))
    for _ in range(rounds):
        trained = np.tile(model, (3, 1))
        for index in range(3):
            descend(trained[index], momenta[index], index)
        model = np.average(trained, axis=0, weights=[1, 2, 3])
    return model


def test_an_unfinished_run_goes_on_without_its_count(tmp_path):
    for count, stop in ((3, 2), (None, 4)):  # The second start passes the count, and the third resumes an endless run.
        with pytest.raises(Interrupted) as stopped:
            Descent([count] * 3, stop).run(tmp_path)
        assert stopped.value.args == ([stop - 2, stop - 1],)
    [course] = tmp_path.glob("server/**/course.json")
    course.write_text("{")  # It is written again, although the run has the hash of the course with the count.
    for numbers, model in Descent([None] * 3, None).run(tmp_path):
        assert numbers == [4, LAST]
        assert np.allclose(model, fedavg(LAST + 1), atol=1e-5)


def test_a_run_keeps_its_count_unless_all_sites_drop_it(tmp_path):
    with pytest.raises(Interrupted):
        Descent([3] * 3, 2).run(tmp_path)
    with pytest.raises(ConfigError, match=r"has no count.*at every site"):
        Descent([None, None, 3], None).run(tmp_path)
    for _, model in Descent([3] * 3, None).run(tmp_path):
        assert np.allclose(model, fedavg(3), atol=1e-5)


def test_a_site_that_has_missed_the_change_must_drop_its_count_too(tmp_path):
    folder, earlier = tmp_path / "site-2", tmp_path / "earlier"
    with pytest.raises(Interrupted):
        Descent([3] * 3, 2).run(tmp_path)
    shutil.copytree(folder, earlier)
    with pytest.raises(Interrupted):
        Descent([None] * 3, 2).run(tmp_path)
    shutil.rmtree(folder)
    earlier.rename(folder)
    with pytest.raises(ConfigError, match=r"has 3 rounds.*take the count out"):
        Descent([None, None, 3], None).run(tmp_path)
    for _, model in Descent([None] * 3, None).run(tmp_path):
        assert np.allclose(model, fedavg(LAST + 1), atol=1e-5)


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
