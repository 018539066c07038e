"""Clients whose server begins another run. Whole hosts are in tests/cli/test_mistakes.py."""

import asyncio
from pathlib import Path

import pytest

from p2pfl.course.hosting.replaced_runs import following
from p2pfl.errors import PeersLost, RunReplaced
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Commit, Journal
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from tests.node.kit import QUIET, make, until


class Client:
    """Obeys the node in seat 0."""

    server = 0


async def restart(network: MemoryNetwork, node: Node, run: str) -> None:
    """The server ends, and another process with its identity takes its seat in a run."""
    async with make(network, "hub", settings=QUIET) as hub:
        await hub.members.announce(seat=0, run="old")
        await until(lambda: node.members.at(0) is not None)
    await asyncio.sleep(5)
    async with make(network, "hub", settings=QUIET) as hub:
        await until(lambda: bool(node.peers))
        await asyncio.sleep(100)  # in which it reads its data
        await hub.members.announce(seat=0, run=run)
        await asyncio.sleep(100)


async def test_a_client_leaves_a_run_that_its_server_has_left_for_another(tmp_path: Path) -> None:
    network, journal = MemoryNetwork(), Journal(Folder(tmp_path), "old")
    async with make(network, "a", peers=["hub"], settings=QUIET) as node:
        await node.members.announce(seat=1, run="old")
        with pytest.raises(RunReplaced, match="the server has begun another run"):
            async with following(node, "old", journal, [Client()]):
                await restart(network, node, "new")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["the same run", "no server", "a result"])
async def test_all_others_stay(case: str, tmp_path: Path) -> None:
    """The server may go on with its run; a gossip node has none; and a client that has the result needs none."""
    network, journal = MemoryNetwork(), Journal(Folder(tmp_path), "old")
    if case == "a result":
        await journal.commit(Commit(3, {}, final=True))
    async with make(network, "a", peers=["hub"], settings=QUIET) as node:
        await node.members.announce(seat=1, run="old")
        async with following(node, "old", journal, [] if case == "no server" else [Client()]):
            await restart(network, node, "old" if case == "the same run" else "new")


async def test_a_client_gives_up_when_a_stranger_stays_at_the_address_of_its_lost_server(tmp_path: Path) -> None:
    network, journal = MemoryNetwork(), Journal(Folder(tmp_path), "old")
    door = Node(transport=network.transport("hub"), listen="memory:door", settings=QUIET)
    async with door, Node(transport=network.transport("a"), peers="memory:door", settings=QUIET) as node:
        await door.members.announce(seat=0, run="old")
        await node.members.announce(seat=1, run="old")
        with pytest.raises(PeersLost, match="another identity answers at memory:door; if the server has lost its key"):
            async with following(node, "old", journal, [Client()]):
                await asyncio.sleep(1)
                network.kill("hub")
                await door.stop()
                async with Node(transport=network.transport("new"), listen="memory:door", settings=QUIET):
                    await asyncio.sleep(200)
