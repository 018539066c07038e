"""Roles of the program in a simulation and on hosts, and what the guard of a host lets them send."""

import asyncio
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pfl
from p2pfl import Message, MessageError, Node, Reveals
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.policy.terms import Terms
from p2pfl.journal.sent import kind_of
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.terminal.console import Display
from p2pfl.wire.codec import Body, encode
from tests.peer_protocol.members import all_of
from tests.script.course_backend.stars import star

PAGE = Path(__file__).parents[3] / "docs/how-to/extending.md"


class Weights(Message, reveals=Reveals.UPDATE):
    values: list[float]


@pytest.mark.slow
@pytest.mark.sockets
async def test_the_role_of_the_manual_runs_in_a_simulation_and_on_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host in seat 2 lacks the role."""
    monkeypatch.chdir(tmp_path)
    [code] = [each for each in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL) if "LoadMeter" in each]
    page: dict[str, Any] = {"__name__": __name__}
    exec(compile(code, "page", "exec", dont_inherit=True), page)
    meters: dict[int, Any] = {}

    def roles(seat: int) -> list[object]:
        [meters[seat]] = made = page["roles"](seat)
        return made

    (tmp_path / "course.toml").write_text('[course]\nname = "fedavg"\nrounds = 2\n[topology]\nn = 3\n')
    await p2pfl.simulate("course.toml", settings={"data.source": "digits", "network.latency_ms": 100}, roles=roles)
    assert meters[0].loads.keys() == {1, 2}
    meters.clear()

    async def site(group: p2pfl.Group) -> None:
        async with group:
            async for round in group.rounds(model := nn.Linear(1, 1), 2):
                await until(lambda: 0 in meters[1].loads and 1 in meters[0].loads)
                model.bias.data += 1
                await round.average(20)

    await all_of(*map(site, star(tmp_path, 3, own={seat: {"roles": roles(seat)} for seat in (0, 1)})))
    for seat in range(3):
        assert ("message Load" in kinds_sent(tmp_path / f"state-{seat}")) == (seat != 2)


def kinds_sent(folder: Path) -> set[str]:
    lines = (line for file in folder.rglob("sent.jsonl") for line in file.read_text().splitlines())
    return {json.loads(line)["what"] for line in lines}


async def until(holds: Callable[[], bool]) -> None:
    while not holds():  # noqa: ASYNC110 - the roles tell nobody of a change
        await asyncio.sleep(0.02)


def guard(*, has_own_roles: bool, **policy: Any) -> Callable[[str, Body], None]:
    """The guard of a host in a course with secure aggregation."""
    node = Node(transport=MemoryNetwork().transport())
    check = PolicyCheck(node, SiteOptions(**policy), Display(as_json=False, total=1), has_own_roles=has_own_roles)
    tables = {"course": {"name": "fedavg", "privacy": "secagg+consistency"}, "topology": {"n": 6}}
    check.check(Terms(tables), SiteFacts(seat=1))
    return node.dispatch.release


def test_a_role_may_send_a_kind_that_the_course_lacks_unless_the_policy_requires_protection() -> None:
    own = encode(Weights([1.0]))
    guard(has_own_roles=True)("peer", own)
    assert kind_of(own) == Reveals.UPDATE.value, "it is recorded, although it has no tensors"
    of_course = Body("Update", b"{}", (), (), Reveals.UPDATE)
    for release, body in (
        (guard(has_own_roles=True), of_course),
        (guard(has_own_roles=False), own),
        (guard(has_own_roles=True, require="secure-sum"), own),
    ):
        with pytest.raises(MessageError):
            release("peer", body)
