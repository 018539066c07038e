"""The sites of a method on tables need no link through their author."""

from pathlib import Path

import pytest

from p2pfl.course.hosting import enrolment
from tests.course.hosting.kit import Sites, course, patients

pytestmark = pytest.mark.slow


@pytest.mark.smoke
@pytest.mark.parametrize("family", ["full", "star"])
async def test_only_peers_open_a_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str) -> None:
    opened = []

    async def open_port(node, *_):
        opened.append(node.name)

    monkeypatch.setattr(enrolment, "open_port", open_port)
    table = patients(tmp_path / "rows.csv")
    sites = Sites(tmp_path, course(table, course={"name": "statistics"}, topology={"family": family}), single_rows=True)
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.found(hub)
        await sites.enrol(a, table)
    assert ("a" in opened) == (family == "full")
