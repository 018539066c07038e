"""A trace takes the simulated servers of a script offline."""

import asyncio

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError
from p2pfl.script.simulation.settings import ScriptSettings
from tests.script.course_backend import script

pytestmark = pytest.mark.slow
STAR = {"topology.family": "star", "unmasked": True, "nodes": 3, "train_seconds": 10}


def traced(folder, *rows):
    trace = folder / "trace.csv"
    trace.write_text("\n".join(rows))
    return {**STAR, "availability.trace": str(trace)}


def train(run=""):
    model = np.zeros(1, np.float32)
    with p2pfl.Group(run=run) as group:
        for round in group.rounds(model, 2):
            model += group.index
            round.average()
    return float(model[0])


@pytest.mark.parametrize(("family", "sites", "name"), [("star", 3, "server"), ("hierarchy", 4, "edge-1")])
def test_a_server_is_killed_and_resumes(family, sites, name, tmp_path):
    settings = traced(tmp_path, f"{name},15,0", f"{name},25,1") | {"topology.family": family, "nodes": sites}
    outcome = p2pfl.simulate(train, settings=settings)
    assert outcome.results == pytest.approx([sites - 1] * sites)
    assert outcome.virtual_seconds > 25
    assert outcome.server_restarts[name] == sum(outcome.server_restarts.values()) == 1
    assert f"{name} had 1 restart" in str(outcome)


def test_a_killed_server_sends_no_goodbye(tmp_path):
    async def watch():
        async with p2pfl.Group() as group:
            await group.sum(1)
            [server] = group.node.peers
            await asyncio.sleep(20)
            seen = server.connected, server.has_left
            async for round in group.rounds(np.zeros(1, np.float32), 1):
                await round.average()
        return seen

    outcome = p2pfl.simulate(watch, settings=traced(tmp_path, "server,15,0", "server,30,1"))
    assert outcome.results == [(False, False)] * 3


def test_the_server_of_a_file_has_outages(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = traced(tmp_path, "server,15,0", "server,100,1")
    outcome = p2pfl.simulate(script.__file__, arguments=["pytree"], settings=settings)
    assert outcome.server_restarts == {"server": 1}
    assert outcome.virtual_seconds > 100
    assert all(site.has_ended for site in outcome.sites)


def test_a_finished_server_starts_again_and_so_does_a_site_that_missed_the_end(tmp_path):
    settings = traced(tmp_path, "2,15,0", "2,8990,1", "server,8000,0", "server,9000,1")
    outcome = p2pfl.simulate(train, settings=settings)
    assert outcome.server_restarts == {"server": 1}
    assert outcome.sites[2].restarts == 1


def test_such_a_server_stays_if_the_link_of_that_site_breaks(tmp_path):
    async def break_first_link(node):
        [server] = await node.linked()
        await asyncio.sleep(1)
        node.transport.network.cut(node.id, server.id)

    async def site():
        model = np.zeros(1, np.float32)
        async with asyncio.timeout_at(10_000), p2pfl.Group() as group:
            if asyncio.get_running_loop().time() > 8000:
                group.node.spawn(break_first_link(group.node))
            async for round in group.rounds(model, 2):
                model += group.index
                await round.average()
        return float(model[0])

    settings = traced(tmp_path, "2,15,0", "2,8990,1", "server,8000,0", "server,9000,1")
    assert p2pfl.simulate(site, settings=settings).results == pytest.approx([1.5] * 3)


def test_a_second_run_is_no_restart_and_does_not_wait_for_a_later_outage(tmp_path):
    settings = traced(tmp_path, "server,8000,0", "server,9000,1")
    outcome = p2pfl.simulate(lambda: train("first") + train("second"), settings=settings)
    assert outcome.results == [4] * 3
    assert outcome.server_restarts == {"server": 0}


def test_random_outages_spare_the_server():
    churn = {"availability.online_seconds": 10, "availability.offline_seconds": 10}
    outages = ScriptSettings.of(STAR | churn).outages()
    assert [index for index in range(-1, 3) if outages.moves(index)] == [0, 1, 2]


@pytest.mark.parametrize(("seat", "words"), [("edge-1", "number or server"), ("-1", "seat -1")])
def test_a_trace_names_only_nodes_of_the_run(seat, words, tmp_path):
    with pytest.raises(ConfigError, match=f"availability.trace: line 1 .*{words}"):
        p2pfl.simulate(train, settings=traced(tmp_path, f"{seat},15,0"))
