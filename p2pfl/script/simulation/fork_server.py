"""A clean Python that forks the members of a script, and kills them when its simulation ends in any way.

The caller of a simulation cannot fork them, since it may have used CUDA, polars or OpenMP.
"""

import atexit
import gc
import os
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import NoReturn

from p2pfl.errors import CourseError
from p2pfl.script.simulation.member_process import run_member
from p2pfl.script.simulation.preloading import preload, quiet_fork
from p2pfl.script.simulation.turns import LOOK_SECONDS
from p2pfl.system.forks import keep_from_children

__all__ = ["MemberServer", "serve", "serving"]


class MemberServer:
    """The simulation's end of a running server."""

    def __init__(self, orders: Connection) -> None:
        self._orders = orders

    def fork(self, descriptors: Sequence[int]) -> int:
        """Start a member with its pipe, its stdout and its stderr. Returns its process id; raises CourseError."""
        with _needing_server(), _as_socket(self._orders) as raw:
            self._orders.send(None)
            socket.send_fds(raw, [b"."], descriptors)
            return int(self._orders.recv())

    def end(self, member: int) -> int:
        """Kill a member and its workers, if they still run. Returns its exit code."""
        _kill(member)
        try:
            self._orders.send(member)
            return int(self._orders.recv())
        except EOFError, ConnectionError:  # the server has died, but the other members must still be ended
            return -signal.SIGKILL


@contextmanager
def serving(
    argv: list[str], path: list[str], environment: Mapping[str, str], stop: threading.Event, further: Sequence[str] = ()
) -> Iterator[MemberServer]:
    """Run a server with the libraries of a script. Raises KeyboardInterrupt if `stop` is set while it loads them."""
    most = None
    while True:
        orders, far = Pipe()
        keep_from_children(orders)
        with far:
            server = subprocess.Popen(_python("serve()"), stdin=far.fileno(), stdout=2, env=environment)
        with server, orders:
            with _needing_server():
                orders.send((argv, path, further, most, _is_fork_safe()))
                _await_answer(server, orders, stop)
                most = orders.recv()
            if most is None:
                yield MemberServer(orders)
                return


def _await_answer(server: subprocess.Popen[bytes], orders: Connection, stop: threading.Event) -> None:
    while not (orders.poll(LOOK_SECONDS) or stop.is_set()):
        pass
    if stop.is_set():
        server.kill()
        raise KeyboardInterrupt


@contextmanager
def _needing_server() -> Iterator[None]:
    try:
        yield
    except EOFError, ConnectionError:
        raise CourseError("the process that starts the sites has died; check that there is enough memory") from None


def _is_fork_safe() -> bool:
    """The system libraries of macOS may abort a fork, and only /proc shows all threads."""
    return sys.platform == "linux" and Path("/proc/self/task").exists()


def _python(call: str) -> list[str]:
    """The command of a Python like this one, which calls a function of this module and gets no Ctrl-C."""
    flags: list[str] = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]  # as in multiprocessing
    start = "import os, sys; os.getpgrp() == os.getpid() or os.setsid(); sys.path[:] = sys.argv[1:]"
    return [sys.executable, *flags, "-u", "-c", f"{start}; import {__name__} as own; own.{call}", *map(str, sys.path)]


def _as_socket(pipe: Connection) -> socket.socket:
    raw = socket.socket(fileno=os.dup(pipe.fileno()))
    raw.setblocking(True)  # a default timeout would make the pipe non-blocking too
    return raw


def _kill(member: int) -> None:
    for kill in (os.kill, os.killpg):  # a new member may not have its group yet
        with suppress(ProcessLookupError, PermissionError):  # it has ended; macOS then gives the latter
            kill(member, signal.SIGKILL)


# -- in the server -----------------------------------------------------------------------------------------------------


def serve() -> NoReturn:
    """Take orders on stdin until it is closed."""
    orders = Connection(os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    members: set[int] = set()
    try:
        sys.argv, sys.path[:], further, most, is_fork_safe = orders.recv()
        gc.disable()
        orders.send(preload(most, further) if is_fork_safe else None)
        gc.freeze()  # or each member's collector would copy all shared pages
        gc.enable()
        pipe, *outputs = _fork_members(orders, members)
    except EOFError, OSError:
        for member in members:
            _kill(member)
            os.waitpid(member, 0)
        atexit._run_exitfuncs()
        os._exit(0)
    orders.close()
    os.setpgid(0, 0)
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]  # there is no public list
        finalizer.atexit = False  # it is the server's, and may remove a temporary folder that all members use
    for number, output in enumerate(outputs, 1):
        os.dup2(output, number)
        os.close(output)
    if not is_fork_safe:
        os.set_inheritable(pipe, True)
        os.execv(sys.executable, _python(f"run_member({pipe})"))
    run_member(pipe)


def _fork_members(orders: Connection, members: set[int]) -> list[int]:
    """Returns only in a new member, with its descriptors."""
    while True:
        if (ended := orders.recv()) is not None:
            members.remove(ended)
            orders.send(os.waitstatus_to_exitcode(os.waitpid(ended, 0)[1]))
            continue
        with _as_socket(orders) as raw:
            _, descriptors, _, _ = socket.recv_fds(raw, 1, 3)
        if (member := quiet_fork()) == 0:
            return descriptors
        members.add(member)
        for descriptor in descriptors:
            os.close(descriptor)
        orders.send(member)
