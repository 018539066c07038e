"""The output of a group's own node when nobody has set up logging."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from p2pfl import Group, MemoryNetwork, Node, PeerLost, PeerRefused, PeerUnreached, Waiting
from p2pfl.node.events import Note, UpdateMissing
from p2pfl.peer_protocol.member import quiet_log
from p2pfl.peer_protocol.member.quiet_log import QuietLog
from p2pfl.peer_protocol.status.notices import ModelShared, ResultIncomplete
from tests.peer_protocol.members import Hosts, all_of, consenting, until

pytestmark = pytest.mark.usefixtures("one_thread")

REFUSED = PeerUnreached("north", "refused", 1.0, fault="refused")


def lacking(call, name):
    return ResultIncomplete(call, (name,)).sentence


def log_of(*, is_member):
    node = Node(transport=MemoryNetwork().transport("here"))
    node.dialler.answered["north"] = "id"
    return QuietLog(node, ["north"], lambda: is_member)


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(quiet_log, "sys", SimpleNamespace(stderr=SimpleNamespace(isatty=lambda: True)))


async def push(log, *events):
    for event in events:
        log.push(event)
    await asyncio.sleep(0)


@pytest.mark.parametrize(("is_member", "times"), [(False, [10, 20, 40, 80, 160]), (True, [60, 120])])
async def test_a_long_wait_is_told_ever_less_often_and_its_cause_once(is_member, times, caplog):
    log = log_of(is_member=is_member)
    wrong_key = PeerUnreached("north", "wrong key", 1.0)
    for seconds in range(5, 200, 5):
        await push(log, wrong_key, PeerUnreached("unlisted", "wrong key", 1.0), Waiting("north", seconds))
    first, *later = (f"waiting for north ({seconds} s)" for seconds in times)
    assert caplog.messages == [first, str(wrong_key), *later]


async def test_a_wait_is_a_note_until_it_is_very_long_or_a_peer_is_lost(caplog):
    log = log_of(is_member=False)
    await push(log, REFUSED, Waiting("north", 300))
    await push(log, Waiting("north", 600))
    await push(log, PeerLost("id", "silent"), Waiting("south", 10))
    assert [each.levelname for each in caplog.records] == ["INFO", "WARNING", "WARNING"]


@pytest.mark.parametrize(("level", "shown"), [(logging.WARNING, "note: hello\n"), (logging.ERROR, "")])
async def test_a_note_is_shown_wherever_a_warning_would_be(level, shown, monkeypatch, caplog, capsys):
    caplog.set_level(level, quiet_log.log.name)
    monkeypatch.setattr(quiet_log.log, "propagate", False)  # as without any setup of logging
    await push(log_of(is_member=True), Note("hello"))
    assert capsys.readouterr().err == shown


async def test_a_cause_from_before_a_link_is_not_told(caplog):
    log = log_of(is_member=True)
    await push(log, PeerUnreached("north", "wrong key", 1.0), REFUSED, PeerLost("id", "silent"), Waiting("north", 60))
    assert caplog.messages == ["waiting for north (60 s)"]


@pytest.mark.usefixtures("terminal")
async def test_a_terminal_shows_the_first_report_in_one_line(caplog):
    await push(log_of(is_member=False), REFUSED, Waiting("a leader", 6), Waiting("north", 5))
    assert caplog.messages == ["waiting for north, and for a leader (connection refused; 6 s)"]


@pytest.mark.usefixtures("terminal")
async def test_a_terminal_shows_a_members_short_wait_only_after_a_loss(caplog):
    log = log_of(is_member=True)
    await push(log, Waiting("the result", 5))
    assert caplog.messages == []
    await push(log, PeerLost("id", "silent"), Waiting("the result", 6))
    assert caplog.messages == ["waiting for the result (6 s)"]


@pytest.mark.usefixtures("terminal")
async def test_a_terminal_shows_a_death_and_a_return_but_no_goodbye(caplog):
    network = MemoryNetwork()
    node = Node(transport=network.transport("here"), listen="here")
    node.observe(QuietLog(node, [], lambda: True))
    async with node, Node(transport=network.transport("id"), peers="here", name="north", seat=1):
        await asyncio.sleep(1)
        network.cut("here", "id")
        await asyncio.sleep(30)
    assert [line.partition(":")[0] for line in caplog.messages] == ["north is gone", "north is back"]


async def test_each_reason_for_a_refusal_is_told_once(caplog):
    log = log_of(is_member=True)
    for reason in ("key", "key", "version", "key"):
        log.push(PeerRefused("south", reason))
    assert caplog.messages == ["turned south away: key", "turned south away: version"]


async def test_a_lost_update_is_no_warning_but_an_unusable_one_is(caplog):
    log = log_of(is_member=True)
    log.push(UpdateMissing(1, "north", "it has died", "lost"))
    log.push(unusable := UpdateMissing(1, "north", "it is malformed", "unusable"))
    assert caplog.messages == [str(unusable)]


@consenting
@pytest.mark.slow
async def test_deaths_and_returns_during_a_sum_print_only_what_it_lacks_and_reveals(tmp_path, caplog):
    async def program(group, number):
        group.node.observe(QuietLog(group.node, hosts.addresses, lambda: True))
        while True:
            await group.average(1.0, weight=1)

    hosts = Hosts(4, tmp_path, latency=0.05)
    for number in range(4):
        hosts.start(number, program)
    for victim, moment in (("leader", 0.25), ("follower", 0.25), ("leader", 0.65)):
        await until(
            lambda: len(hosts.groups) == 4 and all(len(each.contributors) == 4 for each in hosts.groups.values())
        )
        await asyncio.sleep(moment)
        dead = hosts.leader if victim == "leader" else (hosts.leader + 1) % 4
        await hosts.kill(dead)
        del hosts.groups[dead]
        await asyncio.sleep(1)
        hosts.start(dead, program)
    for number in range(4):
        await hosts.kill(number)
    lacks = [lacking("group.average", f"host{number}") for number in range(4)]
    assert set(caplog.messages) <= set(lacks)


@pytest.mark.slow
@pytest.mark.usefixtures("terminal")
async def test_a_terminal_names_a_slow_member_once_and_one_that_hangs_within_seconds(caplog):
    network = MemoryNetwork()
    names = list("abc")
    told = []

    async def member(name):
        async with Node(transport=network.transport(), listen=name) as node, Group(node, peers=names) as group:
            await group.sum(1)
            for seconds in (12, 12, 12, 50) if name == "c" else (0, 0, 0, 0):
                if name == "c":
                    caplog.clear()
                await asyncio.sleep(seconds)
                if name == "c":
                    told.append(caplog.messages)
                await group.sum(1)

    await all_of(*map(member, names), seconds=300)
    assert [len(lines) for lines in told] == [2, 0, 0, 2]
    assert all("for c to call" in line or "for c, and so" in line for line in told[0] + told[3])


@consenting
@pytest.mark.slow
async def test_outside_a_terminal_only_a_death_without_a_restart_is_told(caplog):
    network = MemoryNetwork()
    names = list("abcd")

    async def member(name):
        node = nodes[name] = Node(transport=network.transport(), listen=name)
        async with node, Group(node, peers=names, may_be_left_out=True) as group:
            while True:
                await group.sum(1)
                await asyncio.sleep(10)

    nodes = {}
    tasks = [asyncio.create_task(member(name)) for name in names]
    await asyncio.sleep(15)
    network.take_offline(nodes["d"].id)
    tasks.pop().cancel()
    await asyncio.sleep(50)
    assert caplog.messages == [lacking("group.sum", "d")] * 3
    caplog.clear()
    await asyncio.sleep(100)
    assert [line.partition(":")[0] for line in caplog.messages] == ["d is gone"] * 3
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def test_outside_a_terminal_a_long_wait_is_told_only_until_it_is_usual(caplog):
    log = log_of(is_member=True)
    told = []
    for length in (100, 10, 100, 300):
        caplog.clear()
        await asyncio.sleep(70)
        for seconds in range(5, length + 1, 5):
            await asyncio.sleep(5)
            await push(log, Waiting("north", seconds))
        told.append(caplog.messages)
    assert told == [["waiting for north (60 s)"], [], [], ["waiting for north (210 s)"]]


@pytest.mark.parametrize("is_terminal", [True, False])
async def test_only_a_terminal_shows_what_is_shared(monkeypatch, is_terminal):
    written = []
    stderr = SimpleNamespace(isatty=lambda: is_terminal, write=written.append)
    monkeypatch.setattr(quiet_log, "sys", SimpleNamespace(stderr=stderr))
    monkeypatch.setattr(quiet_log.log, "hasHandlers", lambda: False)
    await push(log_of(is_member=True), line := ModelShared(1000, 0, 0, 4000))
    assert written == [f"{line}\n"] * is_terminal
