"""examples/group.py: as processes of which one dies, as tasks on virtual time, and in a web application."""

import asyncio
import json
import runpy
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

import p2pfl
from tests.end_to_end.process import free_port
from tests.examples.forks import GROUP
from tests.peer_protocol.members import all_of
from tests.sweeps import full

pytestmark = pytest.mark.slow
EXAMPLE = Path(__file__).parents[2] / "examples" / "group.py"
LINE = pytest.approx([1, -2, 3], abs=0.05)
fit = runpy.run_path(str(EXAMPLE))["fit"]

USUAL = ("waiting for", "no link to", "WARNING: the run in the folder state-3 was at step 1")
WITHOUT_TORCH = """
import sys

loaded = {name: module for name, module in sys.modules.items() if name.partition(".")[0] == "torch"}  # in a fork
sys.modules.update(dict.fromkeys(["torch", *loaded]))
"""
AS_IT_IS = f"import runpy; runpy.run_path({str(EXAMPLE)!r}, run_name='__main__')"
JOURNEY = """
import json, os, time, numpy as np, p2pfl

number, hosts = int(sys.argv[1]), sys.argv[2:]
is_first_start = not os.path.exists(f"state-{number}")
with p2pfl.Group(peers=hosts, listen=hosts[number], folder=f"state-{number}", may_be_left_out=True) as group:
    w = np.zeros(3)
    for round in group.rounds(w, 10**6):
        w += 1
        round.average()
        if is_first_start and round.number == 4:
            print(json.dumps(group.is_leader), flush=True)
            time.sleep(1000 * group.is_leader)  # until it is killed
        if is_first_start and round.number == 9:
            print(len(group.contributors), flush=True)
        if round.number > 9 and round.counted and len(group.contributors) == len(hosts):
            break
        time.sleep(0.2 * (round.number > 9))
    print(json.dumps([round.number, w.tolist()]), flush=True)
"""
LARGE = """
import asyncio, hashlib, json, numpy as np, p2pfl

async def main(number, hosts):
    place = {"peers": hosts[:3], "listen": hosts[number], "folder": f"state-{number}"}
    async with p2pfl.Group(**place, masked=MASKED, may_be_left_out=number == 3) as group:
        tree = await group.start_from({"w": (np.arange(ENTRIES) % 7).astype(np.float32)})
        if number < 3:
            tree = await group.average({"w": tree["w"] + number}, weight=1)
            print(group.step, flush=True)
            while len(group.members) < 4:
                await asyncio.sleep(0.1)
        while len(group.contributors) < 4:
            tree = await group.average({"w": tree["w"] + 1}, weight=1)
        error = np.abs(tree["w"] - np.arange(ENTRIES) % 7 - group.step).max()
        print(json.dumps([hashlib.sha256(tree["w"]).hexdigest(), float(error)]), flush=True)

asyncio.run(main(int(sys.argv[1]), sys.argv[2:]))
"""


@asynccontextmanager
async def processes(program, count, folder, seconds=90):
    """Gives a function that starts the host with a number, where torch cannot be imported."""
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(count)]
    started = []

    async def start(number):
        command = sys.executable, "-c", WITHOUT_TORCH + program, str(number), *hosts
        pipe = asyncio.subprocess.PIPE
        started.append(await asyncio.create_subprocess_exec(*command, cwd=folder, stdout=pipe, stderr=pipe))
        return started[-1]

    try:
        async with asyncio.timeout(seconds):
            yield start
    finally:
        for process in started:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


async def said(process):
    line = await process.stdout.readline()
    assert line, (await process.stderr.read()).decode()
    return json.loads(line)


async def last_words(hosts, *, has_latecomer=False):
    """The last output of the hosts. It must be the same, and none may have warned of anything unusual."""
    (first, *others) = [await said(host) for host in hosts]
    assert others == [first] * len(others)
    for host in hosts:
        _, errors = await host.communicate()
        assert host.returncode == 0, errors.decode()
        unusual = [line for line in errors.decode().splitlines() if not line.startswith(USUAL)]
        if has_latecomer:
            assert unusual.pop().startswith("WARNING: not every site was counted"), errors
            lacking = [line for line in unusual if line.startswith("WARNING: the result of group.average lacks")]
            assert len(lacking) <= 1, errors
            unusual = [line for line in unusual if line not in lacking]
        if has_latecomer and host is hosts[-1]:
            unusual = [line for line in unusual if not line.startswith("WARNING: the group computed")]
        assert not unusual, errors
    return first


def test_the_example_is_short():
    assert len(EXAMPLE.read_text("utf-8").splitlines()) <= 30


@pytest.mark.sockets
async def test_three_processes_run_the_example_without_torch(tmp_path):
    async with processes(AS_IT_IS, 3, tmp_path) as start:
        assert await last_words([await start(number) for number in range(3)]) == LINE


@pytest.mark.smoke
@pytest.mark.sockets
@pytest.mark.preloaded(*GROUP)
async def test_the_leader_is_killed_and_taken_back(tmp_path):
    async with processes(JOURNEY, 4, tmp_path) as start:
        hosts = [await start(number) for number in range(4)]
        (number,) = [number for number, host in enumerate(hosts) if await said(host)]
        hosts.pop(number).kill()
        assert [await said(host) for host in hosts] == [3] * 3
        last, weights = await last_words([*hosts, await start(number)], has_latecomer=True)
    assert last > 9 and weights == [last + 1] * 3


@pytest.mark.sockets
@pytest.mark.preloaded(*GROUP)
async def test_ctrl_c_ends_a_member_that_waits(tmp_path):
    async with processes(JOURNEY, 3, tmp_path) as start:
        hosts = [await start(number) for number in range(3)]
        follower, *_ = [host for host in hosts if not await said(host)]
        follower.send_signal(signal.SIGINT)
        _, errors = await follower.communicate()
    assert errors.decode().splitlines()[-1] == "KeyboardInterrupt"


@pytest.mark.sockets
@pytest.mark.preloaded(*GROUP)
@pytest.mark.parametrize("masked", [True, full(False)])
async def test_a_large_tree_reaches_a_latecomer(masked, tmp_path, entries=2_000_000):
    async with processes(f"MASKED = {masked}; ENTRIES = {entries}\n{LARGE}", 4, tmp_path, 240) as start:
        hosts = [await start(number) for number in range(3)]
        assert [await said(host) for host in hosts] == [1] * 3
        _, error = await last_words([*hosts, await start(3)], has_latecomer=True)
    assert error < 1e-5


async def test_five_tasks_run_on_virtual_time():
    network = p2pfl.MemoryNetwork()
    hosts = list("abcde")

    async def host(number):
        node = p2pfl.Node(transport=network.transport(), listen=hosts[number])
        async with node, p2pfl.Group(node, peers=hosts) as group:
            return (await fit(group, number)).tolist()

    first, *others = await all_of(*map(host, range(5)))
    assert first == LINE and others == [first] * 4


@pytest.mark.sockets
async def test_a_member_shares_the_port_of_a_web_application():
    ports = [free_port() for _ in range(3)]
    hosts = [f"127.0.0.1:{port}" for port in ports]
    node = p2pfl.Node()

    async def hello(request):
        return web.Response(text="hello")

    async def host(number, *own, **options):
        async with p2pfl.Group(*own, peers=hosts, **options) as group:
            await fit(group, number, 2)
            async with session.get(f"http://{hosts[0]}/hello") as response:
                assert await response.text() == "hello"
            return (await fit(group, number)).tolist()

    app = p2pfl.mount(web.Application(), node)
    app.router.add_get("/hello", hello)
    async with asyncio.timeout(60), AsyncExitStack() as held:
        await (runner := web.AppRunner(app)).setup()
        held.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", ports[0]).start()
        session = await held.enter_async_context(aiohttp.ClientSession())
        first, *others = await all_of(host(0, node), host(1, listen=hosts[1]), host(2, listen=hosts[2]))
        async with session.get(f"http://{hosts[0]}/hello") as response:
            assert response.status == 200
    assert first == LINE and others == [first] * 2
