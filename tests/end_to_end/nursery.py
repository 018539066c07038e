"""`python -m p2pfl.node`, forked from a process that has loaded all there is: torch alone takes seconds.

Started with the number of a socket. Each packet there is a command line in JSON and three pipes: its stdout, its
stderr, and one that is told its process id and, later, its exit code.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401 - a node looks its peers' addresses up
import gc
import importlib
import json
import linecache
import os
import selectors
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from traceback import StackSummary
from typing import Any

import filelock  # noqa: F401 - as the next ones
import safetensors.torch  # noqa: F401
import uvloop  # noqa: F401

import p2pfl.app.commands.node
import p2pfl.app.course.building.horizontal
import p2pfl.app.course.building.vertical
import p2pfl.app.host.model_run  # noqa: F401 - this is what takes seconds
from p2pfl.app.commands.main import run
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.host.options import host_command
from tests.template import skip_destructors

COURSE = Path(__file__).parents[2] / "examples" / "digits.toml"
MAX_BYTES = 1 << 16  # of a command line
LOADED_LATER = (
    "numpy.ma",
    "p2pfl.app.host.lost_run",
    "p2pfl.app.host.voters.voting",
    "p2pfl.rounds.assembly.summing",
    "p2pfl.rounds.election.finishing",
    "p2pfl.rounds.election.local_meter",
)
"""Modules that many nodes import only when their course needs them."""


class Nursery:
    """Has nodes, and tells how each ends; they do not end with it."""

    def __init__(self, orders: socket.socket) -> None:
        self._orders = orders
        self._told: dict[int, tuple[int, int]] = {}  # by the descriptor of a node: its process id, and who is told
        self._waiting = selectors.DefaultSelector()
        self._waiting.register(orders, selectors.EVENT_READ)

    def serve(self) -> None:
        """Until whoever orders nodes has ended."""
        while True:
            for key, _ in self._waiting.select():
                if key.fd in self._told:
                    self._bury(key.fd)
                elif not self._take():
                    return

    def _take(self) -> bool:
        order, pipes, _, _ = socket.recv_fds(self._orders, MAX_BYTES, 3)
        if not order:
            return False
        stdout, stderr, told = pipes
        node = os.fork()
        if node == 0:
            os.dup2(stdout, 1)
            os.dup2(stderr, 2)
            self._leave(pipes)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            run(json.loads(order))
        os.close(stdout)
        os.close(stderr)
        os.write(told, b"%d\n" % node)
        process = os.pidfd_open(node)
        self._told[process] = node, told
        self._waiting.register(process, selectors.EVENT_READ)
        return True

    def _leave(self, pipes: Sequence[int]) -> None:
        """In a node: let go of what belongs to the nursery and to other nodes, who would not be seen to end."""
        self._waiting.close()
        self._orders.close()
        for each in (*pipes, *self._told, *(told for _, told in self._told.values())):
            os.close(each)

    def _bury(self, process: int) -> None:
        node, told = self._told.pop(process)
        self._waiting.unregister(process)
        os.close(process)
        _, status = os.waitpid(node, 0)
        with suppress(BrokenPipeError):  # nobody wants to know any more
            os.write(told, b"%d\n" % os.waitstatus_to_exitcode(status))
        os.close(told)


def shorten_noted_stacks() -> None:
    """Development mode notes a stack for each future and callback. Keep two frames, and assume unchanged sources."""
    extract = StackSummary.extract

    def shortened(frames: Any, *, limit: int | None = None, lookup_lines: bool = True, **more: Any) -> StackSummary:
        return extract(frames, limit=limit if lookup_lines else 2, lookup_lines=lookup_lines, **more)

    StackSummary.extract = staticmethod(shortened)
    linecache.checkcache = lambda filename=None: None


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # an interrupt of the tests: they end their nodes themselves
    host_command(["--course", str(COURSE), "--listen", ":0"])  # what the first command line brings in lasts for all
    assert all(ALGORITHMS.values())  # imports them
    for module in LOADED_LATER:
        importlib.import_module(module)
    shorten_noted_stacks()
    skip_destructors()
    gc.freeze()  # or the first collection of each node would copy all pages
    with socket.socket(fileno=int(sys.argv[1])) as orders:
        Nursery(orders).serve()
