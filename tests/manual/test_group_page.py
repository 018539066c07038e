"""The programs of docs/how-to/group.md run as they stand there."""

from __future__ import annotations

import asyncio
from functools import cache
from typing import Any

import pytest
import torch
from aiohttp import web

import p2pfl
from tests.end_to_end.process import free_port
from tests.group.members import Hosts, all_of
from tests.manual.test_docs import blocks

*DEFINITIONS, IN_ONE_PROCESS = blocks("docs/how-to/group.md", "python")


@cache
def page() -> dict[str, Any]:
    names: dict[str, Any] = {}
    exec(compile("\n".join(DEFINITIONS), "group.md", "exec", dont_inherit=True), names)
    return names


def tied_model() -> torch.nn.Module:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))
    model[2].weight = model[0].weight
    torch.nn.init.zeros_(model[0].weight)
    return model


def adding(amount: float) -> Any:
    return lambda model: model[0].weight.data.add_(amount)


def test_the_first_page_has_the_same_loop() -> None:
    (loop,) = blocks("docs/README.md", "python")
    assert all(line.strip() in DEFINITIONS[0] for line in loop.splitlines())


async def test_the_first_loop_is_federated_averaging(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = Hosts(3)
    models = [tied_model() for _ in range(3)]

    async def host(number: int) -> None:
        async with p2pfl.Node(transport=hosts.network.transport(), listen=hosts.addresses[number]) as node:
            nodes[asyncio.current_task()] = node
            await page()["main"](models[number], range(number + 1), adding(6.0 * number))

    nodes: dict[object, p2pfl.Node] = {}
    group = p2pfl.Group
    monkeypatch.setattr(p2pfl, "Group", lambda **_: group(nodes[asyncio.current_task()], peers=hosts.addresses))
    await all_of(*map(host, range(3)))
    for model in models:
        assert model[2].weight is model[0].weight
        assert model[0].weight.tolist() == [[100 * (2 * 6 + 3 * 12) / 6] * 2] * 2


async def test_the_loop_goes_on_after_a_lost_sum() -> None:
    async def program(group: Any, number: int) -> Any:
        async def lost_once(tree: Any) -> Any:
            del group.average
            raise p2pfl.SumLost("the leader was lost")

        group.average = lost_once
        await page()["train_on"](group, model := tied_model(), adding(1.0))
        return model[0].weight[0, 0].item()

    assert await Hosts(1, masked=False).run(program) == [101.0]


async def test_a_deadline_ends_a_call() -> None:
    async def program(group: Any, number: int) -> Any:
        return await (asyncio.sleep(100) if number else page()["average_or_keep"](group, 7.0))

    assert await Hosts(3).run(program) == [7.0, None, None]


@pytest.mark.sockets
async def test_the_member_in_a_web_application(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    site = web.TCPSite
    monkeypatch.setattr(web, "TCPSite", lambda runner, port: site(runner, "127.0.0.1", port))
    p2pfl.NetworkKey.generate().save("network.key")
    ports = [free_port() for _ in range(3)]
    hosts = [f"127.0.0.1:{port}" for port in ports]

    async def other(address: str) -> int:
        async with p2pfl.Group(peers=hosts, listen=address, network_key="network.key") as group:
            return await group.sum(1)

    served = page()["serve"](web.Application(), ports[0], hosts, lambda group: group.sum(1))
    assert await all_of(served, *map(other, hosts[1:])) == [3] * 3


def test_five_members_in_one_process(caplog: pytest.LogCaptureFixture) -> None:
    exec(compile(IN_ONE_PROCESS, "group.md", "exec", dont_inherit=True), dict(page()))
    assert caplog.messages == []
