"""The behaviour of a `Group` among peers, as the contract for every topology; see docs/reference/topologies.md."""

import asyncio
import math
from collections import Counter, defaultdict
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.errors import AggregationAborted, TooFewMembers
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.protocols.secagg_server import Aggregator
from tests.script.course_backend.users_nodes import OnUsersNodes, host_index, new_group, on_users_nodes, run_sites
from tests.script.simulation.test_scripts import outage
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
TOPOLOGIES = {  # each with the fewest sites that can lose one
    "peers": {"nodes": 4},
    "star": {"nodes": 4, "topology.family": "star"},
    "plain-star": {"nodes": 4, "topology.family": "star", "unmasked": True},
    "hierarchy": {"nodes": 8, "topology.family": "hierarchy"},
    "ring": {"nodes": 4, "topology.family": "ring", "unmasked": True},
    "torus": {"nodes": 9, "topology.family": "torus"},
}
GOSSIP = ("ring", "torus")
NEED_CONSENT = ("hierarchy", "torus")  # their masked sums cannot have all sites
TRAINING_SECONDS = 10
ON_USERS_NODES = [on_users_nodes(each) for each in ("star", "ring", "peers")]
everywhere = pytest.mark.parametrize("topology", [*sweep(TOPOLOGIES, ["peers", "star", "ring"]), *ON_USERS_NODES])
either_way = pytest.mark.parametrize("consents", [False, True], ids=["no consent", "consent"])


def only(*topologies):
    return pytest.mark.parametrize("topology", topologies)


class Got(NamedTuple):
    """One result at one site."""

    value: object
    contributors: set
    counted: bool


class Script:
    """In round r, site i adds 1 to the entry [r, i] of the model. It then pools the model's rounds in the entry [i]."""

    def __init__(self, topology, rounds=3, weight=lambda index, round: 1, patience=0, consents=False, **settings):
        """`consents`: whether all sites consent to being left out, or the indexes of those that do."""
        self.topology = topology
        self.settings = {**TOPOLOGIES[topology], "train_seconds": 0.01, "network.latency_ms": 50, **settings}
        self.sites = set(range(self.settings["nodes"]))
        self.rounds = rounds
        self.weight = weight
        self.patience = patience
        self.consenting = self.sites if consents is True or topology in NEED_CONSENT else set(consents or ())
        self.means = defaultdict(dict)  # by round and index, like the calls
        self.calls = defaultdict(dict)
        self.spans = {}  # the start and the end of each call at site 2
        self.ids = {}
        self.starts = Counter()

    def run(self, **options):
        """Returns each site's last model."""
        return run_sites(self.topology, self.site, self.settings, **options)

    async def site(self):
        async with new_group(patience=self.patience, may_be_left_out=host_index() in self.consenting) as group:
            self.ids[group.node.id] = group.index
            self.starts[group.index] += 1
            await self.pool(group, "before", 1)
            rounds = group.rounds(np.zeros((self.rounds, len(self.sites)), np.float32), self.rounds)
            async for round in rounds:
                if await self.train(group, round) == "break":
                    break
                await round.average(self.weight(group.index, round.number))
                self.means[round.number][group.index] = self.got(group, round.state.copy(), round.counted)
                await self.pool(group, round.number, min(round.number + 1, rounds_in(round.state)))
                if await self.after(group, round) == "break":
                    break
            await self.pool(group, "after", 1)
        return rounds.state

    async def train(self, group, round):
        round.state[round.number, group.index] += 1
        await asyncio.sleep(TRAINING_SECONDS)

    async def after(self, group, round):
        """The end of a round."""

    async def pool(self, group, key, number):
        clock = asyncio.get_running_loop().time
        began = clock()
        total = await group.sum(number * np.eye(len(self.sites), dtype=np.int64)[group.index])
        got = self.got(group, total, group.counted)
        assert inside(total) == got.contributors
        if got.contributors:
            assert total.max() >= number, "an own value, or an earlier result"
            self.calls[key][group.index] = got
        if group.index == 2:
            self.spans[key] = began, clock()

    def got(self, group, value, counted):
        return Got(value, {self.ids[each] for each in group.contributors}, counted)

    def pooled(self, key):
        """The sites in a call's one result."""
        [found] = {frozenset(got.contributors) for got in self.calls[key].values()}
        return found


def inside(row):
    return set(np.flatnonzero(abs(row) > 1e-4).tolist())


def rounds_in(model):
    return sum(bool(inside(row)) for row in model)


def cut_off(node, seconds=90):
    network = node.transport.network
    network.partition(node.id, [each.id for each in node.members if each.id != node.id])
    for peer in node.peers:
        network.cut(node.id, peer.id)
    asyncio.get_running_loop().call_later(seconds, network.heal)


@lru_cache(typed=True)  # a topology on users' nodes equals its name
def healthy_spans(topology, **settings):
    script = Script(topology, rounds=2, **settings)
    script.run()
    return script.spans


def moments_of(topology, key, count, **settings):
    """Times that are spread over one call of a healthy run."""
    return np.linspace(*healthy_spans(topology, **settings)[key], count + 2)[1:-1].round(3).tolist()


# -- pooled calls ------------------------------------------------------------------------------------------------------


@everywhere
@pytest.mark.parametrize("when", range(3))
def test_a_call_that_loses_a_site_gives_the_true_result_of_the_others(topology, when, tmp_path, caplog):
    death = outage(tmp_path, f"0,{moments_of(topology, 0, 3)[when]},0")  # in gossip, site 0 is the adder
    script = Script(topology, consents=True, rounds=2, **death)
    script.run()
    assert script.pooled(0) >= script.pooled(1) == script.sites - {0}
    assert all(script.calls[0][index].counted for index in script.sites - {0})
    assert "lacks site-0" in caplog.text


@only("peers", "star", on_users_nodes("star"))
@pytest.mark.parametrize("key", sweep(["before", 0, "after"], [0]))
@pytest.mark.parametrize("when", range(4))
def test_without_consent_a_death_within_a_call_only_costs_time(topology, key, when, tmp_path, caplog):
    moment = moments_of(topology, key, 4)[when]
    script = Script(topology, rounds=2, **outage(tmp_path, f"1,{moment},0", f"1,{moment + 300},1"))
    assert np.allclose(script.run()[0], 1 / 4, atol=1e-5)
    assert [script.pooled(each) for each in ("before", 0, 1, "after")] == [script.sites] * 4
    assert "has left the secure aggregation" not in caplog.text  # as a site would that is asked to go on without it


@only("peers", "star", on_users_nodes("star"))
@pytest.mark.parametrize("step", ["training", "call"])
@pytest.mark.parametrize("fault", ["cut off", "hung"])
def test_without_consent_the_others_wait_for_a_missing_site(topology, step, fault):
    class Missing(Script):
        async def miss(self, group):
            if group.index == 1 and fault == "cut off":
                cut_off(group.node, seconds=600)
            await asyncio.sleep(3000 * (group.index == 1 and fault == "hung"))

        async def train(self, group, round):
            await super().train(group, round)
            if (step, round.number) == ("training", 1):
                await self.miss(group)

        async def pool(self, group, key, number):
            if (step, key) == ("call", 1):
                await self.miss(group)
            await super().pool(group, key, number)

    script = Missing(topology, rounds=2)
    assert np.allclose(script.run(), 1 / 4, atol=1e-5)
    assert script.pooled(1) == script.sites and script.spans["after"][1] > 600


@pytest.mark.parametrize(("when", "sizes"), [(4, {4}), (5, {4, 5}), (6, {4, 5}), (7, {5})])
def test_the_next_adder_finishes_a_masked_sum_of_gossip(when, sizes, tmp_path):
    """The sum lacks the first adder if that dies early, and has it if it dies late."""
    full = {"topology.family": "full", "unmasked": False, "nodes": 5, "consents": True}
    moment = moments_of("ring", 1, 8, **full)[when]
    script = Script("ring", rounds=2, **full, **outage(tmp_path, f"0,{moment},0"))
    script.run()
    assert len(script.pooled(1)) in sizes


@everywhere
@either_way
def test_broken_links_cost_no_call_a_site(topology, consents):
    class Breaking(Script):
        async def pool(self, group, key, number):
            def cut():
                for peer in group.node.peers:
                    group.node.transport.network.cut(group.node.id, peer.id)

            if group.index == 2:
                asyncio.get_running_loop().call_later(0.12, cut)
            await super().pool(group, key, number)

    script = Breaking(topology, rounds=2, consents=consents, patience=20 if topology == "peers" and consents else 0)
    script.run()
    assert [script.pooled(key) for key in ("before", 0, 1, "after")] == [script.sites] * 4


@pytest.mark.parametrize("key", sweep(["before", 0, "after"], [0]))
@either_way
@pytest.mark.parametrize("when", range(5))
def test_a_restart_of_the_server_within_a_call_changes_nothing(key, consents, when, tmp_path):
    moment = moments_of("star", key, 5)[when]
    restart = outage(tmp_path, f"server,{moment},0", f"server,{moment + 100},1")
    script = Script("star", rounds=2, consents=consents, **restart)
    assert np.allclose(script.run(), 1 / 4, atol=1e-5)
    assert [script.pooled(key) for key in ("before", 0, 1, "after")] == [script.sites] * 4


@only("peers", "star")
def test_too_few_wait_in_a_call_for_a_site_that_restarts(topology, tmp_path):
    [moment, *_] = moments_of(topology, 0, 5, nodes=3)
    script = Script(topology, rounds=2, nodes=3, **outage(tmp_path, f"1,{moment},0", "1,500,1"))
    assert np.allclose(script.run(), 1 / 3, atol=1e-5)
    assert script.pooled(0) == script.sites and script.starts[1] == 2


@only("peers", "star", "torus")
def test_a_masked_call_with_two_weights_has_no_contributors(topology):
    class Unweighted(Script):
        async def after(self, group, round):
            mean = await group.average(float(group.index), weight=group.index < 2 or round.number == 0)
            assert math.isnan(mean) == (not group.contributors) == (round.number > 0)

    assert all(model is not None for model in Unweighted(topology, consents=True, rounds=2).run())


@everywhere
def test_a_slow_site_is_waited_for_and_a_hung_one_only_once(topology):
    class Evaluating(Script):
        async def pool(self, group, key, number):
            await asyncio.sleep({0: 200, 2: 1e6}.get(key, 0) * (group.index == 1))
            await super().pool(group, key, number)

    script = Evaluating(topology, consents=True)
    script.run()
    assert script.pooled(0) == script.sites and script.pooled(2) == script.pooled("after") == script.sites - {1}
    assert script.spans["after"][1] < 2500  # ten times its longest evaluation


@everywhere
def test_all_may_evaluate_for_hours_after_the_last_mean(topology):
    class Evaluating(Script):
        async def after(self, group, round):
            await asyncio.sleep(7200)

    script = Evaluating(topology, rounds=1)
    script.run()
    assert script.pooled("after") == script.sites


@everywhere
@pytest.mark.parametrize("patience", sweep([600, math.inf], [600]))
def test_with_patience_a_site_misses_nothing(topology, patience, tmp_path):
    script = Script(topology, consents=True, patience=patience, **outage(tmp_path, "1,20,0", "1,400,1"))
    models = script.run()
    assert script.starts[1] == 2 and all(script.pooled(round) == script.sites for round in range(3))
    assert np.allclose(np.mean(models, axis=0), 1 / len(script.sites), atol=1e-4)


@everywhere
def test_calls_keep_their_types_and_exact_integers(topology):
    class Typed(Script):
        async def after(self, group, round):
            half = torch.full((2,), group.index == 0, dtype=torch.bfloat16)
            total = await group.sum({"count": 2**58 + (group.index == 1), "half": half})
            assert total["count"] == group.size * 2**58 + 1 and total["half"].dtype == torch.bfloat16
            assert total["half"].tolist() == pytest.approx([1, 1], abs=0.1)  # masks round it at random
            mixed = {0: torch.tensor(1), 1: np.float32(0.5)}.get(group.index, 0)
            assert float(await group.average(mixed, weight=1)) == pytest.approx(1.5 / group.size)
            assert float(await group.sum(mixed)) == pytest.approx(1.5)
            assert await group.average(int(group.index == 0), name="share") == pytest.approx(1 / group.size)

    assert all(model is not None for model in Typed(topology, rounds=1).run())


@everywhere
def test_a_site_that_catches_the_error_of_a_further_call_trains_on(topology):
    seen = {}

    class Edited(Script):
        async def pool(self, group, key, number):
            if isinstance(key, int):
                for each in [2.0, 0.5] if group.index == 3 else [2.0]:
                    try:
                        seen[group.index, key, each] = await group.average(each, weight=1, name="metric")
                    except p2pfl.P2pflError as error:
                        seen[group.index, key, each] = error

    Edited(topology, consents=True).run()
    assert [seen[0, round, 2.0] for round in range(3)] == [2] * 3
    assert all(isinstance(seen[3, round, 0.5], p2pfl.P2pflError) for round in range(3))


# -- means and weights -------------------------------------------------------------------------------------------------


@everywhere
def test_contributors_and_counted_are_those_of_the_mean(topology):
    class CutOff(Script):
        async def train(self, group, round):
            await super().train(group, round)
            if (group.index, round.number) == (3, 1):
                cut_off(group.node)
            await asyncio.sleep(100 * (round.number == 2))

    script = CutOff(topology, consents=True)
    script.run()
    for round in (0, 1):
        for index, got in script.means[round].items():
            own_edge = {each for each in script.sites if topology != "hierarchy" or each // 4 == index // 4}
            assert got.contributors == inside(got.value[round]) & own_edge
            assert got.counted == (index in got.contributors)
    assert 3 not in script.means[1][2].contributors


@only("peers", "star")
def test_a_site_that_is_cut_off_after_it_has_added_learns_that_it_was_counted(topology, monkeypatch):
    victims = []

    async def reveal(self, *given, save=Pledges.reveal):
        if victims:
            cut_off(victims.pop())
        await save(self, *given)

    class CutOff(Script):
        async def train(self, group, round):
            await super().train(group, round)
            await asyncio.sleep(200 * (round.number == 2))
            if round.number == 0 and not group.is_leader:
                victims[:] = [group.node]

    monkeypatch.setattr(Pledges, "reveal", reveal)
    script = CutOff(topology, consents=True, nodes=5)
    script.run()
    [late] = [got for got in script.means[0].values() if rounds_in(got.value) == 2]
    assert late.counted and inside(late.value[0]) == script.sites


@only("peers", "star")
def test_after_a_lost_mean_the_sites_train_further_from_their_own_weights(topology, monkeypatch, caplog):
    is_due = []

    def close_reveals(self, close=Aggregator.close_reveals):
        if is_due and is_due.pop():
            raise AggregationAborted("too few shares have come")
        close(self)

    class Losing(Script):
        async def train(self, group, round):
            await super().train(group, round)
            if (group.index, round.number) == (0, 1) and 1 not in self.means:
                is_due.append(True)

    monkeypatch.setattr(Aggregator, "close_reveals", close_reveals)
    assert np.allclose(Losing(topology, rounds=2).run(), [[0.25], [0.5]], atol=1e-5)
    assert "the mean of round 2 is lost" in caplog.text


@only("peers", "star")
@pytest.mark.parametrize("restarts", [False, True], ids=["all stay", "one restarts"])
def test_the_calls_after_a_lost_mean_are_made_anew_on_the_sites_own_models(topology, restarts, monkeypatch, tmp_path):
    is_due = []
    pooled = defaultdict(list)

    def close_reveals(self, close=Aggregator.close_reveals):
        if is_due and is_due.pop():
            raise AggregationAborted("too few shares have come")
        close(self)

    class Losing(Script):
        async def train(self, group, round):
            await super().train(group, round)
            await asyncio.sleep(100)  # longer than a call waits for a site that has passed it
            if (group.index, round.number) == (0, 1) and 1 not in self.means:
                is_due.append(True)

        async def pool(self, group, key, number):
            if key == 1 and restarts and group.index == 3 and self.starts[3] == 1:
                await asyncio.Future()
            if key in (0, 1):
                own = self.means[key][group.index].value
                pooled[group.index].append(await group.sum(float(own[key].max()), name="largest mark"))

    monkeypatch.setattr(Aggregator, "close_reveals", close_reveals)
    script = Losing(topology, rounds=2, **(outage(tmp_path, "3,260,0", "3,270,1") if restarts else {}))
    script.run()
    assert script.starts[3] == 1 + restarts
    assert pooled[0] == pytest.approx([1, 4, 2], abs=1e-4)  # the means have a quarter of each site's marks


@everywhere
@pytest.mark.parametrize("unit", [0.001, 3e9], ids=["fractions", "tokens"])
def test_any_weight_counts_exactly_and_a_site_with_none_gets_every_result(topology, unit):
    script = Script(topology, consents=True, rounds=5, weight=lambda index, round: index * unit)
    models = script.run()
    assert np.allclose(np.mean(models, axis=0), np.array(sorted(script.sites)) / sum(script.sites), atol=1e-4)
    for round in range(5):
        assert script.pooled(round) == script.sites
        assert {index for index, got in script.means[round].items() if got.counted} == script.sites - {0}
        assert not any(0 in got.contributors for got in script.means[round].values())


# -- the end -----------------------------------------------------------------------------------------------------------


@everywhere
@pytest.mark.parametrize("is_after_mean", [False, True], ids=["training", "after the mean"])
def test_a_site_that_leaves_the_loop_has_only_left(topology, is_after_mean, caplog):
    class Leaving(Script):
        async def train(self, group, round):
            await super().train(group, round)
            return "break" if (group.index, round.number) == (3, 1) else None

        async def after(self, group, round):
            return "break" if group.index == 3 and is_after_mean else None

    script = Leaving(topology, consents=True)
    models = script.run()
    assert [*map(rounds_in, models[:4])] == [3, 3, 3, 1]
    assert not any(3 in got.contributors for got in script.means[1].values())
    assert "group.finish()" in caplog.text
    assert ("site-3, which has left the loop with an older model" in caplog.text) == (topology != "peers")


@everywhere
@pytest.mark.parametrize("way", ["break", "finish"])
def test_a_run_ends_early_if_all_leave_or_one_calls_finish(topology, way, tmp_path, caplog):
    class Stopping(Script):
        async def after(self, group, round):
            if way == "finish" and (group.index, round.number) == (2, 1):
                await group.finish()
            return way if round.number == 1 else None

    script = Stopping(topology, rounds=5)
    assert {*map(rounds_in, script.run(folder=tmp_path))} == {2}
    [stored] = p2pfl.load_run(tmp_path).values()
    assert rounds_in(np.asarray(stored)) == 2 and "unfinished" not in caplog.text


@pytest.mark.parametrize(("leavers", "rounds"), [(3, 2), (1, 5)], ids=["the cohort", "one of it"])
def test_a_sampled_run_ends_if_all_sites_of_a_round_leave(leavers, rounds, tmp_path):
    class Stopping(Script):
        async def after(self, group, round):
            await asyncio.sleep(3 * TRAINING_SECONDS)  # another cohort could make a whole round meanwhile
            return "break" if round.number == 1 and group.index in sorted(self.pooled(1))[:leavers] else None

    script = Stopping("plain-star", rounds=5, nodes=12, **{"course.fraction": 0.25})
    assert max(map(rounds_in, script.run(folder=tmp_path))) == rounds
    [stored] = p2pfl.load_run(tmp_path).values()
    assert rounds_in(np.asarray(stored)) == rounds


@only("peers", "star", "hierarchy")
@pytest.mark.parametrize("cause", ["left", "weight=0"])
def test_too_few_end_their_loops_with_an_error_and_the_run_is_unfinished(topology, cause, tmp_path, caplog):
    class Dwindling(Script):
        async def pool(self, group, key, number):
            pass

        async def after(self, group, round):
            return "break" if cause == "left" and group.index % 2 else None

    script = Dwindling(topology, consents=True, weight=lambda index, round: round == 0 or index % 2 == 0)
    with pytest.raises(TooFewMembers) as raised:
        script.run(folder=tmp_path)
    if cause == "left" or raised.type is p2pfl.RoundsAbandoned:
        raised.match(f"after 1 of 3 rounds.*{cause}.*to resume")
    else:  # A quiet site has given up first.
        raised.match("round 2 has had no mean.*the weight 0")
    caplog.clear()
    p2pfl.load_run(tmp_path / "site-0" / "state" if topology == "peers" else tmp_path)
    assert "unfinished" in caplog.text


@only("star", "hierarchy")
def test_a_site_that_was_away_gets_the_final_model_from_a_restarted_server(topology, tmp_path, caplog):
    script = Script(topology, consents=True, **outage(tmp_path, "1,20,0", "server,500,0", "server,600,1", "1,700,1"))
    models = script.run(folder=tmp_path / "run")
    [stored] = p2pfl.load_run(tmp_path / "run" / "site-1" / "state").values()
    assert rounds_in(models[0]) == 3 and np.array_equal(models[1], models[0]) and np.array_equal(stored, models[0])
    assert script.pooled("after") == script.sites - {1} and "unfinished" not in caplog.text


@pytest.mark.parametrize("rounds", [3, 5], ids=["to the end", "early"])
def test_the_sites_of_a_dead_edge_get_the_final_model(rounds, tmp_path):
    class Stopping(Script):
        async def after(self, group, round):
            return "break" if round.number == 2 else None

    script = Stopping("hierarchy", rounds, **outage(tmp_path, "edge-2,20,0"))
    first, *others = script.run()
    assert inside(first[2]) == {0, 1, 2, 3} and all(np.array_equal(first, each) for each in others)
    assert script.means[1][7][1:] == (set(), False)


# -- warnings ----------------------------------------------------------------------------------------------------------

WARNINGS = {"none": None, "zero": "exactly zero"}


@everywhere
@pytest.mark.parametrize("mistake", WARNINGS)
def test_each_mistake_of_a_training_gets_its_warning(topology, mistake, caplog):
    async def site():
        async with new_group(may_be_left_out=topology in NEED_CONSENT) as group:
            own = mistake if group.index == 2 else "none"
            draw = np.random.default_rng(group.index)
            async for round in group.rounds(np.zeros(16, np.float32), 2):
                round.state += (own != "zero") * draw.normal(size=16).astype(np.float32)
                await round.average(weight=100)

    run_sites(topology, site, TOPOLOGIES[topology])
    found = {name for name, words in WARNINGS.items() if words and words in caplog.text}
    assert found == {mistake} - {"none"}


@everywhere
def test_a_site_with_a_buffer_of_its_own_stops(topology):
    async def site():
        model = torch.nn.BatchNorm1d(1)
        async with new_group(may_be_left_out=topology in NEED_CONSENT) as group:
            model.register_buffer("scale", torch.tensor([5.0 + group.index]))
            async for round in group.rounds(model, 1):
                await round.average()

    with pytest.raises(p2pfl.PolicyError, match="own values in scale"):
        run_sites(topology, site, TOPOLOGIES[topology])


@everywhere
def test_only_gossip_says_that_a_pooled_number_describes_the_sites_own_models(topology, caplog):
    script = Script(topology, rounds=2)
    script.run()
    lines = len(script.sites) if isinstance(topology, OnUsersNodes) else 1  # a simulation merges those of its sites
    assert caplog.text.count("sites' own models") == lines * (topology in GOSSIP)
    assert topology in GOSSIP or not caplog.messages
