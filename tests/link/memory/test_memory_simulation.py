"""A MemoryNetwork as its users meet it: conditions of links, faults by name, slow transfers, and runs that repeat."""

import asyncio
import math
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl import LinkError, MemoryNetwork, Message, Node, Peer, Request
from p2pfl.errors import ConfigError
from p2pfl.link.base import random_name
from tests.link.memory.seeded_runs import RUNS, Recording, one_mean


class Stored(Message):
    size: int


class Store(Request[Stored]):
    content: np.ndarray


class Storing:
    @Store.handler
    async def store(self, request: Store, peer: Peer) -> Stored:
        return Stored(request.content.size)


def now() -> float:
    return asyncio.get_running_loop().time()


async def seconds_to_store(peer: Peer, size: int) -> float:
    began = now()
    assert await peer.ask(Store(np.zeros(size, np.uint8))) == Stored(size)
    return now() - began


@asynccontextmanager
async def star(network: MemoryNetwork, *leaves: str) -> AsyncIterator[list[Node]]:
    """A node that listens at "hub", and one that dials it for each name."""
    async with AsyncExitStack() as stack:
        nodes = [Node(Storing(), transport=network.transport(), listen="hub")]
        nodes += [Node(Storing(), transport=network.transport(), peers="hub", name=name) for name in leaves]
        for node in nodes:
            await stack.enter_async_context(node)
        await nodes[0].linked(len(leaves))
        await asyncio.sleep(1)
        yield nodes


# -- conditions --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_transfer_takes_its_latency_and_its_bytes() -> None:
    async with star(MemoryNetwork(latency_ms=50, bandwidth_mbps=8), "a") as (hub, a):
        assert await seconds_to_store(a.peer(hub.id), 1) == pytest.approx(0.1, rel=0.01)
        assert await seconds_to_store(a.peer(hub.id), 1_000_000) == pytest.approx(1.1, rel=0.01)


async def test_a_delay_function_adds_to_the_latency() -> None:
    async with star(MemoryNetwork(lambda *_: 0.1, latency_ms=50), "a") as (hub, a):
        assert await seconds_to_store(a.peer(hub.id), 1) == pytest.approx(0.3)


@pytest.mark.slow
@pytest.mark.parametrize("size", [60_000, 1_000_000])
async def test_the_links_of_a_node_share_its_bandwidth_and_none_ends_meanwhile(size: int) -> None:
    mbps = size * 8e-6 / 3  # three seconds for each
    async with star(MemoryNetwork(bandwidth_mbps=mbps), *"abcdefghij") as (hub, *_), asyncio.TaskGroup() as tasks:
        transfers = [tasks.create_task(seconds_to_store(peer, size)) for peer in hub.peers]
        await asyncio.wait(transfers)
    assert max(transfer.result() for transfer in transfers) == pytest.approx(30, rel=0.1)


@pytest.mark.slow
async def test_loss_makes_messages_late_and_loses_none() -> None:
    async with star(MemoryNetwork(seed=1, latency_ms=10, loss=0.1), "a") as (hub, a):
        seconds = [await seconds_to_store(a.peer(hub.id), 1) for _ in range(300)]
    assert min(seconds) == pytest.approx(0.02)
    assert sum(each > 0.2 for each in seconds) / 300 == pytest.approx(1 - 0.9**2, abs=0.07)


async def test_loss_limits_a_long_transfer_as_in_tcp() -> None:
    async with star(MemoryNetwork(seed=1, latency_ms=50, loss=0.01), "a") as (hub, a):
        bytes_per_second = 1448 / 0.1 * math.sqrt(1.5 / 0.01)  # Mathis and others
        assert await seconds_to_store(a.peer(hub.id), 5_000_000) == pytest.approx(5e6 / bytes_per_second, rel=0.03)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("latency_ms", each) for each in (-1, math.inf, math.nan, "20", None)),
        *(("bandwidth_mbps", each) for each in (0, math.nan, True)),
        *(("loss", each) for each in (-0.1, 1, 5)),
        *(("seed", each) for each in (1.5, "7")),
        ("delay", 0.02),
        ("watch", []),
    ],
)
def test_an_argument_that_cannot_work_is_named(field: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=f"^{field} is "):
        MemoryNetwork(**{field: value})


# -- slow transfers ----------------------------------------------------------------------------------------------------

SLOW = pytest.mark.parametrize(
    "options",
    [{"latency_ms": 75, "bandwidth_mbps": 0.08}, {"delay": lambda source, destination, size: 0.075 + size / 1e4}],
    ids=["bandwidth", "delay"],
)


@pytest.mark.slow
@SLOW
async def test_slow_transfers_arrive_also_in_both_directions_at_once(options: dict[str, Any]) -> None:
    async with star(MemoryNetwork(**options), "a") as (hub, a):
        assert await seconds_to_store(a.peer(hub.id), 1_000_000) > 100
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(seconds_to_store(a.peer(hub.id), 1_000_000))
            tasks.create_task(seconds_to_store(hub.peer(a.id), 1_000_000))
        await asyncio.sleep(10)
        assert hub.statistics().violations == a.statistics().violations == 0


@SLOW
async def test_a_cancelled_transfer_leaves_its_link_alive(options: dict[str, Any]) -> None:
    async with star(MemoryNetwork(**options), "a") as (hub, a):
        link = a.peer(hub.id).connection().link
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(10):
                await seconds_to_store(a.peer(hub.id), 1_000_000)
        await seconds_to_store(a.peer(hub.id), 1)
        assert a.peer(hub.id).connection().link is link


@pytest.mark.slow
@SLOW
@pytest.mark.parametrize("fault", ["kill", "power cut", "partition"])
@pytest.mark.parametrize("victim", ["a", "hub"])
async def test_a_lost_peer_is_noticed_during_a_slow_transfer(options: dict[str, Any], fault: str, victim: str) -> None:
    network = MemoryNetwork(**options)
    async with star(network, "a") as (hub, a):
        transfer = asyncio.create_task(seconds_to_store(a.peer(hub.id), 1_000_000))
        await asyncio.sleep(20)
        if fault == "partition":
            network.partition("a", "hub")
        else:
            network.kill(victim, silently=fault == "power cut")
        await asyncio.sleep(7)
        assert not hub.peers
        assert not a.peers
        with pytest.raises(LinkError):
            await transfer


# -- faults by name ----------------------------------------------------------------------------------------------------


async def test_a_killed_node_stops_without_a_goodbye_and_can_return() -> None:
    network = MemoryNetwork(latency_ms=10)
    async with star(network, "a") as (hub, a):
        serving = asyncio.create_task(hub.run())
        await asyncio.sleep(1)
        network.kill("memory:hub")
        link = a.peer(hub.id).active
        async with Node(Storing(), transport=hub.transport, listen="hub"):
            await asyncio.sleep(0.02)
            assert serving.done()
            assert a.peer(hub.id).active is not link  # its random pause before a new dial may be over already
            assert not a.peer(hub.id).has_left
            await seconds_to_store((await a.linked())[0], 1)


async def test_a_folder_keeps_a_simulated_nodes_identity_for_one_node_at_a_time(tmp_path) -> None:
    network = MemoryNetwork(seed=1)
    async with Node(transport=network.transport(), listen="a", folder=tmp_path) as first:
        with pytest.raises(ConfigError, match=r"folder: .* in use"):
            await Node(transport=network.transport(), folder=tmp_path).start()
        network.kill("a")
    assert not first.is_running
    for transport in (network.transport(), first.transport):
        async with Node(transport=transport, listen="a", folder=tmp_path) as again:
            assert again.id == first.id == Node(folder=tmp_path).id


def test_a_seed_never_decides_the_identity_in_a_folder(tmp_path) -> None:
    nodes = [Node(transport=MemoryNetwork(seed=1).transport(), folder=tmp_path / name) for name in "ab"]
    assert nodes[0].id != nodes[1].id


def test_a_folder_does_not_replace_an_id_that_the_program_has_chosen(tmp_path) -> None:
    with pytest.raises(ConfigError, match="folder has an identity"):
        Node(transport=MemoryNetwork().transport("mine"), folder=tmp_path)


async def test_a_killed_node_does_not_dial_again() -> None:
    network = MemoryNetwork()
    async with star(network, "a", "b") as (hub, a, b):
        network.partition("a", "hub")
        await asyncio.sleep(20)
        network.kill("a")
        network.heal()
        await asyncio.sleep(100)
        assert hub.peers == [hub.peer(b.id)]
        assert not a.is_running


async def test_a_short_partition_delays_and_a_long_one_ends_links_until_it_heals() -> None:
    network = MemoryNetwork()
    async with star(network, *"abc") as (hub, a, b, c):
        network.partition(["hub", "c"], ["a", b.id])
        asyncio.get_running_loop().call_later(2, network.heal, "hub", "a")
        assert await seconds_to_store(a.peer(hub.id), 1) == pytest.approx(2)
        await asyncio.sleep(60)
        assert {peer.id for peer in hub.peers} == {a.id, c.id}
        network.heal()
        await hub.linked(3)


async def test_names_that_cannot_be_meant_are_refused() -> None:
    network = MemoryNetwork()
    async with star(network, "a", "twin", "twin") as (hub, *_):
        for call, arguments, words in [
            (network.kill, ["hup"], "kill: no node is called 'hup'.*hub"),
            (network.kill, [hub], "kill: .* is no name"),
            (network.kill, ["twin"], "kill: 2 nodes"),
            (network.partition, ["hub", ["a", "x"]], "partition: no node is called 'x'"),
            (network.partition, [hub.id, ["a", "hub"]], "partition: .* both sides"),
            (network.partition, ["hub", []], "partition: .* empty"),
            (network.heal, ["hub"], "heal got one side"),
        ]:
            with pytest.raises(ConfigError, match=words):
                call(*arguments)  # type: ignore[operator]  # with wrong arguments
        assert not network.muted


# -- runs that repeat --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_masked_mean_repeats_with_its_seed_and_only_then() -> None:
    first, again, other = Recording(1), Recording(1), Recording(2)
    results = first.run(one_mean)
    assert None not in results
    assert again.run(one_mean) == results
    assert again.packets == first.packets
    other.run(one_mean)
    assert not {packet[1] for packet in other.packets} & {packet[1] for packet in first.packets}


def test_without_a_seed_and_on_real_links_secrets_are_random() -> None:
    def secrets(transport: Any) -> set[object]:
        return {transport.peer_id, transport.signer.draw(16), random_name(transport, 16)}

    assert secrets(MemoryNetwork(seed=1).transport()) == secrets(MemoryNetwork(seed=1).transport())
    assert not secrets(MemoryNetwork().transport()) & secrets(MemoryNetwork().transport())
    real = []
    for _ in range(2):
        MemoryNetwork(seed=1).transport()
        real.append(secrets(Node().transport))
    assert not real[0] & real[1]


def test_the_nodes_of_a_seeded_network_have_different_secrets() -> None:
    network = MemoryNetwork(seed=1)
    signer = network.transport().signer
    signers: list[Any] = [signer, signer, network.transport().signer, network.transport(signer=signer).signer]
    assert len({each.draw(16) for each in signers}) == 4


@pytest.mark.slow
@pytest.mark.parametrize("names", [["faults"], [name for name in RUNS if name != "faults"]], ids=",".join)
def test_groups_with_faults_repeat_in_other_processes(names: list[str]) -> None:
    def printed(hash_seed: str) -> list[str]:
        command = [sys.executable, "-m", "tests.link.memory.seeded_runs", *names]
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        output = subprocess.check_output(command, cwd=Path(__file__).parents[3], env=environment, text=True)
        return output.splitlines()

    lines = printed("1")
    assert [line.split()[2] for line in lines] == ["4" if has_faults else "5" for _, has_faults in map(RUNS.get, names)]
    assert printed("2") == lines
