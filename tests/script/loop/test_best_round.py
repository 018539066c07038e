"""`round.keep` makes one round the result at every node. The oracle is the means that the sites have seen."""

import asyncio
import shutil

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, RemoteError, SumLost, UserError
from p2pfl.script.backend.best_models import BestModels, CompareBest, FetchBest
from p2pfl.script.backend.interface import RoundMean
from p2pfl.script.course_backend.run.model_store import ModelStore
from p2pfl.script.peer_backend.loop_calls import LoopCalls
from p2pfl.script.stored.group_model import stored_model
from tests.peer_protocol.members import Hosts, as_after_a_kill, until
from tests.script.backend.test_run_stop import ends_of, stored_values
from tests.script.course_backend.embedded import SERVER, SITES, places

pytestmark = pytest.mark.slow
LOSSES = [5, 3, 1, 2, 1.5, 4, 0.5, 6]  # of the rounds; the third is the best of the first six


def script(count, means=None, *, patience=99, pools=True, **options):
    """Each round adds 1. The best loss is a plain variable, so a restart forgets it."""

    async def program(group, _=None):
        model = {"w": np.ones(2000, np.float32)}
        best, since = np.inf, 0
        async for round in group.rounds(model, count, **options):
            await asyncio.sleep(10)
            model["w"] += 1 + 0.1 * (group.index - 1.5)
            await round.average()
            if not round.has_mean:
                continue
            if means is not None:
                means[round.number] = model["w"].copy()
            loss = float(LOSSES[round.number])
            if pools:
                loss = await group.average(loss, weight=1, name="loss")
            since += 1
            if loss < best:
                best, since = loss, 0
                await round.keep()
            if since >= patience:
                break
        return float(model["w"][0])

    return program


@pytest.mark.parametrize("topology", ["peers", "star"])
@pytest.mark.parametrize(("count", "patience", "best"), [(4, 99, 2), (3, 99, 2), (8, 2, 2), (8, 0, 0)])
async def test_the_loop_and_every_folder_end_with_the_kept_round(topology, count, patience, best, tmp_path):
    means = {}
    async with places("memory") as where:
        ends = await ends_of(where, topology, script(count, means, patience=patience), tmp_path)
    assert means[best][0] == pytest.approx(best + 2)
    assert ends == [means[best][0]] * SITES
    assert stored_values(tmp_path) == [means[best][0]] * (SITES + (topology == "star"))
    assert f"kept model of round {best + 1}" in stored_model(tmp_path / "0").description
    assert p2pfl.load_run(tmp_path / "0", round=max(means) + 1)["w"][0] == means[max(means)][0]


@pytest.mark.parametrize("options", [{"momentum": 0.9}, {"bits": 8}])
async def test_it_is_the_very_model_that_was_scored(options, tmp_path):
    means = {}
    assert await Hosts(SITES, tmp_path).run(script(5, means, **options)) == [means[2][0]] * SITES
    assert np.array_equal(p2pfl.load_run(tmp_path / "1")["w"], means[2])


async def test_a_servers_optimizer_does_not_move_it(tmp_path):
    course = tmp_path / "course.toml"
    course.write_text('[course]\nname = "fedavgm"\n[topology]\nfamily = "star"\n')
    means = {}
    async with places("memory") as where:
        group = where.group
        where.group = lambda *arguments, **options: group(*arguments, course=course, **options)
        ends = await ends_of(where, "star", script(5, means), tmp_path / "nodes")
    assert means[2][0] > 4.1, "the server has stepped beyond the mean"
    assert ends == [means[2][0]] * SITES and stored_values(tmp_path / "nodes") == [means[2][0]] * (SITES + 1)


async def test_a_higher_count_goes_on_from_the_last_round(tmp_path):
    async with places("memory") as where:
        assert await ends_of(where, "peers", script(5), tmp_path) == pytest.approx([4] * SITES)
        assert await ends_of(where, "peers", script(5), tmp_path) == pytest.approx([4] * SITES)
        assert await ends_of(where, "peers", script(8), tmp_path) == pytest.approx([8] * SITES)
    assert stored_values(tmp_path) == pytest.approx([8] * SITES)


def interrupted(program, moment, pause):
    """Site 1 is cancelled at that moment, and started again after the pause."""

    async def run(where, topology, folder):
        async def site(number):
            async with where.group(topology, number, folder=folder / str(number), may_be_left_out=True) as group:
                return await program(group)

        tasks = [asyncio.create_task(site(number)) for number in range(SITES)]
        if topology == "star":
            tasks.append(asyncio.create_task(where.group(topology, SERVER, folder=folder / str(SERVER)).serve()))
        await moment.wait()
        await asyncio.sleep(5)
        tasks[1].cancel()
        await asyncio.wait([tasks[1]])
        await asyncio.sleep(pause)
        as_after_a_kill()
        tasks[1] = asyncio.create_task(site(1))
        await asyncio.wait(tasks, timeout=2000)
        return [task.result() for task in tasks][:SITES]

    return run


class Means(dict):
    """Sets an event once a round has its mean."""

    def __init__(self, round):
        self.round, self.reached = round, asyncio.Event()

    def __setitem__(self, round, mean):
        super().__setitem__(round, mean)
        if round == self.round:
            self.reached.set()


@pytest.mark.parametrize("topology", ["peers", "star"])
@pytest.mark.parametrize(("after", "pause"), [(2, 1), (0, 22)])
async def test_a_site_that_does_not_know_the_best_score_is_overruled(topology, after, pause, tmp_path):
    means = Means(after)
    async with places("memory") as where:
        ends = await interrupted(script(6, means), means.reached, pause)(where, topology, tmp_path)
    assert ends == [means[2][0]] * SITES
    assert set(stored_values(tmp_path)) == {means[2][0]}


@pytest.mark.parametrize("topology", ["peers", "star"])
async def test_a_site_whose_file_is_lost_gets_the_model_again(topology, tmp_path):
    means = Means(3)

    async def lose():
        await means.reached.wait()
        (file,) = (tmp_path / "1").rglob("best-model-*")
        shutil.move(file, tmp_path / "1" / "elsewhere")

    losing = asyncio.create_task(lose())
    async with places("memory") as where:
        ends = await interrupted(script(6, means), means.reached, 1)(where, topology, tmp_path)
    await losing
    assert ends == [means[2][0]] * SITES and set(stored_values(tmp_path)) == {means[2][0]}


async def test_a_server_that_has_lost_the_round_takes_it_from_most_sites(tmp_path, monkeypatch):
    async def lost(store, rounds):
        return None

    monkeypatch.setattr(ModelStore, "own_model", lost)
    means = {}
    async with places("memory") as where:
        await ends_of(where, "star", script(4, means), tmp_path)
    assert stored_values(tmp_path) == [means[2][0]] * (SITES + 1)


async def test_a_server_takes_no_model_from_half_of_its_sites(tmp_path, monkeypatch):
    asked = []
    ask = p2pfl.Peer.ask

    async def watched(peer, request):
        asked.append(type(request))
        return await ask(peer, request)

    async def claim(role):
        await role._ask(role._place.partners(), CompareBest(role._loop, 1, 32, "own"))  # the server has passed that

    monkeypatch.setattr(p2pfl.Peer, "ask", watched)

    async def program(group):
        model = {"w": np.ones(8, np.float32)}
        async for round in group.rounds(model, 4):
            model["w"] += 1
            await round.average()
            if round.number == 2 and group.index < SITES // 2:
                await claim(next(role for role in group.node.roles if isinstance(role, BestModels)))
        return float(model["w"][0])

    async with places("memory") as where:
        assert await ends_of(where, "star", program, tmp_path) == pytest.approx([5] * SITES)
    assert FetchBest not in asked and not [*tmp_path.rglob("best-model-*")]


async def test_a_stranger_neither_gets_nor_changes_it():
    hosts = Hosts(3)
    means = Means(1)
    for number in range(3):
        hosts.start(number, script(3, means))
    await means.reached.wait()
    role = next(role for role in hosts.nodes[0].roles if isinstance(role, BestModels))
    async with hosts.node(3) as stranger:
        stranger.dispatch.expecting = True
        stranger.dialler.want_address("host0")
        site = stranger.peer(hosts.nodes[0].id)
        await until(lambda: site.connected)
        assert (await site.ask(CompareBest(role._loop, 99))).rounds == 0 < role.rounds < 99
        with pytest.raises(RemoteError):
            await site.ask(FetchBest(role._loop))
        assert await hosts.outcomes() == [means[2][0]] * 3


@pytest.mark.parametrize(
    ("topology", "options", "cause"),
    [
        ("peers", {"overlap": True}, "overlap"),
        ("peers", {"local": [np.zeros(3)]}, "personalized"),
        ("ring", {}, "gossip"),
    ],
)
async def test_it_is_refused_where_the_result_would_not_be_the_scored_model(topology, options, cause, tmp_path):
    async def program(group):
        async for round in group.rounds({"w": np.ones(8, np.float32)}, 1, **options):
            await round.average()
            with pytest.raises(ConfigError, match=cause):
                await round.keep()

    async with places("memory") as where:
        assert await ends_of(where, topology, program, tmp_path) == [None] * SITES


async def test_after_a_lost_mean_it_raises_and_saves_no_score(tmp_path, monkeypatch):
    best = {}

    async def lost(calls, read, weight):
        return RoundMean(None, is_counted=False)

    async def program(group, number):
        best[number] = {"loss": np.inf}
        model = {"w": np.ones(8)}
        async for round in group.rounds(model, 1, local=[best[number]]):
            assert best[number]["loss"] == np.inf
            model["w"] += 1
            await round.average()
            best[number]["loss"] = 1.0
            await asyncio.sleep(10)  # until all have this round
            await round.keep()
        return model["w"][0]

    with monkeypatch.context() as patch:
        patch.setattr(LoopCalls, "round_mean", lost)
        assert [type(each) for each in await Hosts(3, tmp_path).run(program)] == [SumLost] * 3
    assert await Hosts(3, tmp_path).run(program) == pytest.approx([2] * 3)


async def test_it_follows_the_mean():
    async def program(group, _):
        async for round in group.rounds({"w": np.ones(8)}, 1):
            with pytest.raises(UserError, match=r"after round\.average"):
                await round.keep()
            await round.average(0.5)
        with pytest.raises(UserError, match="is over"):
            await round.keep()

    assert await Hosts(3).run(program) == [None] * 3
