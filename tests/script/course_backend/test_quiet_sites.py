"""A mean that needs a site with the weight 0 waits for that site's next weight, and costs nobody a training."""

import asyncio
import math
from collections import Counter, defaultdict

import numpy as np
import pytest

from p2pfl.errors import TooFewMembers
from p2pfl.rounds.server.attempts import RoundAttempts
from tests.script.course_backend.test_endless import ROUNDS, STAR, Service
from tests.script.course_backend.users_nodes import host_index
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
TRAINING_SECONDS = 2


def now():
    return asyncio.get_running_loop().time()


class Quiet(Service):
    """Pools a loss before and after each mean. From round 1 on, a site has no rows until its time in `quiet`."""

    def __init__(self, quiet, *, count=None, consents=True, place=STAR, **settings):
        super().__init__(place, **{"nodes": 4, **settings})
        self.quiet = quiet
        self.count = count
        self.consents = consents
        self.trainings = Counter()  # with rows, by site and round
        self.losses = defaultdict(dict)  # the last ones, by round and half, and by site
        self.ended_at = {}  # by round

    async def round(self, group, round):
        index = group.index
        is_quiet = round.number > 0 and now() < self.quiet.get(index, 0)
        rows = 0 if is_quiet else 10 + index
        if rows:
            self.trainings[index, round.number] += 1
            round.state[round.number, index] += 1
            await asyncio.sleep(TRAINING_SECONDS)
        await self.pool(group, (round.number, "before"), rows)
        await round.average(rows)
        await self.pool(group, (round.number, "after"), rows)
        if round.counted:
            self.ended_at[round.number] = now()

    async def pool(self, group, key, rows):
        loss = await group.average(np.eye(self.sites)[group.index] * (1 + key[0]), rows, name=key[1])
        assert np.isnan(loss).all() == (not group.contributors)
        assert not group.counted or loss[group.index] > 0
        self.losses[key][group.index] = loss

    def shares(self, *sites):
        weights = np.array([(10 + index) * (index in sites) for index in range(self.sites)])
        return weights / weights.sum()


def warnings_in(caplog):
    """Without the one that ends each loop with a count in which a site was not always counted."""
    lines = [each.message for each in caplog.records if each.levelname == "WARNING"]
    return [line for line in lines if not line.startswith("not every site was counted")]


def check(script, models, *in_round_1):
    for model in models:
        assert np.allclose(model[1], script.shares(*in_round_1), atol=1e-5)
        assert np.allclose(model.sum(axis=1), 1, atol=1e-5)
    assert set(script.trainings.values()) == {1}
    for index in in_round_1:
        assert np.allclose(script.losses[1, "after"][index], 2 * script.shares(*in_round_1), atol=1e-3)


@pytest.mark.parametrize("count", [None, ROUNDS])
def test_the_first_site_with_new_rows_completes_the_round(count, caplog):
    script = Quiet({0: 20, 1: math.inf}, count=count)
    check(script, script.run(), 0, 2, 3)
    assert np.isnan(script.losses[1, "before"][3]).all()
    assert script.ended_at[2] - script.ended_at[1] < 2 * TRAINING_SECONDS  # The pause of site 1 has ended at once.
    assert not warnings_in(caplog)


@pytest.mark.parametrize(("unmasked", "sites"), [(False, (0, 1, 2)), (True, (0,))], ids=["masked", "unmasked"])
def test_a_quiet_night_costs_no_warning_and_no_attempts(unmasked, sites, caplog, monkeypatch):
    attempts = []
    go_on = RoundAttempts.go_on
    monkeypatch.setattr(RoundAttempts, "go_on", lambda *each, **named: attempts.append(1) or go_on(*each, **named))
    script = Quiet({0: 800, 1: 900, 2: 1000, 3: math.inf}, unmasked=unmasked)
    check(script, script.run(), *sites)
    assert len(attempts) <= ROUNDS + 3
    assert not warnings_in(caplog)


def test_finish_ends_a_run_whose_first_round_waits():
    class Finishing(Quiet):
        async def round(self, group, round):
            await round.average(group.index > 1)
            assert math.isnan(await group.average(1.0, group.index > 1))
            await group.finish()

    assert not np.any(Finishing({}).run())


def test_a_site_without_consent_is_awaited_and_told_so_once(caplog):
    script = Quiet({0: 100}, consents=False)
    check(script, script.run(), 0, 1, 2, 3)
    [warning] = warnings_in(caplog)
    assert "p2pfl leave-out" in warning


def test_a_quiet_site_replaces_one_that_is_dead_for_good(tmp_path):
    script = Quiet({0: 200}, **outage(tmp_path, "3,4,0"))
    check(script, script.run()[:3], 0, 1, 2)


def test_a_quiet_site_replaces_one_that_hangs():
    class Hung(Quiet):
        async def round(self, group, round):
            if (group.index, round.number) == (3, 1):
                await asyncio.sleep(20_000)
            await super().round(group, round)

        async def pool(self, group, key, rows):
            pass

    script = Hung({0: 1000})
    assert np.allclose(script.run()[0][1], script.shares(0, 1, 2), atol=1e-5)


@pytest.mark.parametrize("consents", [True, False])
def test_a_site_with_nearly_all_the_weight_skips_and_the_service_goes_on(consents, caplog):
    skipped = []

    class Flooded(Quiet):
        async def round(self, group, round):
            is_flooded = (group.index, round.number) == (0, 1) and len(skipped) < 2
            if not is_flooded:
                return await super().round(group, round)
            round.state[1, 0] += 1
            await self.pool(group, (1, "before"), 10**6)
            await round.average(10**6)
            skipped.append(round.skipped and not round.counted)
            return await self.pool(group, (1, "after"), 10**6)

    script = Flooded({}, consents=consents, nodes=3)
    check(script, script.run(), 0, 1, 2)
    assert skipped == [True, True]
    assert sum("gets the weight 0" in line for line in warnings_in(caplog)) == 1


@pytest.mark.parametrize("who", ["server", "0", "2"])
def test_a_restart_within_a_quiet_spell_costs_nothing(who, tmp_path):
    script = Quiet({0: 100, 1: math.inf}, **outage(tmp_path, f"{who},20,0", f"{who},40,1"))
    for model in script.run():
        assert np.allclose(model[1], script.shares(0, 2, 3), atol=1e-5)


@pytest.mark.parametrize("consents", [True, False])
@pytest.mark.parametrize("patience", [0, 200])
def test_all_loops_with_a_count_end_with_an_error_if_the_weight_never_comes(consents, patience):
    class Impatient(Quiet):
        async def site(self):
            self.patience = patience * (host_index() == 3)
            with pytest.raises(TooFewMembers):
                await super().site()
            return now()

    assert all(60 < time < 100 + patience for time in Impatient({0: 1e9, 1: 1e9}, count=3, consents=consents).run())


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"topology.family": "hierarchy", "nodes": 6}, id="hierarchy"),
        pytest.param({"topology.family": "ring", "unmasked": True}, id="ring"),
        pytest.param({"course.fraction": 0.5, "unmasked": True}, id="sampled"),
        pytest.param({"course.name": "fedbuff", "unmasked": True}, id="fedbuff"),
        pytest.param({"course.server_trains": True}, id="a server that trains"),
    ],
)
def test_other_courses_with_a_count_survive_a_quiet_round(settings, caplog):
    script = Quiet(dict.fromkeys(range(6), 25), count=ROUNDS, place="simulated", **settings)
    for model in script.run():
        assert np.isfinite(model).all() and model[0].any()
        assert model[1].any() or "ring" in settings.values()  # Gossip passes such a round.
    assert not warnings_in(caplog)
