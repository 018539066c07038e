"""Graph courses on real processes, with files of their own and FedGCN's sums."""

import asyncio
import signal
from contextlib import AsyncExitStack

import pytest

from p2pfl.course.build import prepare
from p2pfl.course.config import course_text
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.params import model_hash
from tests.data.graphs.kit import graph_course, site_files
from tests.end_to_end.process import node

pytestmark = pytest.mark.slow


@pytest.mark.sockets
async def test_a_course_with_a_killed_site_ends_with_the_hash_of_its_simulation(tmp_path):
    source, course = site_files(tmp_path), {"evaluate": "clients", "rounds": 30}
    partition = {"scheme": "own", "edges": "neighbours"}
    config = graph_course(course=course, data={"source": source}, partition=partition)
    (tmp_path / "course.toml").write_text(course_text(config))
    async with asyncio.timeout(200), AsyncExitStack() as stack:

        async def start(seat, *options):
            allowed = ("--single-rows", "--min-rows", "1")  # edges show single rows, and a site holds out few
            return await stack.enter_async_context(node(tmp_path / f"seat{seat}", *allowed, *options))

        async def join(seat):
            return await start(seat, "--peers", address, "--seat", str(seat), "--data.source", source)

        hub = await start(0, "--course", str(tmp_path / "course.toml"), "--listen", ":0")
        address = await hub.address()
        sites = [await join(seat) for seat in (1, 2, 3)]
        await hub.row("round", round=3)
        sites[1].send_signal(signal.SIGKILL)
        assert await sites[1].end() == -signal.SIGKILL
        assert not any(row["kind"] == "report" for row in hub.rows)
        sites[1] = await join(2)
        hashes = {(await each.row("report"))["model_hash"] for each in (hub, *sites)}
    assert hashes == {model_hash((await asyncio.to_thread(simulate, prepare(config))).params)}
