"""`python -m p2pfl.node`, forked from a process that has loaded all there is: torch alone takes seconds.

Started with the number of a socket. Each packet there is a command line in JSON and three pipes: its stdout, its
stderr, and one that is told its process id and, later, its exit code. The command line is that of `p2pfl`, or
`-m MODULE` with the arguments of that module.
"""

import encodings.idna  # noqa: F401 - a node looks its peers' addresses up
import gc
import importlib
import json
import linecache
import os
import runpy
import signal
import socket
import sys
import weakref
from contextlib import suppress
from pathlib import Path
from traceback import StackSummary
from typing import Any

import safetensors.torch  # noqa: F401 - as the next ones
import uvloop  # noqa: F401

import p2pfl.cli.node
import p2pfl.course.building.horizontal
import p2pfl.course.building.vertical
import p2pfl.course.hosting.model_run  # noqa: F401 - this is what takes seconds
from p2pfl.cli.main import run
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.hosting.options import host_command
from tests.template import skip_destructors

COURSE = Path(__file__).parents[2] / "examples" / "digits.toml"
MAX_BYTES = 1 << 16  # of a command line
LOADED_LATER = (
    "numpy.ma",
    "p2pfl.course.hosting.lost_run",
    "p2pfl.course.hosting.voters.voting",
    "p2pfl.rounds.assembly.summing",
    "p2pfl.rounds.election.finishing",
    "p2pfl.rounds.election.local_meter",
)
"""Modules that many nodes import only when their course needs them."""


def serve(orders: socket.socket) -> list[str]:
    """Returns only in a new node, with its command line. Nodes do not end with this process."""
    while True:
        order, pipes, _, _ = socket.recv_fds(orders, MAX_BYTES, 3)
        if not order:
            os._exit(0)
        if os.fork() == 0:
            orders.close()
            fork_and_watch(*pipes)
            return json.loads(order)
        for pipe in pipes:
            os.close(pipe)
        os.waitpid(-1, os.WNOHANG)  # the watcher of an earlier node


def fork_and_watch(stdout: int, stderr: int, told: int) -> None:
    """Returns only in the fork. This process tells its id, and later its exit code."""
    if node := os.fork():
        os.close(stdout)
        os.close(stderr)
        with suppress(BrokenPipeError):  # nobody wants to know any more
            os.write(told, b"%d\n" % node)
            os.write(told, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(node, 0)[1]))
        os._exit(0)
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    for pipe in stdout, stderr, told:
        os.close(pipe)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def shorten_noted_stacks() -> None:
    """Development mode notes a stack for each future and callback. Keep two frames, and assume unchanged sources."""
    extract = StackSummary.extract

    def shortened(frames: Any, *, limit: int | None = None, lookup_lines: bool = True, **more: Any) -> StackSummary:
        return extract(frames, limit=limit if lookup_lines else 2, lookup_lines=lookup_lines, **more)

    StackSummary.extract = staticmethod(shortened)
    linecache.checkcache = lambda filename=None: None


def skip_finalizers() -> None:
    """A fork that cleans up at its exit would unregister each operator of torch. Its own finalizers still run."""
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False


def run_command(words: list[str]) -> None:
    if words[:1] == ["-m"]:
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        run(words)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # an interrupt of the tests: they end their nodes themselves
    host_command(["--course", str(COURSE), "--listen", ":0"])  # what the first command line brings in lasts for all
    assert all(ALGORITHMS.values())  # imports them
    for module in LOADED_LATER:
        importlib.import_module(module)
    shorten_noted_stacks()
    skip_finalizers()
    skip_destructors()
    gc.freeze()  # or the first collection of each node would copy all pages
    run_command(serve(socket.socket(fileno=int(sys.argv[1]))))
