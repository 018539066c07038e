"""The output of a group's own node when nobody has set up logging."""

from __future__ import annotations

import asyncio

import pytest

from p2pfl import MemoryNetwork, Node, PeerLost, PeerRefused, PeerUnreached, Waiting
from p2pfl.group.quiet_log import QuietLog
from p2pfl.node.events import UpdateMissing
from tests.group.members import Hosts, until


def log_of(*, is_member):
    node = Node(transport=MemoryNetwork().transport("here"))
    node.dialler.answered["north"] = "id"
    return QuietLog(node, ["north"], lambda: is_member)


@pytest.mark.parametrize(("is_member", "times"), [(False, [10, 20, 40, 80, 160]), (True, [60, 120])])
def test_a_long_wait_is_told_ever_less_often_and_its_cause_once(is_member, times, caplog):
    log = log_of(is_member=is_member)
    for seconds in range(5, 200, 5):
        log.push(PeerUnreached("north", "refused", 1.0))
        log.push(PeerUnreached("unlisted", "refused", 1.0))
        log.push(Waiting("north", seconds))
    first, *later = (f"waiting for north ({seconds} s)" for seconds in times)
    assert caplog.messages == [first, "no link to north: refused", *later]


def test_a_cause_from_before_a_link_is_not_told(caplog):
    log = log_of(is_member=True)
    for event in (PeerUnreached("north", "refused", 1.0), PeerLost("id", "silent"), Waiting("north", 60)):
        log.push(event)
    assert caplog.messages == ["waiting for north (60 s)"]


def test_each_reason_for_a_refusal_is_told_once(caplog):
    log = log_of(is_member=True)
    for reason in ("key", "key", "version", "key"):
        log.push(PeerRefused("south", reason))
    assert caplog.messages == ["turned south away: key", "turned south away: version"]


def test_a_lost_update_is_no_warning_but_an_unusable_one_is(caplog):
    log = log_of(is_member=True)
    log.push(UpdateMissing(1, "north", "it has died", "lost"))
    log.push(unusable := UpdateMissing(1, "north", "it is malformed", "unusable"))
    assert caplog.messages == [str(unusable)]


@pytest.mark.slow
async def test_deaths_and_returns_during_a_sum_print_nothing(tmp_path, caplog):
    async def program(group, number):
        group.node.observe(QuietLog(group.node, hosts.addresses, lambda: True))
        while True:
            await group.average(1.0)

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
    assert caplog.messages == []
