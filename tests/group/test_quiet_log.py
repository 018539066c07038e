"""The output of a group's own node when nobody has set up logging."""

from __future__ import annotations

import pytest

from p2pfl import MemoryNetwork, Node, PeerLost, PeerRefused, PeerUnreached, Waiting
from p2pfl.group.quiet_log import QuietLog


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
