"""Nodes that share a list of addresses agree on one founder, on virtual time."""

import asyncio
import itertools
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence

import pytest

from p2pfl.consensus.founding import Founding, SettingsDiffer
from p2pfl.consensus.host_list import HostList
from p2pfl.errors import ConfigError, JournalError
from p2pfl.link.memory.network import MemoryNetwork, MemoryTransport
from p2pfl.node.node import Node
from p2pfl.sim.disk import SimulatedDisk
from tests.node.kit import SETTLED, Log, make


class Hosts:
    """Each host listens under its name, and keeps its disk over restarts."""

    def __init__(self) -> None:
        self.network = MemoryNetwork()
        self.disks: dict[str, SimulatedDisk] = defaultdict(lambda: SimulatedDisk(random.Random(0)))
        self.nodes: dict[str, Node] = {}
        self.votes: dict[str, asyncio.Task[None]] = {}
        self.founders: list[str] = []

    async def start(self, name: str, listed: Sequence[str] = "abc", rounds: str = "3", priority: int = 0) -> Node:
        node = make(self.network, name, listen=(name, f"alias-{name}"), peers=tuple(listed))
        founding = Founding(HostList(node, listed), {"rounds": rounds}, self.disks[name], priority)
        node.add(founding)
        self.nodes[name] = await node.start()
        self.votes[name] = asyncio.create_task(self._vote(name, founding))
        return node

    async def _vote(self, name: str, founding: Founding) -> None:
        await founding.win()
        self.founders.append(name)

    async def stop(self, name: str) -> None:
        self.votes[name].cancel()
        await asyncio.wait([self.votes.pop(name)])
        await self.nodes.pop(name).stop()

    def awaited_by(self, name: str) -> str:
        return self.nodes[name].waits()[0][0]


@pytest.fixture
async def hosts() -> AsyncIterator[Hosts]:
    hosts = Hosts()
    yield hosts
    for name in [*hosts.nodes]:
        await hosts.stop(name)


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0, 1, 100])
@pytest.mark.parametrize("order", list(itertools.permutations("abc")), ids="".join)
async def test_any_order_of_starting_gives_one_founder(hosts: Hosts, order: tuple[str, ...], pause: int) -> None:
    for name in order:
        await hosts.start(name)
        await asyncio.sleep(pause)
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["a" if pause < 100 else min(order[:2])], "the first in the list of those that are up"


async def test_a_late_host_need_not_wait_for_the_next_redial(hosts: Hosts) -> None:
    await hosts.start("a", "ab")
    await asyncio.sleep(1000)
    await hosts.start("b", "ab")
    await asyncio.sleep(0.1)
    assert hosts.founders == ["a"]


async def test_priority_comes_before_the_place_in_the_list(hosts: Hosts) -> None:
    for name in "abc":
        await hosts.start(name, priority=0 if name == "c" else 1)
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["c"]


@pytest.mark.slow
async def test_only_the_larger_side_of_a_partition_has_a_founder(hosts: Hosts) -> None:
    hosts.network.split(lambda name: name in "ab")
    for name in "abcde":
        await hosts.start(name, "abcde")
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["c"]
    assert "3 of the 5" in hosts.awaited_by("a") and hosts.awaited_by("a").startswith("c, d and e,")
    hosts.network.split(None)
    await asyncio.sleep(3 * SETTLED)
    assert hosts.founders == ["c"]


async def test_a_host_with_two_addresses_in_the_list_has_one_vote(hosts: Hosts) -> None:
    listed = ("alias-a", "a", "memory:alias-a", "alias-b", "alias-c")
    await hosts.start("a", listed)
    await asyncio.sleep(SETTLED)
    assert not hosts.founders
    await hosts.start("c", listed)
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["a"]


async def test_hosts_outside_the_list_have_no_vote(hosts: Hosts) -> None:
    await hosts.start("a")
    await hosts.start("x", "ax")
    await hosts.start("y")
    await hosts.start("z")
    await asyncio.sleep(SETTLED)
    assert not hosts.founders


async def test_a_host_that_cannot_dial_itself_learns_its_address_from_the_others(hosts: Hosts) -> None:
    for name in "ab":
        node = make(hosts.network, name, peers=[other for other in "ab" if other != name])
        node.add(founding := Founding(HostList(node, "ab"), {}, hosts.disks[name]))
        hosts.nodes[name] = await node.start()
        hosts.votes[name] = asyncio.create_task(founding.win())
    await asyncio.sleep(SETTLED)
    assert [name for name, vote in hosts.votes.items() if vote.done()] == ["a"]


async def test_a_vote_outlasts_a_restart_and_ends_with_the_bid(hosts: Hosts) -> None:
    await hosts.start("a")
    await hosts.start("b")
    await asyncio.sleep(SETTLED)
    await hosts.stop("a")
    await hosts.stop("b")
    await hosts.start("b")
    await hosts.start("c")
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["a"] and "--fresh" in hosts.awaited_by("b")
    await hosts.start("a", priority=1)  # it has no run after all
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["a", "b"]


async def test_a_vote_that_cannot_be_stored_is_not_cast(hosts: Hosts) -> None:
    hosts.disks["b"].full = True
    await hosts.start("a")
    await hosts.start("b")
    with pytest.raises(JournalError):
        await hosts.votes["b"]
    await hosts.stop("a")
    await hosts.start("a")
    await asyncio.sleep(SETTLED)
    assert not hosts.founders


async def test_a_vote_is_not_shown_while_it_is_being_stored(hosts: Hosts) -> None:
    hosts.disks["b"].sync_seconds = 100
    await hosts.start("a")
    await hosts.start("b")
    await asyncio.sleep(10)
    hosts.network.cut("a", "b")  # a asks again
    await asyncio.sleep(SETTLED)
    assert not hosts.founders
    await asyncio.sleep(200)
    assert hosts.founders == ["a"]


async def test_a_damaged_vote_is_not_taken_for_none(hosts: Hosts) -> None:
    listed = HostList(make(hosts.network, "a"), "abc")
    await hosts.disks["a"].write(Founding.file_name(listed), b'{"bidder')
    with pytest.raises(ConfigError, match="--fresh"):
        Founding(listed, {}, hosts.disks["a"])


async def test_the_host_with_other_settings_stops_and_the_majority_goes_on(hosts: Hosts) -> None:
    await hosts.start("a", rounds="4")
    log = Log(await hosts.start("b"))
    await asyncio.sleep(SETTLED)
    assert not hosts.founders
    assert log.of(SettingsDiffer) == [SettingsDiffer("a", "rounds is 3 here and 4 there")]
    await hosts.start("c")
    with pytest.raises(ConfigError, match="rounds is 4 here and 3 there"):
        await hosts.votes["a"]
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["b"]


def allow(monkeypatch: pytest.MonkeyPatch, lists: dict[str, str]) -> None:
    """Give nodes allow lists, by name. Links are not checked, so a stranger gets further than on real hosts."""

    def allowed_ids(transport: MemoryTransport) -> frozenset[str] | None:
        return frozenset(lists[transport.peer_id]) if transport.peer_id in lists else None

    monkeypatch.setattr(MemoryTransport, "allowed_ids", allowed_ids, raising=False)


@pytest.mark.parametrize("allowed", ["", "abcd", "abcdwxyz"], ids=["no ids", "the hosts' ids", "spare ids"])
async def test_further_nodes_complete_no_majority_on_either_side_of_a_partition(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, allowed: str
) -> None:
    """Each of w, x, y and z claims to be a closed host, and votes as if it were listed."""
    claims = {"w": "abwx", "x": "abwx", "y": "cdyz", "z": "cdyz"}
    allow(monkeypatch, claims | (dict.fromkeys("abcd", allowed) if allowed else {}))
    hosts.network.split(lambda name: name in "abwx")
    for name in "abcdwxyz":
        await hosts.start(name, "abcd")
    await asyncio.sleep(3 * SETTLED)
    assert hosts.nodes["a"].peer("w").connected and not hosts.founders
    hosts.network.split(None)
    await asyncio.sleep(3 * SETTLED)
    assert len(hosts.founders) == 1 and hosts.founders[0] in "abcd"


async def test_spare_ids_make_no_majority_with_one_listed_host(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    allow(monkeypatch, {"a": "abcxy", "x": "axy", "y": "axy"})
    for name in "axy":
        await hosts.start(name)
    await asyncio.sleep(3 * SETTLED)
    assert not hosts.founders


async def test_two_addresses_of_one_host_lower_no_majority_of_ids(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    allow(monkeypatch, dict.fromkeys("abxy", "abxy"))
    for name in "ax":
        await hosts.start(name, ("a", "alias-a", "b", "alias-b"))
    await asyncio.sleep(3 * SETTLED)
    assert not hosts.founders


async def test_the_only_allowed_id_founds_no_run_in_place_of_the_one_address(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    allow(monkeypatch, {"x": "x"})
    await hosts.start("x", "a")
    await asyncio.sleep(SETTLED)
    assert not hosts.founders


@pytest.mark.parametrize("order", ["abc", "cba"])
async def test_ids_leave_the_order_of_open_hosts(hosts: Hosts, monkeypatch: pytest.MonkeyPatch, order: str) -> None:
    allow(monkeypatch, dict.fromkeys("abc", "abc"))
    for name in order:
        await hosts.start(name, "bca")
    await asyncio.sleep(SETTLED)
    assert hosts.founders == ["b"]
