"""The mark `preloaded`: the Pythons that a test starts have loaded torch already, which saves seconds for each.

The test starts `sys.executable` with `subprocess` or `asyncio`, as usual. The process is then forked from template.py.
It is a child of the test, has its own folder, environment and streams, and imports p2pfl itself. The mark's arguments
are further modules to load, which must start no thread, as polars does. `options` are those that the test gives to
Python, such as `-W error`.

`all_forked` is that mark with most of p2pfl loaded too. It also reaches the Pythons that those start or become, as with
`p2pfl launch` and `p2pfl node SCRIPT`. Each of them then has one further child, its own template.

Other commands start as usual, and so do all on other systems than Linux.
"""

import atexit
import ctypes
import json
import multiprocessing
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from multiprocessing.context import BaseContext
from pathlib import Path
from typing import Any

import pytest

LIBRARIES = ("numpy.random", "torch", "torch._dynamo", "safetensors.torch", "aiohttp.web")
NODE = (
    "p2pfl.cli.node", "p2pfl.course.hosting.model_run", "p2pfl.algorithms.gossip.dpsgd",
    "p2pfl.algorithms.server.fedavg", "p2pfl.rounds.assembly.summing", "p2pfl.rounds.election.finishing",
    "p2pfl.rounds.election.local_meter", "numpy.ma", "uvloop",
)  # fmt: skip
"""Further libraries for a test that starts many hosts of this version, and is not about what they import."""
PRODUCT = (
    *NODE, "p2pfl.cli.main", "p2pfl.cli.launch", "p2pfl.cli.node_script", "p2pfl.script.blocking", "p2pfl.script.group",
    "p2pfl.script.peer_backend.entry", "p2pfl.script.course_backend.site.entry", "p2pfl.peer_protocol.status.pages",
    "p2pfl.link.web.proxy", "p2pfl.rounds.secure.masked_server", "p2pfl.script.local.optimizers", "tests.preloaded",
    "p2pfl.course.building.horizontal", "p2pfl.course.hosting.voters.voting",
)  # fmt: skip
"""The libraries of `all_forked`. Tests share their template only if they name the same ones."""
STARTERS = ("p2pfl.course.tuning.worker", "p2pfl.cli.fuzz")
"""The modules that start workers through multiprocessing."""
_WORKER = (*STARTERS, "p2pfl.compute.forked", "p2pfl.course.building.horizontal", "p2pfl.algorithms.server.fedavg")
_READ_AT_START = ("PYTHON", "OMP_", "MKL_", "LC_", "LANG", "LD_")  # beginnings of the names of variables
_READ_BY_FORK = ("PYTHONPATH", "PYTHONUNBUFFERED")
_PR_SET_CHILD_SUBREAPER = 36

all_forked = pytest.mark.preloaded(*PRODUCT, is_deep=True)


class Template:
    """A running template.py."""

    def __init__(self, orders: socket.socket, options: Sequence[str]) -> None:
        self._orders = orders
        self._options = list(options)
        self._fixed = _fixed_at_start(os.environ)
        self._lock = threading.Lock()
        assert orders.recv(100) == b"ready", "the template cannot load its libraries"

    def order_for(self, command: list[str], environment: Mapping[str, str]) -> dict[str, Any] | None:
        """The order with which a fork runs a command. None if no fork can."""
        network = None
        if command[:3] == ["ip", "netns", "exec"]:
            network, *command = command[3:]
        python = [sys.executable, *self._options]
        if command[: len(python)] != python or _fixed_at_start(environment) != self._fixed:
            return None
        arguments = command[len(python) :]
        unbuffered = bool(environment.get("PYTHONUNBUFFERED"))
        if arguments[0] == "-u":
            arguments, unbuffered = arguments[1:], True
        if arguments[0].startswith("-") and arguments[0] not in ("-c", "-m"):
            return None
        order = {"arguments": arguments, "environment": environment, "network": network, "unbuffered": unbuffered}
        return order | {"options": self._options}

    def fork(self, order: Mapping[str, Any], streams: Sequence[int]) -> int:
        """The id of the new process. This process adopts orphans meanwhile, and so becomes its parent."""
        with self._lock:
            _adopt_orphans(True)
            try:
                socket.send_fds(self._orders, [json.dumps(order).encode()], streams)
                return int(self._orders.recv(100))
            finally:
                _adopt_orphans(False)


def _start(options: Sequence[str], libraries: Sequence[str]) -> Template:
    orders, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    script = Path(__file__).with_name("template.py")
    environment = {name: value for name, value in os.environ.items() if name not in _READ_BY_FORK}
    with there:
        command = [sys.executable, *options, script, *libraries]
        process = subprocess.Popen(command, env=environment, stdin=there, cwd=script.parents[1])
    for step in (process.wait, process.kill, orders.close):  # they run in the opposite order
        atexit.register(step)
    return Template(orders, options)


@cache
def _template(options: tuple[str, ...], libraries: tuple[str, ...], variables: frozenset[tuple[str, str]]) -> Template:
    """`variables`: those that Python reads at its start. A library may change them, and then needs a new template."""
    if not libraries:
        return _start(options, LIBRARIES)
    with forking(options=options):
        return _start(options, (*LIBRARIES, *libraries))


def _fixed_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    names = [name for name in environment if name.startswith(_READ_AT_START) and name not in _READ_BY_FORK]
    return {name: environment[name] for name in names}


def _adopt_orphans(adopt: bool) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(adopt), 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot adopt processes")


def _fork_exec(template: Template, usual: Any, *given: Any, is_deep: bool) -> int:
    """Stands in for the function with which `subprocess` makes a process."""
    command, _, _, kept, folder, variables, stdin, _, _, stdout, _, stderr = given[:12]
    new_session, group, preexec_fn = given[15], given[16], given[21]
    if len(kept) > 1 or preexec_fn:  # subprocess keeps one descriptor for itself
        return usual(*given)
    environment = dict(os.environ)
    if variables is not None:
        environment = dict(os.fsdecode(each).split("=", 1) for each in variables)
    order = template.order_for([*map(os.fsdecode, command)], environment)
    if order is None:
        return usual(*given)
    order |= {"folder": str(Path(folder or ".").absolute()), "new_session": new_session, "group": group}
    order["is_deep"] = is_deep
    streams = [own if stream == -1 else stream for own, stream in enumerate((stdin, stdout, stderr))]
    return template.fork(order, streams)


def fork_descendants(orders: socket.socket, options: Sequence[str], replaced: type[BaseException]) -> None:
    """In a fork: get further Pythons from its own template, and raise `replaced` with an order in place of `execve`."""
    template = Template(orders, options)
    atexit.register(orders.close)
    subprocess._fork_exec = partial(_fork_exec, template, subprocess._fork_exec, is_deep=True)
    usual = os.execve

    def execve(program: str, command: Sequence[str], environment: Mapping[str, str]) -> None:
        order = template.order_for([*command], dict(environment))
        if order is not None:
            raise replaced(order | {"folder": str(Path.cwd())})
        usual(program, command, environment)

    os.execve = execve


@contextmanager
def forking(*libraries: str, options: Sequence[str] = (), is_deep: bool = False) -> Iterator[None]:
    """Fork the Pythons that start in the block. A fixture of a whole file needs this, since no mark reaches it."""
    with pytest.MonkeyPatch.context() as patch:
        if sys.platform == "linux":
            template = _template(tuple(options), libraries, frozenset(_fixed_at_start(os.environ).items()))
            patch.setattr(
                subprocess, "_fork_exec", partial(_fork_exec, template, subprocess._fork_exec, is_deep=is_deep)
            )
        yield


@contextmanager
def forking_workers() -> Iterator[BaseContext]:
    """Stands in for `spawning` in the STARTERS."""
    from p2pfl.compute.daemons import spawning

    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([*_WORKER])
    with spawning():
        yield context
