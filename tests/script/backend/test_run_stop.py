"""A stop that follows a mean stops every site, leaves the model before that mean, and can be accepted."""

import asyncio
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import p2pfl
from p2pfl.cli.main import main
from p2pfl.errors import ImpossibleValue, PolicyError
from p2pfl.script.backend.run_stop import TellStop
from p2pfl.script.backend.stop_record import MeanStop, StopRecord
from p2pfl.script.course_backend.site.loop import CourseLoop
from tests.peer_protocol.members import Hosts, as_after_a_kill, until
from tests.script.course_backend.embedded import SERVER, SITES, TOPOLOGIES, places

pytestmark = pytest.mark.slow
CULPRIT = 2


def script(word, wrong_round, count, *, leaves_by_break=False, **options):
    """Each site adds 1 in each round. Only the culprit can tell that it has spoilt the mean."""

    async def program(group, _=None):
        model = {"w": np.ones(100, np.float32), "mask": np.ones(8, np.float32)}
        async for round in group.rounds(model, count, **options):
            await asyncio.sleep(10)
            model["w"] += 1
            if (group.index, round.number) == (CULPRIT, wrong_round):
                if word == "large_update":
                    model["w"][1:] += 10_000
                else:
                    model["mask"][0] = 0
            await round.average()
            if leaves_by_break and round.number == wrong_round:
                break
        return float(model["w"][0])

    return program


async def ends_of(where, topology, program, folder, **options):
    """Returns each site's result or error. The server gets no option, and runs as long as any site does."""

    async def site(number):
        async with where.group(topology, number, folder=folder / str(number), may_be_left_out=True, **options) as group:
            return await program(group)

    as_after_a_kill()
    tasks = [asyncio.create_task(site(number)) for number in range(SITES)]
    if topology == "star":
        tasks.append(asyncio.create_task(where.group(topology, SERVER, folder=folder / str(SERVER)).serve()))
    await asyncio.wait(tasks[:SITES], timeout=1000)
    ends = [task.exception() or task.result() for task in tasks[:SITES]]
    await asyncio.wait(tasks, timeout=10)
    tasks[-1].cancel()
    await asyncio.wait(tasks)
    return ends


def stored_values(folder):
    return [p2pfl.load_run(each)["w"][0].item() for each in sorted(folder.iterdir())]


def exported(member, to):
    """The model that `p2pfl export` writes, which must be that of `load_run`."""
    assert main(["export", str(member), "--to", str(to)]) == 0
    model = load_file(to / "model.safetensors")
    np.testing.assert_equal(model, {name: each.numpy() for name, each in p2pfl.load_run(member).items()})
    return model


@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize(
    ("word", "wrong_round", "count"),
    [
        ("large_update", 0, 1),
        ("large_update", 0, 3),
        ("mixed_masks", 7, 8),
        ("mixed_masks", 7, 10),
    ],
)
async def test_all_sites_stop_and_keep_the_model_before_until_they_accept(
    topology, word, wrong_round, count, tmp_path, caplog
):
    program = script(word, wrong_round, count)
    nodes = SITES + (topology == "star")
    async with places("memory") as where:
        for _ in range(2):
            ends = await ends_of(where, topology, program, tmp_path)
            assert [getattr(each, "rules", each) for each in ends] == [(word,)] * SITES
            assert sum("another site" in str(each) for each in ends) == SITES - 1
            assert stored_values(tmp_path) == pytest.approx([1 + wrong_round] * nodes, abs=0.01)
            assert f"so this is the model after round {wrong_round}" in caplog.text

        ends = await ends_of(where, topology, program, tmp_path, accept=word)
        assert ends == pytest.approx([1 + count] * SITES, abs=0.1)
        assert stored_values(tmp_path) == pytest.approx([1 + count] * nodes, abs=0.1)
        last = p2pfl.load_run(tmp_path / "0")
        assert last["w"][1] > 1000 or 0 < last["mask"][0] < 1, "the run has gone on from that mean"


@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize("count", [2, 4])
async def test_an_export_has_the_model_before_and_says_why(topology, count, tmp_path, capsys):
    async with places("memory") as where:
        await ends_of(where, topology, script("mixed_masks", 1, count), tmp_path / "run")
    for member in (tmp_path / "run").iterdir():
        model = exported(member, tmp_path / member.name)
        assert model["w"] == pytest.approx(2, abs=0.01) and model["mask"] == pytest.approx(1)
        assert "stopped with mixed_masks" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("word", "wrong_round", "count"),
    [
        ("large_update", 0, 2),
        ("large_update", 0, 6),
        ("mixed_masks", 4, 5),
        ("mixed_masks", 4, 6),
        ("mixed_masks", 4, 9),
    ],
)
async def test_a_loop_with_overlap_stops_too(word, wrong_round, count, tmp_path, caplog):
    """The mask is in the first of four fragments, which round 4 sends."""
    program = script(word, wrong_round, count, overlap=True)
    async with places("memory") as where:
        for _ in range(2):
            ends = await ends_of(where, "peers", program, tmp_path)
            assert [getattr(each, "rules", each) for each in ends] == [(word,)] * SITES
            for member in tmp_path.iterdir():
                caplog.clear()
                model = p2pfl.load_run(member)
                assert model["w"].max() < 10 and model["mask"].numpy() == pytest.approx(1)
                assert f"so this is the model after round {wrong_round}" in caplog.text
        ends = await ends_of(where, "peers", program, tmp_path, accept=word)
    assert ends == [stored_values(tmp_path)[0]] * SITES


async def test_a_mean_that_has_arrived_beside_a_training_is_checked_before_a_break(tmp_path):
    async def program(group):
        model = {"w": np.ones(100, np.float32), "mask": np.ones(8, np.float32)}
        async for round in group.rounds(model, 3, overlap=True):
            await asyncio.sleep(10)
            if round.number:
                break
            model["w"] += 1
            model["mask"][0] = group.index != CULPRIT
            await round.average()

    async with places("memory") as where:
        ends = await ends_of(where, "peers", program, tmp_path)
    assert [getattr(each, "rules", each) for each in ends] == [("mixed_masks",)] * SITES
    assert all(p2pfl.load_run(member)["mask"][0] == 1 for member in tmp_path.iterdir())


def simulated_stops(program, settings, folder):
    """Returns the words with which each site stops. An error that left a script would end the simulation."""

    async def site():
        try:
            async with p2pfl.Group() as group:
                return await program(group)
        except PolicyError as error:
            return error.rules

    return p2pfl.simulate(site, settings={"nodes": SITES, **settings}, folder=folder).results


@pytest.mark.parametrize(
    ("word", "wrong_round", "count", "edge_rounds"),
    [
        ("large_update", 0, 1, 1),
        ("large_update", 0, 4, 2),
        ("mixed_masks", 7, 8, 1),
        ("mixed_masks", 6, 10, 2),
        ("mixed_masks", 7, 8, 2),
    ],
)
def test_a_hierarchy_stops_below_all_edges_and_keeps_the_roots_last_model(
    word, wrong_round, count, edge_rounds, tmp_path
):
    settings = {"topology.family": "hierarchy", "course.edge_rounds": edge_rounds, "unmasked": True}
    assert simulated_stops(script(word, wrong_round, count), settings, tmp_path) == [(word,)] * SITES
    for node in "server", *(f"site-{index}" for index in range(SITES)):
        model = exported(tmp_path / node / "state", tmp_path / "export" / node)
        assert model["w"] == pytest.approx(1 + wrong_round - wrong_round % edge_rounds)
        assert model["mask"] == pytest.approx(1)


@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize(("topology", "algorithm"), [("star", "diloco"), ("ring", "gossip-diloco")])
def test_a_negative_variance_stops_a_course(topology, algorithm, count, tmp_path):
    async def program(group):
        model = {"w": np.ones(2, np.float32), "obs_var": np.ones(4, np.float32)}
        async for round in group.rounds(model, count):
            model["w"] += 1
            if round.number:
                model["obs_var"] *= 1e-3
            await round.average()

    settings = {"topology.family": topology, "course.name": algorithm, "unmasked": topology == "ring"}
    assert simulated_stops(program, settings, tmp_path) == [("negative_variance",)] * SITES
    members = list(tmp_path.glob("*/state"))
    assert len(members) == SITES + (topology == "star")
    for member in members:
        model = p2pfl.load_run(member)
        assert model["obs_var"].min() == pytest.approx(1) and model["w"].min() > 1


@pytest.mark.parametrize("topology", ["star", "ring"])
@pytest.mark.parametrize("leaves_by_break", [False, True])
async def test_no_site_ends_before_a_slow_one_has_checked_the_last_mean(
    topology, leaves_by_break, tmp_path, monkeypatch
):
    check_share = CourseLoop._check_share

    async def slowly(loop, *arguments):
        await asyncio.sleep(30 if loop.node.members.index_of(loop.node.id) == CULPRIT else 0)
        await check_share(loop, *arguments)

    monkeypatch.setattr(CourseLoop, "_check_share", slowly)
    program = script("large_update", 0, 3 if leaves_by_break else 1, leaves_by_break=leaves_by_break)
    async with places("memory") as where:
        ends = await ends_of(where, topology, program, tmp_path)
    assert [getattr(each, "rules", each) for each in ends] == [("large_update",)] * SITES


@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
async def test_a_site_that_hears_of_the_stop_after_its_last_call_stops_too(topology, tmp_path):
    async def program(group):
        await script("large_update", 0, 3, leaves_by_break=True)(group)
        await asyncio.sleep(1)

    async with places("memory") as where:
        ends = await ends_of(where, topology, program, tmp_path)
    assert [getattr(each, "rules", each) for each in ends] == [("large_update",)] * SITES


async def test_a_site_that_accepts_the_word_does_not_decide_for_the_others(tmp_path):
    hosts = Hosts(SITES, tmp_path)
    for number in range(SITES):
        hosts.start(number, script("large_update", 0, 1), accept="large_update" if number == 0 else ())
    accepting, *others = await hosts.outcomes()
    assert accepting == pytest.approx(2, abs=0.1) and all(isinstance(each, PolicyError) for each in others)
    assert stored_values(tmp_path) == pytest.approx([2, 1, 1, 1], abs=0.1)


async def test_a_stranger_cannot_stop_a_site():
    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, script("", None, 2))
    await until(lambda: len(hosts.groups) == 3)
    async with hosts.node(3) as stranger:
        stranger.dispatch.expecting = True
        stranger.dialler.want_address("host0")
        site = stranger.peer(hosts.nodes[0].id)
        await until(lambda: site.connected)
        await site.ask(TellStop(MeanStop("large_update", 1, 1)))
        assert await hosts.outcomes() == pytest.approx([3] * 3, abs=0.01)


def test_a_stop_names_a_possible_round():
    for rounds in -1, 1 << 64:
        with pytest.raises(ImpossibleValue):
            MeanStop("large_update", 1, rounds)


async def test_a_run_that_format_11_has_stopped_opens_and_goes_on_with_the_word(tmp_path):
    hosts = Hosts(1, tmp_path, masked=False)
    await hosts.run(script("", None, 1))
    home = Path(tmp_path, "0")
    (home / "spoilt.txt").write_text("mixed_masks\nthe sites have pruned mask differently\nprune the global model")
    assert stored_values(tmp_path) == [2]
    assert [each.rules for each in await hosts.run(script("", None, 2))] == [("mixed_masks",)]
    hosts.start(0, script("", None, 2), accept="mixed_masks")
    assert await hosts.outcomes() == [3]
    assert await hosts.run(script("", None, 3)) == [4]
    assert StopRecord.stored_in(home).is_accepted and stored_values(tmp_path) == [4]
