"""Every course, wherever it is played, through what may happen to it. tests/matrix/table.py has the courses.

The usual cases play each course, resume it and take a node from it. Over links in memory and between processes, only
some courses meet each fault; `make test-all` adds the other pairings.
"""

import asyncio
from functools import cache
from pathlib import Path

import pytest

from tests.matrix.places import Hashes, in_memory, on_hosts, simulated
from tests.matrix.table import ALGORITHMS, KNOWN, prepared
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
WAITING = {name for name, line in ALGORITHMS.items() if line.in_step and line.family in ("star", "hierarchy")}
"""Who lead these are waited for when they are killed: it changes nothing, which says more than an undisturbed run."""
ROUNDS, PAUSE = 3, 1
MANY = 12  # rounds, so that it is in the midst of them that something happens


@cache
def undisturbed(name: str, rounds: int) -> Hashes:
    """What the simulation gives."""
    return simulated(prepared(name, rounds=rounds))


def tolerant(name: str) -> dict[str, object]:
    """Settings by which a course goes on without one who is gone."""
    line = ALGORITHMS[name]
    star = line.family == "star" and line.in_step  # in a hierarchy an edge may not have met all of its own by then
    star &= hasattr(KNOWN[name.partition(",")[0]].settings, "quorum")  # where columns are split, there is none
    return {"rounds": MANY, "rejoin_seconds": 0.1, **({"quorum": 0.5} if star else {})}


def agrees(name: str, found: Hashes, rounds: int = ROUNDS) -> None:
    """All have come to the end, with the models of the simulation if there is just one way to go."""
    assert all(found) and all(undisturbed(name, rounds))
    if ALGORITHMS[name].in_step:
        assert found == undisturbed(name, rounds)
    else:
        assert len(found) == len(undisturbed(name, rounds))


class TestInASimulation:
    @pytest.mark.parametrize("name", ALGORITHMS)
    def test_a_node_is_lost(self, name):
        setup = prepared(name, **tolerant(name) | {"rounds": 6})  # here the node is lost at once after the first
        lost = setup.topology.n - 1
        found = simulated(setup, lost)
        assert [seat for seat, model in enumerate(found) if model is None] == [lost]


class TestOverLinksInMemory:
    @pytest.mark.smoke
    @pytest.mark.parametrize("name", sweep(ALGORITHMS, ["fedavg", "dpsgd"]))
    def test_a_node_is_lost(self, name):
        setup = prepared(name, **tolerant(name))
        lost = setup.topology.n - 1
        found = in_memory(setup, lost)
        assert [seat for seat, model in enumerate(found) if model is None] == [lost]

    @pytest.mark.parametrize("name", ALGORITHMS)
    def test_resumed_in_the_middle(self, name):
        agrees(name, in_memory(prepared(name, rounds=ROUNDS), pause=PAUSE))


@pytest.mark.sockets(patient=True)
class TestBetweenProcesses:
    @pytest.mark.parametrize("name", sweep(sorted(ALGORITHMS.keys() - WAITING), ["dpsgd", "fedbuff"]))
    async def test_plain(self, name, tmp_path: Path):
        found = await on_hosts(prepared(name, rounds=ROUNDS), tmp_path)
        await asyncio.to_thread(agrees, name, found)  # the simulation has a loop of its own

    @pytest.mark.parametrize("name", sweep(ALGORITHMS, ["fedavg", "pushsum"]))
    async def test_a_node_is_lost(self, name, tmp_path: Path):
        setup = prepared(name, **tolerant(name))
        lost = setup.topology.n - 1
        found = await on_hosts(setup, tmp_path, lost=lost)
        assert [seat for seat, model in enumerate(found) if model is None] == [lost]

    @pytest.mark.parametrize("name", sweep(ALGORITHMS, ["scaffold", "choco", "vertical-logistic"]))
    async def test_resumed_in_the_middle(self, name, tmp_path: Path):
        found = await on_hosts(prepared(name, rounds=MANY), tmp_path, again=0)
        assert all(found)
        if name in WAITING:
            await asyncio.to_thread(agrees, name, found, MANY)
