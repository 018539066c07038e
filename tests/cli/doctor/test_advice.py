"""Every sentence that the doctor has, with what provokes it. That real links provoke it is seen in test_doctor.py."""

from typing import Any

import pytest

from p2pfl.cli.doctor.advice import Here, advise, megabits, usual_course
from p2pfl.cli.doctor.finding import Finding, Problem
from p2pfl.cli.doctor.reach import Knock, TcpResult
from p2pfl.node.diagnostics.probe import Description, Software

OURS = Software("0.1.0", "1", "3.11.7", "2.13.0", "Linux")
HERE = Here("me-in-full", OURS, "course-of-all")
V4, V6 = Knock("10.0.0.1", TcpResult.OPEN), Knock("fd00::1", TcpResult.REFUSED)


def described(software: Software = OURS, course: str = "course-of-all", model_bytes: int | None = None) -> Description:
    return Description(software, "north", 0, ("ws://north:7700/p2pfl/v1",), course, model_bytes)


def healthy(**changes: Any) -> Finding:
    facts: dict[str, Any] = {
        "address": "north:7700", "peer_id": "abcdefghijkl", "knocks": (V4,), "suite": "Noise", "trust": "open",
        "description": described(), "rtt_seconds": 0.01, "clock_offset_seconds": 0.1, "down": 1e7, "up": 1e7,
    }  # fmt: skip
    return Finding(**facts | changes)


def test_of_a_healthy_peer_there_is_nothing_to_say() -> None:
    assert advise(healthy(), HERE) == []
    assert advise(healthy(dialled_back="reached"), HERE) == []


TROUBLES = {
    Problem.NO_DOOR: "start it with --listen",
    Problem.ADDRESS: "correct its --listen",
    Problem.NAME: "the name north does not resolve on this host",
    Problem.REFUSED: "on port 7700; correct the port, or start the node there with --listen 0.0.0.0:7700",
    Problem.SILENT: "open TCP port 7700 there",
    Problem.NO_ROUTE: "check the network",
    Problem.TLS: "with --tls-ca",
    Problem.PROXY: "hosts.md",
    Problem.STRANGER: "correct the port, or write wss://",
    Problem.NETWORK: "use the same --network and --network-key",
    Problem.OTHER: "a node with another identity answers",
    Problem.UNTRUSTED: "this host does not trust it: because",
    Problem.TURNED_AWAY: "add me-in-full to its --allow",
    Problem.VERSION: ": because",
    Problem.SELF: "use another --identity",
    Problem.FULL: "try again in a minute",
    Problem.LOST: "read the log there",
}


@pytest.mark.parametrize("trouble", Problem)
def test_every_trouble_has_a_mend(trouble: Problem) -> None:
    (advice,) = advise(Finding("north:7700", "abcdefghijkl", trouble, "because", (V4,)), HERE)
    assert TROUBLES[trouble] in advice.sentence
    assert "(abcdefghij)" in advice.sentence
    assert "\n" not in advice.sentence
    assert advice.wrong is (trouble is not Problem.NO_DOOR)


@pytest.mark.parametrize("address", ["north:7700", "ws://north:7700", "wss://north:7700/path"])
def test_host_and_port_are_named_however_the_address_is_written(address: str) -> None:
    (advice,) = advise(Finding(address, trouble=Problem.NAME), HERE)
    assert "the name north does" in advice.sentence


def test_without_ipv6() -> None:
    (advice,) = advise(Finding("[fd00::1]:7700", trouble=Problem.NO_ROUTE, knocks=(V6,)), HERE)
    assert "no IPv6 route to it; use its IPv4 address" in advice.sentence


OLD, OTHER_TORCH = Software("0.0.9", "1", "3.12", "2.13.0", "Mac"), Software("0.1.0", "1", "3.11", "2.10", "Linux")
WRONG = {
    "runs the course another-, not course-o; start it": {"description": described(course="another-course")},
    "is 31 s ahead of this host's; run NTP on both": {"clock_offset_seconds": 31.0},
    "is 40 s behind this host's": {"clock_offset_seconds": -40.0},
    "announces the address ws://inside:1, which does not work from here (unknown name)": {
        "astray": {"ws://inside:1": "unknown name"}
    },
    "cannot dial this host at the port of --listen; open the port in the firewall": {"dialled_back": "unreached"},
    "the link was lost": {"trouble": Problem.LOST},
}
WORTH_KNOWING = {
    "runs p2pfl 0.0.9, this host 0.1.0": {"description": described(OLD)},
    "has torch 2.10, this host 2.13.0": {"description": described(OTHER_TORCH)},
    "the line from north (abcdefghij) at north:7700 carries 0.4 Mbit/s, so 1 MB takes 20 s one way": {"down": 5e4},
    "the line to north (abcdefghij) at north:7700 carries 0.4 Mbit/s": {"up": 5e4},
    "the course's model of 40.0 MB takes 40 s one way": {"description": described(model_bytes=40_000_000), "up": 1e6},
    "the measurement of the bandwidth is incomplete": {"up": None},
    "cannot test connections back to this host at the moment": {"dialled_back": "busy"},
    "the name also has IPv6 addresses, where nothing answers": {"knocks": (V6, V4)},
    "answers no probes": {"description": None, "rtt_seconds": None, "error": "nothing here handles"},
    "is the same node as hub:7700": {"twin": "hub:7700"},
}


@pytest.mark.parametrize("sentence", [*WRONG, *WORTH_KNOWING])
def test_one_thing_that_is_amiss_is_one_sentence(sentence: str) -> None:
    (advice,) = advise(healthy(**(WRONG | WORTH_KNOWING)[sentence]), HERE)
    assert sentence in advice.sentence
    assert "\n" not in advice.sentence
    assert advice.wrong is (sentence in WRONG)


@pytest.mark.parametrize(
    "changes",
    [
        {"clock_offset_seconds": 29.0},
        {"knocks": (Knock("127.0.0.1", TcpResult.OPEN), Knock("::1", TcpResult.REFUSED))},  # localhost
        {"description": described(course="")},  # it has none yet
        {"description": described(model_bytes=1000), "up": 5e4},  # a small model on a slow line
        {"down": None, "up": None, "rtt_seconds": None},  # not asked
    ],
)
def test_what_is_no_trouble(changes: dict[str, Any]) -> None:
    assert advise(healthy(**changes), HERE) == []


def test_without_a_course_of_ours_all_are_right() -> None:
    assert advise(healthy(description=described(course="any")), Here("me", OURS)) == []


def test_the_usual_course_is_that_of_most() -> None:
    courses = ["b", "", "a", "", "", "a"]
    findings = [healthy(description=described(course=course)) for course in courses]
    assert usual_course([Finding("x"), *findings]) == "a"
    assert usual_course(findings[:3]) == "b"
    assert usual_course([Finding("x")]) == ""


def test_megabits() -> None:
    assert [megabits(rate) for rate in (1e9, 2e5, 12_000.0, 500.0)] == ["8000", "1.6", "0.096", "0.004"]
