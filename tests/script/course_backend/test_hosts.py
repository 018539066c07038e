"""Scripts in courses on real sockets, and what their commands and applications may count on."""

import asyncio
import random
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.status.sent import read_sent
from p2pfl.errors import ConfigError
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port
from tests.modules.jobs import run_job
from tests.peer_protocol.members import all_of, as_after_a_kill
from tests.preloaded import all_forked

PAIR = 'course = {name = "dpsgd", rounds = 2}\ntopology = {family = "full", n = 2}\n'
RANKS = """
import os, sys
import torch
import torch.distributed as dist
import p2pfl

dist.init_process_group("gloo")
site = dist.get_rank() // 2
model = {"w": torch.zeros(1)}
with p2pfl.Group(peers=sys.argv[1:], listen=sys.argv[1 + site], folder=f"state-{site}", masked=False) as group:
    for round in group.rounds(model, 2):
        model["w"] += 4 * group.index
        round.average(1 + 2 * group.index)
        assert group.sum(1) == 2
assert model["w"].item() == 6 and len(group.history) == 4
dist.barrier()
dist.destroy_process_group()
"""


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("pair.toml").write_text(PAIR)
    return [f"127.0.0.1:{free_port()}" for _ in range(2)]


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
@all_forked
def test_two_ranks_are_one_site(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFL_COURSE", str(tmp_path / "pair.toml"))
    Path("ranks.py").write_text(RANKS)
    codes, outputs = run_job("ranks", 3, tmp_path, *hosts)
    assert codes == [0] * 3, "\n".join(outputs)


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
async def test_a_group_within_asyncio_prints_nothing_and_keeps_its_folder_to_its_topology(hosts, monkeypatch, capsys):
    async def site(number):
        as_after_a_kill()
        async with p2pfl.Group(peers=hosts, listen=hosts[number], folder=f"state-{number}", masked=False) as group:
            async for round in group.rounds(w := np.zeros(1), 2):
                w += group.index
                await round.average()
        return w.item()

    monkeypatch.setenv("P2PFL_COURSE", "pair.toml")
    assert await all_of(site(0), site(1)) == [1, 1] and await site(1) == 1 and not capsys.readouterr().out
    hosts[0] = f"127.0.0.1:{free_port()}"
    async with asyncio.timeout(20):
        assert await site(1) == 1, "a finished run needs no hub, even if that has moved"
    monkeypatch.setenv("P2PFL_COURSE_SETTINGS", '{"course.finish": "own"}')
    with pytest.raises(ConfigError, match=r"other settings.*course\.finish"):
        await site(1)
    monkeypatch.delenv("P2PFL_COURSE")
    monkeypatch.delenv("P2PFL_COURSE_SETTINGS")
    with pytest.raises(ConfigError, match="another topology"):
        await site(1)


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
async def test_a_group_within_asyncio_leaves_the_generators_alone(hosts):
    def states():
        return random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()

    async def site(host, model):
        async with p2pfl.Group(peers=hosts, listen=host, folder=host[-5:], course="pair.toml", masked=False) as group:
            async for round in group.rounds(model, 2):
                model.weight.data += 1
                await round.average(10)

    models = [torch.nn.Linear(1, 1) for _ in hosts]
    before = states()
    await all_of(*map(site, hosts, models, strict=True))
    assert states() == before


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
async def test_sites_keep_their_index_in_the_next_run_and_one_too_many_is_refused(hosts, monkeypatch):
    async def indices(run, numbers):
        async with AsyncExitStack() as held:
            found = {}
            for number in numbers:
                place = {"listen": hosts[0]} if number == 0 else {"peers": hosts[0], "dial_only": True}
                group = await p2pfl.Group(**place, folder=f"state-{number}", run=run, masked=False).__aenter__()
                held.push_async_callback(group.__aexit__, KeyboardInterrupt, None, None)
                found[number] = group.index
            return found

    monkeypatch.setenv("P2PFL_COURSE_SETTINGS", '{"topology.family": "ring", "topology.n": 3}')
    assert await indices("one", [0, 2, 1]) == await indices("two", [0, 1, 2]) == {0: 0, 2: 1, 1: 2}
    with pytest.raises(ConfigError, match=r"topology\.n"):
        await indices("two", [0, 3])


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
def test_what_has_left_a_site_includes_the_calls_before_its_loop_and_before_a_restart(hosts, monkeypatch, capsys):
    async def site(number, pooled):
        async with p2pfl.Group(peers=hosts, listen=hosts[number], folder=f"state-{number}", masked=False) as group:
            await group.sum(1)
            if pooled is not None:
                await pooled.wait()
                raise ZeroDivisionError
            async for round in group.rounds(np.zeros(1), 2):
                await round.average()

    async def failing(number, pooled):
        with pytest.raises(ZeroDivisionError):
            await site(number, pooled)

    async def both_starts():
        pooled = asyncio.Barrier(2)
        await all_of(failing(0, pooled), failing(1, pooled))
        await all_of(site(0, None), site(1, None))

    monkeypatch.setenv("P2PFL_COURSE", "pair.toml")
    asyncio.run(both_starts())
    assert main(["status", "state-1"]) == main(["report", "state-1", "--html"]) == 0
    assert " and sums" in capsys.readouterr().out and "Sums over this site" in Path("report.html").read_text()
    assert {Reveals.PLAIN_SUMS.value, Reveals.OWN_MODEL.value} <= {
        item.what for item in read_sent(Path("state-1/courses/_/course"))
    }


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
async def test_a_site_of_a_ring_without_a_port_leaves_the_others_their_places(hosts, monkeypatch):
    listed = [*hosts[:2], f"127.0.0.1:{free_port()}"]
    found = {}
    all_seated = asyncio.Barrier(3)

    async def site(number, delay, **place):
        await asyncio.sleep(delay)
        with suppress(ZeroDivisionError):
            async with p2pfl.Group(peers=listed, **place, folder=f"state-{number}", masked=False) as group:
                found[number] = group.index
                await all_seated.wait()
                raise ZeroDivisionError

    monkeypatch.setenv("P2PFL_COURSE_SETTINGS", '{"topology.family": "ring", "topology.n": 3}')
    await all_of(site(0, 0, listen=listed[0]), site(2, 0.2, dial_only=True), site(1, 1, listen=listed[1]))
    assert found == {0: 0, 1: 1, 2: 2}
