"""Each member says how its group stands, whom it waits for, and who is left out."""

import asyncio
import json
import logging
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import numpy as np
import pytest

from p2pfl import Group, Policy, run_virtual
from p2pfl.cli.status import status_command
from p2pfl.course.status.stored_group import group_status
from p2pfl.errors import ConfigError, InvalidTree, PolicyError
from p2pfl.host.monitoring import saving
from p2pfl.host.monitoring.status import NodeStatus
from p2pfl.journal.disk import Folder
from p2pfl.peer_protocol.status import watching
from p2pfl.peer_protocol.status.absences import HostLeftOut
from p2pfl.peer_protocol.status.board import GroupBoard
from p2pfl.peer_protocol.status.roll_call import GroupRollCall
from p2pfl.results.status_text import status_text
from tests.peer_protocol.members import Hosts, all_of, consenting, short_of_hosts, until
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


@pytest.fixture
def boards(monkeypatch) -> list[GroupBoard]:
    """Those of all members that begin."""
    found = []
    real = GroupBoard.__init__

    def remembered(board, *args, **options):
        real(board, *args, **options)
        found.append(board)

    monkeypatch.setattr(GroupBoard, "__init__", remembered)
    return found


def statuses(boards, but="") -> list[NodeStatus]:
    return [status for status in (board.status() for board in boards) if status.name != but]


def left_out(status: NodeStatus) -> dict[str, str]:
    return {host.name: host.reason for host in status.group.left_out}


async def for_ever(group, number, pause=15):
    while True:
        await group.average(np.ones(2), weight=1)
        await asyncio.sleep(pause)


async def stop(hosts: Hosts) -> None:
    for number in [*hosts.tasks]:
        await hosts.kill(number)


async def three_rounds(group, number):
    async for round in group.rounds({"w": np.zeros(2)}, 3):
        await asyncio.sleep(1)
        round.state["w"] += 1
        await round.average()


@consenting
@pytest.mark.parametrize("is_leader", [full(False), True])
def test_all_name_a_member_that_hangs_while_they_wait_and_afterwards(tmp_path, boards, is_leader):
    async def scenario():
        hosts = Hosts(4, tmp_path)
        hanging = set()

        async def program(group, number):
            async for round in group.rounds({"w": np.zeros(2)}, 1000):
                await asyncio.sleep(5)
                round.state["w"] += 1
                while number in hanging:  # noqa: ASYNC110
                    await asyncio.sleep(1)
                await round.average()

        for number in range(4):
            hosts.start(number, program)
        await until(lambda: len(hosts.groups) == 4 and hosts.groups[0].step == 2)
        await asyncio.sleep(1)
        for status in statuses(boards):
            assert (status.state, status.round, status.rounds) == ("running", 3, 1000)
            assert (status.group.leader, status.group.waits_for) == (f"host{hosts.leader}", [])
            assert [member.took_part for member in status.members] == [[(1, 2)]] * 4
            assert not status.troubles
        hung = (hosts.leader + (not is_leader)) % 4
        hanging.add(hung)
        await asyncio.sleep(15)
        for status in statuses(boards):
            assert status.group.waits_for == [f"host{hung}"]
            assert f"Round 3 of 1000 waits for host{hung}" in status_text(status)
        await asyncio.sleep(150)
        for status in statuses(boards):
            assert status.round > 3
            assert (status.group.waits_for, left_out(status)) == ([], {f"host{hung}": "idle"})
        assert hosts.told(HostLeftOut) == [HostLeftOut(f"host{hung}", "idle")] * 3
        hanging.clear()
        await asyncio.sleep(20)
        assert [left_out(status) for status in statuses(boards)] == [{}] * 4
        await stop(hosts)

    run_virtual(scenario())


def test_the_rest_name_a_dead_member_without_which_they_cannot_go_on(tmp_path, boards):
    async def scenario():
        hosts = Hosts(3, tmp_path)
        for number in range(3):
            hosts.start(number, partial(for_ever, pause=5))
        await until(lambda: len(hosts.groups) == 3 and hosts.groups[0].step == 2)
        await hosts.kill(2)
        await asyncio.sleep(20)
        for status in statuses(boards, but="host2"):
            assert (status.state, status.group.waits_for, status.peers.may_fail) == ("waiting", ["host2"], -1)
            assert [row.title for row in status.troubles if row.kind == "missing"] == [
                "The run needs host2",
                "host2 is gone",
            ]
        await stop(hosts)

    run_virtual(scenario())
    assert group_status(tmp_path / "2").state == "stopped"


async def other_tree(group, number):
    await group.average(np.ones(3), weight=1)


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("delay", [0, 20], ids=["at the start", "later"])
@pytest.mark.parametrize(
    ("program", "options", "reason"),
    [
        (other_tree, {}, "tree"),
        (for_ever, {"masked": False}, "settings"),
        (for_ever, {"run": "other"}, "elsewhere"),
        (for_ever, {"policy": Policy(min_cohort=5)}, "policy"),
        (None, {}, "unlinked"),
    ],
    ids=["tree", "masked", "run", "policy", "never started"],
)
def test_the_others_name_a_listed_host_that_is_left_out(tmp_path, boards, program, options, reason, delay):
    async def scenario():
        hosts = Hosts(4, tmp_path, run="first", patience=1)  # or the first result would wait for all
        for number in range(3):
            hosts.start(number, for_ever)
        await asyncio.sleep(delay)
        if program is not None:
            hosts.start(3, program, **options)
        await asyncio.sleep(400 if reason == "elsewhere" else 100)
        for status in statuses(boards, but="host3"):
            assert (status.state, left_out(status)) == ("running", {"host3": reason})
            assert any("host3" in row.title for row in status.troubles)
        assert hosts.told(HostLeftOut).count(HostLeftOut("host3", reason)) == 3
        if program is not None and hosts.tasks[3].done():
            assert isinstance(hosts.tasks.pop(3).exception(), InvalidTree | ConfigError)
            hosts.start(3, for_ever)
            await asyncio.sleep(30)
            assert not any(left_out(status) for status in statuses(boards, but="host3"))
        await stop(hosts)

    run_virtual(scenario())


@short_of_hosts
def test_the_others_name_a_listed_node_that_runs_no_group():
    async def scenario():
        hosts = Hosts(4)
        async with hosts.node(3):
            for number in range(3):
                hosts.start(number, lambda group, _: group.sum(1))
            assert await hosts.outcomes() == [3] * 3
        assert hosts.told(HostLeftOut) == [HostLeftOut("host3", "outside")] * 3

    run_virtual(scenario())


@consenting
@pytest.mark.parametrize("seconds", [1, 5])
def test_the_others_hear_of_another_model_in_a_loop_of_rounds(seconds):
    async def program(group, number):
        await asyncio.sleep(number)
        async for round in group.rounds({"w": np.zeros(2 + (group.node.name == "host3"))}, 3):
            await asyncio.sleep(seconds)
            await round.average()

    hosts = Hosts(4)
    assert isinstance(run_virtual(hosts.run(program))[3], InvalidTree)
    assert hosts.told(HostLeftOut) == [HostLeftOut("host3", "tree")] * 3


def with_model_of(size):
    async def program(group, number):
        await asyncio.sleep(number)
        async for round in group.rounds({"w": np.zeros(size)}, 3):
            await asyncio.sleep(10)
            await round.average()

    return program


@pytest.mark.parametrize("delay", [0, 30])
def test_nobody_is_left_out_if_all_hosts_start_again_with_another_model(tmp_path, delay):
    async def scenario():
        unfinished = Hosts(4, tmp_path, run="first")
        for number in range(4):
            unfinished.start(number, with_model_of(2))
        await asyncio.sleep(20)
        await stop(unfinished)
        hosts = Hosts(4, tmp_path, run="first")
        for number in range(3):
            hosts.start(number, with_model_of(3))
        await asyncio.sleep(delay)
        hosts.start(3, with_model_of(3))
        assert all(isinstance(outcome, InvalidTree) for outcome in await hosts.outcomes())
        assert not hosts.told(HostLeftOut)

    run_virtual(scenario())


def test_the_others_hear_of_another_model_also_if_no_round_follows(tmp_path):
    async def program(group, number):
        if number:
            await asyncio.sleep(30)
        await with_model_of(2 if number else 3)(group, number)

    async def scenario():
        await Hosts(4, tmp_path, run="first").run(with_model_of(2))
        hosts = Hosts(4, tmp_path, run="first")
        await hosts.run(program)
        assert hosts.told(HostLeftOut) == [HostLeftOut("host0", "tree")] * 3

    run_virtual(scenario())


@consenting
def test_a_member_does_not_tell_that_it_refuses_a_sum_for_its_large_weight():
    async def scenario():
        hosts = Hosts(5, policy=Policy(require="secure-sum"))
        outcomes = await hosts.run(lambda group, number: group.average(1.0, 10**6 if number == 1 else 1))
        assert isinstance(outcomes[1], PolicyError)
        assert not hosts.told(HostLeftOut)

    run_virtual(scenario())


@short_of_hosts
def test_a_short_program_is_warned_of_a_host_that_never_came():
    async def scenario():
        hosts = Hosts(4)
        for number in range(3):
            hosts.start(number, lambda group, _: group.sum(1))
        assert await hosts.outcomes() == [3] * 3
        assert hosts.told(HostLeftOut) == [HostLeftOut("host3", "unlinked")] * 3

    run_virtual(scenario())


def test_a_healthy_group_without_folders_makes_no_status_and_sends_no_roll(boards, monkeypatch):
    rolls = []
    real = GroupRollCall._keep
    monkeypatch.setattr(
        GroupRollCall, "_keep", lambda call, roll, author: (rolls.append(roll), real(call, roll, author))
    )
    hosts = Hosts(4)
    assert run_virtual(hosts.run(three_rounds)) == [None] * 4
    assert rolls
    assert not any(roll.awaited or roll.idle or roll.strict for roll in rolls)
    assert not boards
    assert not hosts.troubles


def test_the_status_file_is_not_written_in_each_step(tmp_path, monkeypatch):
    writes = []
    real = Folder.store

    def store(folder, name, *content, durable=True):
        if name == watching.GROUP_STATUS:
            writes.append(durable)
        real(folder, name, *content, durable=durable)

    monkeypatch.setattr(Folder, "store", store)
    monkeypatch.setattr(saving, "time", type("Clock", (), {"monotonic": lambda: 0.0}))
    run_virtual(Hosts(3, tmp_path).run(three_rounds))
    assert writes == [False] * 6  # at the start and at the end


@pytest.mark.pairings
@pytest.mark.smoke
@pytest.mark.parametrize("has_file", [True, False], ids=["with a status", "as an earlier release has left it"])
@pytest.mark.parametrize("run", ["", "fold-1"])
def test_the_command_reads_the_folder_of_a_finished_member(tmp_path, capsys, run, has_file):
    run_virtual(Hosts(3, tmp_path, run=run).run(three_rounds))
    if not has_file:
        (tmp_path / "0" / watching.GROUP_STATUS).unlink()
    assert status_command([str(tmp_path / "0"), "--json"]) == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["state"], status["run"], status["round"], status["group"]["unit"]) == ("finished", run, 3, "round")
    assert status_command([str(tmp_path / "0")]) == 0
    assert "after 3 rounds" in capsys.readouterr().out


@short_of_hosts
@pytest.mark.smoke
def test_a_folder_does_not_silence_the_log_of_a_users_node(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("tests.peer_protocol.members.Log", lambda node: type("Nothing", (), {})())

    async def scenario():
        hosts = Hosts(4, tmp_path)
        for number in range(3):
            hosts.start(number, lambda group, _: group.sum(1))
        await hosts.outcomes()

    with caplog.at_level(logging.WARNING):
        run_virtual(scenario())
    assert caplog.text.count("host3 is missing") == 3


async def fetched(port: int, path: str, **headers: str) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session:
        while True:
            with suppress(aiohttp.ClientConnectionError):
                async with session.get(f"http://127.0.0.1:{port}{path}", headers=headers) as response:
                    return response.status, await response.text()
            await asyncio.sleep(0.05)


@pytest.mark.smoke
async def test_a_member_serves_its_pages_from_the_start_by_the_rules_of_a_course(
    tmp_path: Path, unused_tcp_port_factory
):
    ports = [unused_tcp_port_factory() for _ in range(3)]
    peers = [f"127.0.0.1:{port}" for port in ports]
    options = [{}, {"live_token": tmp_path / "token", "metrics_open": True}, {"metrics_off": True}]
    summed, seen = asyncio.Barrier(4), asyncio.Event()

    async def member(number):
        if number:
            await has_waited.wait()
        async with Group(peers=peers, listen=peers[number], run="first", **options[number]) as group:
            await group.sum(1)
            await summed.wait()
            await seen.wait()

    has_waited = asyncio.Event()

    async def reader():
        while (answer := await fetched(ports[0], "/healthz"))[0] != 200:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        health = json.loads(answer[1])
        assert (health["status"], health["state"], health["member"]) == ("ok", "starting", False)
        assert set(peers[1:]) <= set(health["waits_for"])
        has_waited.set()
        await summed.wait()
        status = json.loads((await fetched(ports[0], "/live/status"))[1])
        assert (status["run"], status["group"]["step"], status["state"]) == ("first", 1, "running")
        assert {each["name"] for each in status["members"]} == set(peers)
        assert status["group"]["leader"] in peers
        metrics = (await fetched(ports[0], "/metrics"))[1].splitlines()
        assert {"p2pfl_group_step 1.0", "p2pfl_group_members 3.0", "p2pfl_round 2.0"} <= set(metrics)
        proxied = {"X-Forwarded-For": "192.0.2.1"}
        token = (tmp_path / "token").read_text().strip()
        for port, path, headers, expected in (
            (ports[0], "/live", {}, 200),
            (ports[0], "/live/status", proxied, 404),
            (ports[0], "/metrics", proxied, 404),
            (ports[1], "/metrics", proxied, 200),
            (ports[1], "/live/status", {}, 401),
            (ports[1], f"/live/status?token={token}", proxied, 200),
            (ports[2], "/healthz", {}, 404),
            (ports[2], "/live/status", {}, 404),
        ):
            assert (await fetched(port, path, **headers))[0] == expected, (port, path)
        seen.set()

    await all_of(reader(), *map(member, range(3)))


@pytest.mark.smoke
async def test_a_member_on_a_users_node_serves_its_pages_on_a_port_of_their_own(unused_tcp_port):
    async with Hosts(1).node(0) as node, Group(node, peers="host0", metrics_listen=f":{unused_tcp_port}"):
        code, body = await fetched(unused_tcp_port, "/healthz")
    assert (code, json.loads(body)["leader"]) == (200, "host0")
    with pytest.raises(ConnectionError):
        await asyncio.open_connection("127.0.0.1", unused_tcp_port)


def test_a_member_without_a_port_loads_no_web_library(tmp_path):
    script = """
import sys, p2pfl
async def main():
    async with p2pfl.Node(transport=p2pfl.MemoryNetwork().transport(), listen="a") as node:
        async with p2pfl.Group(node, peers="a", masked=False, folder=sys.argv[1]) as group:
            await group.sum(1)
p2pfl.run_virtual(main())
assert not {"aiohttp", "prometheus_client", "torch", "p2pfl.course.config"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", script, str(tmp_path)], check=True, timeout=100)
    assert (tmp_path / watching.GROUP_STATUS).exists()


async def test_members_with_one_strict_policy_only_wait_for_a_further_one():
    async def add(group, number):
        return await group.sum(1)

    hosts = Hosts(4, policy=Policy(min_cohort=3))
    for number in range(3):
        hosts.start(number, add)
    await asyncio.sleep(50)
    hosts.start(3, add)
    assert await hosts.outcomes() == [4] * 4
    assert not [event for event in hosts.told(HostLeftOut) if event.reason == "policy"]


async def test_the_status_of_an_endless_loop_is_saved_after_a_restart_too(tmp_path, boards, monkeypatch):
    async def program(group, number):
        async for round in group.rounds(0.0):
            await asyncio.sleep(1)
            await round.average()

    monkeypatch.setattr("p2pfl.host.monitoring.saving.time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, program)
    await asyncio.sleep(10)
    await hosts.kill(3)
    hosts.start(3, program)
    await asyncio.sleep(20)
    saved = json.loads((tmp_path / "3" / "group.status").read_text())
    await stop(hosts)
    assert (saved["state"], saved.get("rounds"), saved.get("ends")) == ("running", None, None)
    assert saved["round"] > 20


@consenting
async def test_all_show_a_wait_for_listed_hosts_and_then_who_trusts_the_leader(tmp_path, boards):
    hosts = Hosts(3, tmp_path)
    for number in range(5):
        hosts.start(number, for_ever)
    await asyncio.sleep(50)
    margins = {status.name: status.peers.may_fail for status in statuses(boards)}
    assert margins["host0"] == 0
    await hosts.kill(2)
    await asyncio.sleep(100)
    for status in statuses(boards, but="host2"):
        assert status.state == "waiting" and "host2, for up to ten minutes" in status_text(status)
    await asyncio.sleep(600)
    for status in statuses(boards, but="host2"):
        assert (status.state, status.group.waits_for) == ("running", [])
        assert ("as far as sums show it" in status_text(status)) == (status.name in ("host3", "host4"))
    await stop(hosts)


async def test_the_margin_counts_the_members_that_the_policy_needs(tmp_path, boards):
    hosts = Hosts(4, tmp_path, policy=Policy(require="secure-sum"))
    for number in range(4):
        hosts.start(number, for_ever)
    await asyncio.sleep(20)
    assert [status.peers.may_fail for status in statuses(boards)] == [0] * 4
    await hosts.kill(3)
    await asyncio.sleep(60)
    for status in statuses(boards, but="host3"):
        assert (status.state, status.group.waits_for) == ("waiting", ["host3"])
    await stop(hosts)


async def test_a_member_shows_that_it_has_consented(tmp_path, boards):
    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, for_ever, may_be_left_out=number == 0)
    await asyncio.sleep(20)
    details = [status.privacy.readers.detail for status in statuses(boards)]
    assert ["This site has consented" in detail for detail in details] == [True] + [False] * 3
    await stop(hosts)


@pytest.mark.slow
@pytest.mark.parametrize("consents", [True, False])
async def test_a_site_that_retires_from_an_endless_loop_is_no_trouble(consents, boards, tmp_path):
    async def endless(group, number):
        async for round in group.rounds({"w": np.zeros(2)}):
            await asyncio.sleep(10)
            round.state["w"] += 1
            await round.average()

    hosts = Hosts(4, tmp_path, may_be_left_out=consents)
    for number in range(4):
        hosts.start(number, endless)
    await asyncio.sleep(25)
    await hosts.kill(3)
    await asyncio.sleep(12)
    for status in statuses(boards, but="host3"):
        assert (status.troubles == []) == consents
    await stop(hosts)
