"""The port of a node in an open course."""

from pathlib import Path
from typing import Any

import pytest

from p2pfl.course.hosting.node_process.newcomer_port import join_lines, open_port
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.shape import CourseShape
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]


async def opened(folder: Path, source: str = "digits", **given: Any) -> tuple[list[str], list[str]]:
    """The commands with which others join through a new node, and its remarks."""
    options, said = ProcessOptions(**given), list[str]()
    async with Node() as node:
        await open_port(node, options, Journal(Folder(folder), "run"), said.append)
        return join_lines(node, options, CourseShape({"data": {"source": source}})), said


@pytest.mark.parametrize("privacy", ["plain", "secagg"])
async def test_the_command_has_the_consent_that_an_open_masked_course_needs(privacy: str) -> None:
    shape = CourseShape({"course": {"name": "fedavg", "privacy": privacy}, "topology": {"open": True}})
    async with Node(listen="127.0.0.1:0") as node:
        (command,) = join_lines(node, ProcessOptions(), shape)
    assert command.endswith("--may-be-left-out") == (privacy != "plain")


async def test_a_restarted_node_has_its_port_again(tmp_path: Path) -> None:
    (command,), said = await opened(tmp_path, peers=(":7700",))
    assert "--peers ws://127.0.0.1:" in command and not said
    assert await opened(tmp_path, peers=(":7700",)) == ([command], [])


async def test_others_are_told_to_name_their_own_data(tmp_path: Path) -> None:
    for source, needs_data in (("digits", False), ("patients.csv", True)):
        (command,), _ = await opened(tmp_path, source, peers=(":7700",))
        assert ("--data" in command) == needs_data


@pytest.mark.parametrize(
    ("given", "cause"), [({"peers": (":7700",), "dial_only": True}, "--dial-only"), ({"peers": ("far:7700",)}, "trust")]
)
async def test_a_node_that_only_dials_is_told_why(tmp_path: Path, given: dict[str, Any], cause: str) -> None:
    commands, (remark,) = await opened(tmp_path, **given)
    assert not commands and cause in remark


async def test_others_are_given_a_whole_list_of_hosts(tmp_path: Path) -> None:
    (command,), _ = await opened(tmp_path, peers=(":7700", ":7701", ":7702"))
    assert "--peers :7700 :7701 :7702" in command
