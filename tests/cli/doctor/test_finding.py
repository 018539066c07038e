"""What stands in the way, from what answered. Real links that fail in these ways are in test_doctor.py."""

from unittest.mock import Mock

import aiohttp
import pytest

from p2pfl.cli.doctor.finding import Finding, Problem, trouble_of_dial, trouble_of_knocks, trouble_of_link
from p2pfl.cli.doctor.reach import Knock, TcpResult
from p2pfl.errors import (
    ConfigError,
    HandshakeFailed,
    LinkError,
    LinkRefused,
    LinkToSelf,
    LinkTruncated,
    PeerUnreachable,
    UntrustedPeer,
    VersionMismatch,
)
from p2pfl.node.diagnostics.probe import Description, Software

OPEN, REFUSED, SILENT, NO_ROUTE = (Knock("10.0.0.1", answer) for answer in TcpResult)


@pytest.mark.parametrize(
    ("knocks", "trouble"),
    [
        ([], Problem.NAME),
        ([REFUSED, OPEN], None),
        ([NO_ROUTE, REFUSED, SILENT], Problem.REFUSED),
        ([NO_ROUTE, SILENT], Problem.SILENT),
        ([NO_ROUTE], Problem.NO_ROUTE),
    ],
)
def test_the_answer_that_says_most_counts(knocks: list[Knock], trouble: Problem | None) -> None:
    assert trouble_of_knocks(knocks) is trouble


@pytest.mark.parametrize(
    ("error", "trouble"),
    [
        (ConfigError("x"), Problem.ADDRESS),
        (UntrustedPeer("x"), Problem.UNTRUSTED),
        (VersionMismatch("x"), Problem.VERSION),
        (HandshakeFailed("x"), Problem.NETWORK),
        (HandshakeFailed("aaa answers, but bbbbbbbbbb was expected", expected="bbbbbbbbbbcc"), Problem.OTHER),
        (
            UntrustedPeer("aaa answers at memory:x, where bbbbbbbbbbcc was expected", expected="bbbbbbbbbbcc"),
            Problem.OTHER,
        ),
        (LinkToSelf("x"), Problem.SELF),
        (LinkRefused("x"), Problem.FULL),
        (PeerUnreachable("x"), Problem.SILENT),
        (LinkTruncated("x"), Problem.LOST),
    ],
)
def test_kinds_of_errors(error: LinkError, trouble: Problem) -> None:
    assert trouble_of_dial(error, "bbbbbbbbbbcc") is trouble


def test_a_node_that_takes_links_from_its_own_machine_only_does_not_trust_us() -> None:
    error = HandshakeFailed("x")
    error.__cause__ = aiohttp.WSServerHandshakeError(Mock(), (), status=403)
    assert trouble_of_dial(error, None) is Problem.TURNED_AWAY


def test_who_ends_a_good_link_in_its_first_moment_does_not_trust_us() -> None:
    assert trouble_of_link(HandshakeFailed("x")) is Problem.TURNED_AWAY
    assert trouble_of_link(LinkRefused("x")) is Problem.FULL
    assert trouble_of_link(LinkTruncated("x")) is Problem.LOST


def test_labels() -> None:
    finding = Finding("hub:7700")
    assert finding.label == "hub:7700"
    finding.peer_id = "abcdefghijklmno"
    assert finding.label == "(abcdefghij) at hub:7700"
    finding.description = Description(Software("", "", "", "", ""), "north", None, (), "", None)
    assert finding.label == "north (abcdefghij) at hub:7700"
    assert Finding("", "abcdefghijklmno").label == "(abcdefghij)"
