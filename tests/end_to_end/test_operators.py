"""Hosts that go on after mistakes of their operators, as processes."""

import asyncio
import re
import shutil
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.chaos.proxy import Proxy
from tests.end_to_end.process import Running, free_port, launch, node, places
from tests.sweeps import full

pytestmark = pytest.mark.slow

COURSE = """
[course]
name = "{name}"
rounds = {rounds}
[topology]
n = {n}
[data]
subsample = 0.1
"""


def course(folder: Path, rounds: int, n: int = 2, name: str = "fedavg") -> str:
    folder.mkdir(exist_ok=True)
    (folder / "course.toml").write_text(COURSE.format(rounds=rounds, n=n, name=name))
    return str(folder / "course.toml")


@pytest.mark.sockets
async def test_the_address_that_is_typed_decides_who_gets_the_updates(tmp_path: Path) -> None:
    """A client has left a run of one hub, and is started with the address of another."""
    first, second = course(tmp_path / "1", 10**6), course(tmp_path / "2", 3)
    async with (
        node(tmp_path / "first", "--course", first, "--listen", ":0") as old,
        node(tmp_path / "second", "--course", second, "--listen", ":0") as new,
    ):
        client = await launch("--peers", await old.address(), *places(tmp_path / "client"))
        await old.row("round", round=2)
        client.interrupt()
        assert await client.end() == 0
        seen = len(old.rows)
        client = await launch("--peers", await new.address(), *places(tmp_path / "client"))
        assert [await new.end(), await client.end()] == [0, 0]
        assert (await client.row("report"))["model_hash"] == (await new.row("report"))["model_hash"]
        assert not [row for row in old.rows[seen:] if row.get("event") == "PeerJoined"], "it is not even dialled"
        left = tmp_path / "client" / "runs" / "run-unfinished"
        assert (left / "run.json").exists(), "the old run can go on"
        client = await launch("--peers", await old.address(), *places(tmp_path / "client"), "--run", left.name)
        await client.row("resumed")
        await client.stop()


def hosting(folder: Path, n: int = 2, *more: str, name: str = "fedavg") -> tuple[list[str], list[str]]:
    """The options of a hub whose course does not end, and those of its clients."""
    where = f"127.0.0.1:{free_port()}"
    listens = [] if name == "fedavg" else ["--listen", ":0"]
    return ["--course", course(folder, 10**6, n, name), "--listen", where, *more], ["--peers", where, *listens]


async def goes_on(hub: Running) -> None:
    for _ in range(3):
        await hub.row("round", since=len(hub.rows))


async def stopped(running: Running) -> None:
    running.send_signal(signal.SIGTERM)
    assert await running.end() == 0, running.stderr


def participants(*hubs: Running) -> set[int]:
    return {row["participants"] for hub in hubs for row in hub.rows if row["kind"] == "round"}


@pytest.mark.sockets
async def test_no_round_has_fewer_clients_after_an_outage_at_the_hub(tmp_path: Path) -> None:
    leads, joins = hosting(tmp_path, 4, "--course.rejoin-seconds", "2")
    wire = Proxy(("127.0.0.1", int(joins[1].partition(":")[2])))
    async with node(tmp_path / "hub", *leads) as hub, AsyncExitStack() as stack:
        await hub.address()
        await wire.open()
        stack.push_async_callback(wire.close)
        for name in "abc":
            await stack.enter_async_context(node(tmp_path / name, "--peers", wire.address))
        await goes_on(hub)
        wire.refusing = True
        wire.reset()
        await asyncio.sleep(3)
        wire.clear()
        await goes_on(hub)
        assert participants(hub) == {3}


@pytest.mark.sockets
@pytest.mark.parametrize("name", ["fedavg", full("dpsgd")])
async def test_a_host_with_a_copied_identity_is_told_so(name: str, tmp_path: Path) -> None:
    leads, joins = hosting(tmp_path, 3, name=name)
    key = tmp_path / "b" / "identity.key"
    key.parent.mkdir()
    async with node(tmp_path / "hub", *leads) as hub, node(tmp_path / "a", *joins) as first:
        await first.row("course")
        for original in ("hub", "a"):
            shutil.copy(tmp_path / original / key.name, key)
            async with node(key.parent, *joins) as copy:
                assert await copy.end() == 2
            assert re.search("has the same identity.*delete the copied key file", copy.stderr)
        for said in ((await hub.row("event", event="IdentityShared"))["text"], copy.stderr):
            assert len(set(re.findall(r" at (127\.0\.0\.1:\d+)", said))) == 2, "both addresses are named"
        key.unlink()
        async with node(key.parent, *joins):
            await goes_on(hub)
        assert first.alive


@pytest.mark.sockets
@pytest.mark.parametrize("words", ["--fresh is given", "it belongs to the identity"])
async def test_a_hub_that_begins_anew_says_why_and_takes_its_client_along(words: str, tmp_path: Path) -> None:
    leads, joins = hosting(tmp_path)
    async with node(tmp_path / "client", *joins) as client:
        async with node(tmp_path / "hub", *leads) as hub:
            await goes_on(hub)
            await stopped(hub)
        if "--fresh" in words:
            leads.append("--fresh")
        else:
            (tmp_path / "hub" / "identity.key").unlink()
        async with node(tmp_path / "hub", *leads) as hub:
            await hub.row("round", round=1, participants=1)
    assert "course is different" not in (await hub.row("warning", words))["text"]
    assert "the server has begun another run" in client.stderr
    assert list((tmp_path / "hub" / "runs" / "run-unfinished").glob("round-*")), "the old run can go on"


@pytest.mark.sockets
async def test_a_client_with_a_lost_key_or_an_outdated_course_is_told_what_to_do(tmp_path: Path) -> None:
    leads, joins = hosting(tmp_path)
    async with node(tmp_path / "hub", *leads) as hub:
        async with node(tmp_path / "a", *joins, "--name", "clinic") as client:
            await goes_on(hub)
            lost = (await client.row("node"))["id"][:10]
        async with node(tmp_path / "a", *joins, "--course", course(tmp_path / "old", 5)) as client:
            assert await client.end() == 2
            assert "course.rounds is 5 here and 1000000 there" in client.stderr
        (tmp_path / "a" / "identity.key").unlink()
        async with node(tmp_path / "a", *joins) as client:
            assert await client.end() == 2
            assert f"--gone {lost} for seat 1" in client.stderr
    async with node(tmp_path / "hub", *leads, "--gone", lost, "north") as hub, node(tmp_path / "a", *joins):
        await hub.row("resumed")
        await hub.row("round", participants=1)
    assert "--gone north frees no seat" in hub.stderr and f"--gone {lost} frees" not in hub.stderr


@pytest.mark.sockets
async def test_among_peers_an_address_in_gone_is_not_taken_for_a_wrong_id(tmp_path: Path) -> None:
    leads, joins = hosting(tmp_path)
    among_peers = ("--course.coordinator", "elect", "--topology.n", "3", "--gone", "127.0.0.1:1")
    async with (
        node(tmp_path / "hub", *leads, *among_peers) as first,
        node(tmp_path / "a", *joins, "--listen", "127.0.0.1:0"),
        node(tmp_path / "b", *joins, "--listen", "127.0.0.1:0"),
    ):
        await first.row("round")
    assert "frees no seat" not in first.stderr


@pytest.mark.sockets
async def test_min_clients_does_not_wait_for_a_client_that_is_declared_gone(tmp_path: Path) -> None:
    leads, joins = hosting(tmp_path, 3, "--course.min-clients", "2", "--course.rejoin-seconds", "0")
    async with node(tmp_path / "a", *joins):
        async with node(tmp_path / "hub", *leads) as hub, node(tmp_path / "b", *joins) as client:
            await goes_on(hub)
            await stopped(client)
            await hub.row("event", event="PeerLost")
            await stopped(hub)
        assert participants(hub) == {2}
        async with node(tmp_path / "hub", *leads, "--gone", (await client.row("node"))["id"][:10]) as hub:
            await hub.row("event", event="MinimumLowered")
            assert (await hub.row("round", participants=1))["round"] > 3


@pytest.mark.sockets
async def test_a_hub_goes_on_from_its_backup_and_a_client_without_its_runs(tmp_path: Path) -> None:
    leads, joins = hosting(tmp_path)
    async with node(tmp_path / "a", *joins) as client:
        for backup in ("older", "newer"):
            async with node(tmp_path / "hub", *leads) as hub:
                await goes_on(hub)
                await stopped(hub)
            shutil.copytree(tmp_path / "hub", tmp_path / backup)
        repeated = await hub.row("round")
        async with node(tmp_path / "older", *leads) as hub:
            again = await hub.row("round")
            assert [again[key] for key in ("round", "metrics")] == [repeated[key] for key in ("round", "metrics")]
            await stopped(client)
            shutil.rmtree(tmp_path / "a" / "runs")
            async with node(tmp_path / "a", *joins):
                await goes_on(hub)
