"""`p2pfl.join(roles=...)`: roles of the program on hosts, and what the guard of a host lets them send."""

from __future__ import annotations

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
from p2pfl.app.host.joining.policy_check import PolicyCheck
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.app.policy.rules import SiteFacts
from p2pfl.app.policy.terms import Terms
from p2pfl.app.terminal.console import Display
from p2pfl.journal.sent import kind_of
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.wire.codec import Body, encode
from tests.end_to_end.process import free_port

PAGE = Path(__file__).parents[3] / "docs/how-to/extending.md"


class Weights(Message, reveals=Reveals.UPDATE):
    values: list[float]


@pytest.mark.costly
@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize("name", ["dpsgd", "fedavg"])
async def test_the_role_of_the_manual_runs_in_a_simulation_and_on_hosts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """The host in seat 2 lacks the role. With a server, the clients have no course file, and need no other roles."""
    monkeypatch.chdir(tmp_path)
    [code] = [each for each in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL) if "LoadMeter" in each]
    page: dict[str, Any] = {"__name__": __name__}
    exec(compile(code, "page", "exec", dont_inherit=True), page)
    meters: dict[int, Any] = {}

    def roles(seat: int) -> list[object]:
        [meters[seat]] = made = page["roles"](seat)
        return made

    (tmp_path / "course.toml").write_text(f'[course]\nname = "{name}"\nrounds = 2\n[topology]\nn = 3\n')
    await p2pfl.simulate("course.toml", settings={"data.source": "digits", "network.latency_ms": 100}, roles=roles)
    assert meters[0].loads.keys() == {1, 2}
    meters.clear()
    peers = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    async def site(seat: int) -> Path:
        own: dict[str, Any] = {"identity": f"{seat}.key", "runs": f"{seat}", "privacy_ledgers": f"{seat}/ledgers"}
        own |= {"listen": peers[seat], "roles": (roles, roles, None)[seat]}
        if name == "dpsgd" or seat == 0:
            own["course"] = "course.toml"
        known = peers[:1] if name == "fedavg" and seat == 0 else peers
        async with p2pfl.join(known, nn.Linear(1, 1), **own) as rounds:
            assert rounds.seat == seat
            async for round in rounds:
                await until(lambda: 1 in meters and 0 in meters[1].loads and 1 in meters[0].loads)
                round.done(20)
        return rounds.folder

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        folders = {seat: group.create_task(site(seat)) for seat in (2, 1, 0)}
    for seat, folder in folders.items():
        sent = {json.loads(line)["what"] for line in (folder.result() / "sent.jsonl").read_text().splitlines()}
        assert ("message Load" in sent) == (seat != 2)


@pytest.mark.slow
@pytest.mark.sockets
def test_the_loop_raises_the_error_of_a_role(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken:
        async def run(self, node: Node) -> None:
            raise KeyError("battery")

    monkeypatch.chdir(tmp_path)
    Path("course.toml").write_text('[course]\nname = "dpsgd"\n[topology]\nn = 3\n')
    own: dict[str, Any] = {"course": "course.toml", "listen": "127.0.0.1:0", "privacy_ledgers": "ledgers"}
    with pytest.raises(KeyError, match=r"Broken\.run at seat 0"):
        for round in p2pfl.join(model=nn.Linear(1, 1), roles=lambda seat: [Broken()], **own):
            round.done(20)


async def until(holds: Callable[[], bool]) -> None:
    while not holds():  # noqa: ASYNC110 - other threads make it true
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
