"""The status of a script's course names the sites that are late or dead, and the models behind its curves."""

import asyncio
from html import unescape

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.runs.verdict_lines import OWN_MODELS
from p2pfl.course.status.board import StatusBoard
from p2pfl.course.status.comparison import comparison_of
from p2pfl.course.status.stored import read_result, status_of
from p2pfl.results.status_text import status_text
from p2pfl.rounds.stopping import Goal

pytestmark = pytest.mark.slow
STAR = {"topology.family": "star"}
RING = {"topology.family": "ring", "unmasked": True}


@pytest.fixture
def watch(monkeypatch, tmp_path):
    """Runs two rounds of 10 seconds, and gives the status of seat 0 at second 35."""
    begin = StatusBoard.begin
    seen = []

    def begin_watched(board, facts, folder):
        begin(board, facts, folder)
        if facts.seat == 0:
            asyncio.get_running_loop().call_at(35, lambda: seen.append(board.status()))

    async def script(straggler):
        model = np.zeros(1, np.float32)
        async with p2pfl.Group() as group:
            async for round in group.rounds(model, 2):
                model += (1 + group.index) * (1 + round.number)
                if round.number == 1 and group.index == straggler:
                    await asyncio.sleep(30)
                await round.average()
                await group.average({"loss": 0.5}, weight=1)
            await group.average({"test_loss": 0.5}, weight=1)

    def run(topology, straggler, killed=None):
        trace = tmp_path / "trace.csv"
        trace.write_text("0,0,1" if killed is None else f"{killed},30,0\n{killed},40,1")
        settings = topology | {"availability.trace": str(trace)}
        p2pfl.simulate(script, arguments=[straggler], train_seconds=10, settings=settings, folder=tmp_path / "run")
        return seen[0]

    monkeypatch.setattr(StatusBoard, "begin", begin_watched)
    return run


def missing(status):
    return [member.name for member in status.members if member.state == "missing"]


def test_a_masked_star_names_its_straggler(watch):
    status = watch(STAR, straggler=2)
    assert [member.name for member in status.members if member.slow] == ["site-2"]
    assert [row.title for row in status.troubles] == ["site-2 is late"]
    assert [phrase.text for phrase in status.sentence if phrase.urgent] == ["site-2"]
    assert "3 of 4" in status.detail
    assert "0 of 4" not in status_text(status) + status.round_text


def test_a_dead_straggler_is_missing_and_no_longer_late(watch):
    status = watch(STAR, straggler=2, killed=2)
    assert missing(status) == ["site-2"]
    assert [row.kind for row in status.troubles] == ["missing"] * 2
    assert status.troubles[0].title == "The run needs site-2" and "leave-out FOLDER" in status.troubles[0].command


def test_a_ring_names_a_late_neighbour_and_a_distant_death(watch):
    status = watch(RING, straggler=1, killed=2)
    assert "site-1" in status.detail
    assert status.here == 1  # its value in the last call is no model
    assert missing(status) == ["site-2"]
    assert any("site-2" in row.title for row in status.troubles)


@pytest.mark.parametrize("straggler", [3, 2], ids=["during the round", "during the agreement"])
def test_a_ring_names_a_neighbour_that_dies_after_its_last_model(watch, straggler):
    status = watch(RING, straggler, killed=1)
    assert missing(status) == ["site-1"]
    assert [phrase.text for phrase in status.sentence if phrase.urgent] == ["site-1"]


@pytest.mark.parametrize("topology", [RING, STAR], ids=["ring", "star"])
def test_only_the_curves_of_rounds_in_gossip_are_said_to_describe_own_models(watch, topology, tmp_path, capsys):
    live = watch(topology, straggler=1)
    texts = {"live page": live.pooled[0].models, "live status": status_text(live)}
    folders = {"simulation": tmp_path / "run", "site": tmp_path / "run/site-0/state"}
    for name, folder in folders.items():
        page = tmp_path / "report.html"
        assert main(["report", str(folder), "--html", str(page)]) == 0
        texts[f"table of a {name}"] = capsys.readouterr().out
        texts[f"charts of a {name}"] = unescape(page.read_text()).partition("<svg")[0]
    simulation, site = (read_result(folder, name) for name, folder in folders.items())
    within, after = status_of(simulation).pooled
    texts["view of a simulation"] = within.models
    texts["view of a site"] = status_of(site).pooled[0].models
    texts["summary"] = " ".join(simulation.simulation_summary)
    texts["comparison"] = comparison_of([simulation, site], Goal("loss")).detail
    assert {name: OWN_MODELS in text for name, text in texts.items()} == dict.fromkeys(texts, topology is RING)
    assert not after.models
    assert "test_loss" not in simulation.of_own_models | site.of_own_models
