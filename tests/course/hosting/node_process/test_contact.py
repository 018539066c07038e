import asyncio
from pathlib import Path
from unittest.mock import Mock

import orjson

from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.hosting.node_process.contact import remembered, remembering
from p2pfl.course.runs.run_folder import RunFolder, RunMark
from p2pfl.host.known_addresses import addresses_to_keep
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.membership import Member
from tests.node.kit import QUIET, make, until

COURSE = to_mapping(from_mapping({"course": {"name": "fedavg"}}))
MARK = RunMark("run", "course", "a", 1)


async def test_where_the_others_are_is_written_down(tmp_path: Path) -> None:
    network = MemoryNetwork()
    with RunFolder(tmp_path, COURSE, "mine") as folder:
        folder.mark(MARK)
        async with make(network, "a", settings=QUIET) as node:
            with remembering(node, MARK, folder):
                async with make(network, "b", peers=["a"], listen="b", settings=QUIET):
                    await until(lambda: bool(node.members.get("b")))
                    await asyncio.sleep(5)
        assert orjson.loads((folder.path / "run.json").read_bytes())["addresses"] == ["memory:b"]
        assert remembered(tmp_path, "a") == {}, "a process is at it"
    assert remembered(tmp_path, "a") == {"memory:b": "b"}
    assert remembered(tmp_path, "b") == {}
    assert remembered(tmp_path / "nowhere", "a") == {}


async def test_no_node_names_all_places_that_are_kept(tmp_path: Path) -> None:
    async with make(MemoryNetwork(), "a", settings=QUIET) as node:
        greedy = Member("greedy", addresses=tuple(f"memory:{n}" for n in range(16)), version=1)
        node.members.learn([greedy, Member("b", addresses=("memory:b", "memory:b2"), seat=1, version=1)])
        kept = list(addresses_to_keep(node, node.members, {}, replaces=True))
    assert len(kept) == 16
    assert kept[:4] == ["memory:b", "memory:0", "memory:b2", "memory:1"]


async def test_the_stored_address_of_a_removed_site_is_not_dialled() -> None:
    network, barred = MemoryNetwork(), {"b": "it was removed"}
    async with make(network, "a", settings=QUIET) as node, make(network, "b", listen="b", settings=QUIET):
        node.guard = Mock(bars=lambda peer: barred.get(peer, ""), turns_away=lambda link: False)
        node.dialler.want_address("memory:b", heard=True, owner="b")
        await asyncio.sleep(60)
        assert not node.dialler.answered
        barred.clear()
        node.notify_change()
        await until(lambda: node.peer("b").connected)
