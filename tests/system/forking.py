"""Programs that fork beside a node, for test_forks.py: `python -m tests.system.forking NAME LOOP`, in an empty folder.

Each fails by an assertion. They do not run in the process of pytest, whose threads could hang a fork.
"""

import asyncio
import multiprocessing
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import uvloop
from aiohttp import web

import p2pfl
from p2pfl.crypto.keyfile import try_to_lock
from p2pfl.journal.owned import open_owned
from p2pfl.link.address import Address
from p2pfl.link.tcp.sockets import NodeSocket, start_unix_server
from p2pfl.link.web.pages import PagePort, Pages
from p2pfl.node.events import PeerLost
from p2pfl.system.atomic import lock_file
from p2pfl.system.forks import _descriptors, handle_signals
from tests.manual.ways_in import free_addresses

FORK = multiprocessing.get_context("fork")


def held_by(process: int) -> set[str]:
    """The sockets of a process, and its files below the working folder."""
    targets = set()
    for descriptor in Path(f"/proc/{process}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.add(str(descriptor.readlink()))
    return {target for target in targets if target.startswith(("socket:", f"{Path.cwd()}/"))}


def held_by_the_user() -> set[str]:
    """All that this process holds now, except the sockets through which asyncio wakes its loop."""
    loop = asyncio.get_running_loop()
    wake_ups = [getattr(loop, name) for name in ("_ssock", "_csock") if hasattr(loop, name)]
    return held_by(os.getpid()) - {name_of(each) for each in wake_ups}


def name_of(connection: socket.socket) -> str:
    return f"socket:[{os.fstat(connection.fileno()).st_ino}]"


@contextmanager
def worker() -> Iterator[int]:
    """The id of a child that has begun its work, and lives during the block."""
    has_begun = FORK.Event()
    child = FORK.Process(target=lambda: (has_begun.set(), time.sleep(600)), daemon=True)
    child.start()
    try:
        has_begun.wait()
        yield child.pid
    finally:
        child.kill()
        child.join()


def in_child(check: Callable[[], None]) -> None:
    child = FORK.Process(target=check)
    child.start()
    child.join()
    assert child.exitcode == 0


def member(hosts: list[str], number: int) -> p2pfl.Group:
    return p2pfl.Group(peers=hosts, listen=hosts[number], folder=f"state{number}", masked=False)


@asynccontextmanager
async def two_members(hosts: list[str]) -> AsyncIterator[list[p2pfl.Group]]:
    groups = [member(hosts, number) for number in range(2)]
    async with AsyncExitStack() as held:
        async with asyncio.TaskGroup() as tasks:
            for group in groups:
                tasks.create_task(held.enter_async_context(group))
        yield groups


async def sum_of_ones(groups: list[p2pfl.Group]) -> int:
    async with asyncio.TaskGroup() as tasks:
        sums = [tasks.create_task(group.sum(1)) for group in groups]
    return sums[0].result()


def be_a_member_too() -> None:
    hosts = free_addresses(1)
    with p2pfl.Group(peers=hosts, listen=hosts[0], folder="child", masked=False) as group:
        assert group.sum(1) == 1


async def until(is_so: Callable[[], object]) -> None:
    while not is_so():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


# -- the programs ------------------------------------------------------------------------------------------------------


async def group_is_dropped() -> None:
    with socket.create_server(("127.0.0.1", 0)), Path("mine").open("wb"):  # noqa: ASYNC230
        hosts = free_addresses(2)
        users = held_by_the_user()
        async with two_members(hosts) as groups:
            assert await sum_of_ones(groups) == 2
            assert len(held_by(os.getpid()) - users) >= 10
            with worker() as child:
                assert held_by(child) == users, held_by(child) ^ users
                assert await sum_of_ones(groups) == 2
            in_child(be_a_member_too)
            assert await sum_of_ones(groups) == 2


async def other_sockets_are_dropped() -> None:
    """Those of a page port, of a dial before its upgrade, of a link at a user's server, and of a Unix server."""
    (address,) = free_addresses(1)
    mounted = p2pfl.Node()
    runner = web.AppRunner(p2pfl.mount(web.Application(), mounted))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", int(address.split(":")[1])).start()
    silent = socket.create_server(("127.0.0.1", 0))
    silent.setblocking(False)
    visitor, caller = socket.socket(), socket.socket(socket.AF_UNIX)
    users = held_by_the_user()

    port = await PagePort.open(Address("127.0.0.1", 0), Pages())
    visitor.connect(("127.0.0.1", int(port.address.split(":")[2])))
    callers = []
    server = await start_unix_server(lambda _, writer: callers.append(writer), "control", limit=100)
    caller.connect("control")
    async with p2pfl.Node(peers=[address, f"127.0.0.1:{silent.getsockname()[1]}"]):
        dialled, _ = await asyncio.get_running_loop().sock_accept(silent)
        users.add(name_of(dialled))
        await until(lambda: mounted.peers and callers)
        with worker() as child:
            assert held_by(child) == users, held_by(child) ^ users
    server.close()
    port.close()
    await runner.cleanup()


async def signals_end_only_the_child() -> None:
    caught = []
    loop = asyncio.get_running_loop()
    handle_signals(loop, (signal.SIGINT, signal.SIGTERM, signal.SIGUSR2), lambda: caught.append("ours"))
    signal.signal(signal.SIGUSR2, users := lambda number, frame: None)

    def check() -> None:
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
        assert signal.getsignal(signal.SIGUSR2) is users
        assert signal.set_wakeup_fd(-1) == -1
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())

    in_child(check)
    checked = []
    thread = threading.Thread(target=lambda: checked.append(in_child(check)))
    thread.start()
    thread.join()
    assert checked
    for _ in range(20):  # the signal often comes before the child's hook
        child = FORK.Process(target=time.sleep, args=(5,))
        child.start()
        child.terminate()
        child.join()
        assert child.exitcode == -signal.SIGTERM
    await asyncio.sleep(0.05)
    assert caught == []
    os.kill(os.getpid(), signal.SIGTERM)
    await until(lambda: caught)
    program = await asyncio.create_subprocess_exec("sh", "-c", "kill $$; sleep 5")
    assert await program.wait() == -signal.SIGTERM


async def a_childs_signal_stays_out_of_the_users_loop() -> None:
    caught = []
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, caught.append, "the child's")
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, caught.append, "ours")
    async with p2pfl.Node():
        in_child(lambda: signal.raise_signal(signal.SIGUSR1))
        signal.raise_signal(signal.SIGUSR2)
        await until(lambda: caught)
    assert caught == ["ours"]


async def files_stay_with_the_parent() -> None:
    path = Path("log")
    with open_owned(path, "ab") as log, ExitStack() as held:
        assert try_to_lock(path, held)
        log.write(b"once")

        def close_all() -> None:
            with suppress(OSError):
                lock_file(log, "exclusive")
                raise AssertionError("a child must not believe that it has a lock")
            held.close()
            log.close()

        in_child(close_all)
        assert not try_to_lock(path, held)
        copy = os.dup(log.fileno() + 1)  # of the lock, as in a child that has not run yet
    with ExitStack() as held:
        assert try_to_lock(path, held)
    os.close(copy)
    assert path.read_bytes() == b"once"  # noqa: ASYNC240


async def reused_numbers_stay() -> None:
    path = Path("lock")
    path.write_bytes(b"mine")  # noqa: ASYNC240
    for _ in range(300):
        with ExitStack() as held, NodeSocket():
            assert try_to_lock(path, held)
    assert len(_descriptors) == 2
    with socket.socket(), path.open("rb"), worker() as child:  # noqa: ASYNC230
        assert held_by(child) == held_by(os.getpid())


async def forks_from_another_thread_get_nothing() -> None:
    users = held_by(os.getpid())
    Path("lock").touch()  # noqa: ASYNC240
    is_over = threading.Event()

    def churn() -> None:
        while not is_over.is_set():
            with ExitStack() as held, NodeSocket():
                assert try_to_lock(Path("lock"), held)

    def check() -> None:
        assert held_by(os.getpid()) == users

    NodeSocket().close()  # installs the hook
    churning = asyncio.create_task(asyncio.to_thread(churn))
    await asyncio.sleep(0)
    try:
        for _ in range(40):
            in_child(check)
    finally:
        is_over.set()
    await churning


def exit_in_child() -> int:
    """Fork a child that leaves all blocks by `sys.exit`, and check that it writes nothing. Gives its exit code."""

    def report(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.rename", "os.remove") or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            os.write(writing, f"{event} {arguments}".encode())

    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        sys.dont_write_bytecode = True
        sys.addaudithook(report)
        sys.exit(7)
    os.close(writing)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    changes = os.read(reading, 4096)
    assert not changes, changes
    return code


def watched() -> set[str]:
    """The descriptors for which this process's loops wait."""
    found = set()
    for description in Path("/proc/self/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            found.update(re.findall(r"tfd: +(\d+)", description.read_text()))
    return found


async def a_child_leaves_async_with() -> None:
    async with two_members(free_addresses(2)) as groups:
        assert await sum_of_ones(groups) == 2
        before = watched()
        exit_in_child()
        assert watched() == before
        assert await sum_of_ones(groups) == 2


async def a_child_leaves_async_for() -> None:
    async with member(free_addresses(1), 0) as group:
        async for round in group.rounds(1.0, 2):
            exit_in_child()
            await round.average()


def a_child_leaves_a_plain_with() -> None:
    with member(free_addresses(1), 0) as group:
        for round in group.rounds(1.0, 2):
            assert exit_in_child() == 7
            round.average()


def killed_with_workers(*hosts: str) -> None:
    """The second member of a group, which says when it has a worker."""
    with member(list(hosts), 1) as group, worker() as child:
        sys.stdout.write(f"{child}\n")
        sys.stdout.flush()
        group.sum(1)
        time.sleep(600)


async def a_killed_member_restarts_beside_its_worker() -> None:
    hosts = free_addresses(2)
    command = [sys.executable, "-m", "tests.system.forking", "killed_with_workers", "none", *hosts]

    async def start() -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)

    first = await start()
    async with member(hosts, 0) as group:
        orphan = int(await first.stdout.readline())
        assert await group.sum(1) == 2
        with group.node.events() as events:
            first.kill()
            lost = await anext(event async for event in events if isinstance(event, PeerLost))
        assert lost.fault == "truncated", lost
        await until(lambda: first.returncode)
        second = await start()
        assert int(await second.stdout.readline())
        os.kill(orphan, 0)  # it still lives
        os._exit(0)  # the test ends the others


if __name__ == "__main__":
    program = globals()[sys.argv[1]]
    if sys.argv[2] == "none":
        program(*sys.argv[3:])
    else:
        factory = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}[sys.argv[2]]
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(program())
