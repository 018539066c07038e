"""The command `p2pfl` for a service that forks its trainings, which then need not load torch. Only for Linux.

The service has one more child, named TEMPLATE: a copy of itself from before its first thread. A training is forked from
that copy. It is a child of the service, and has the streams and the process group that the service asks for.
"""

import ctypes
import json
import os
import runpy
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

from tests import template

TEMPLATE = "template"
TRAINING = "training"
_PR_SET_CHILD_SUBREAPER = 36


def wait_and_train(orders: socket.socket) -> None:
    """Returns only in a fork, after its training."""
    name = Path("/proc/self/comm")
    name.write_text(TEMPLATE)
    with orders:
        order, streams = template.serve(orders)
    name.write_text(TRAINING)
    template.take_streams(streams, unbuffered=False)
    sys.path.pop(0)  # the service's folder, which -P leaves out
    template.start_afresh(str(Path.cwd()), dict(os.environ))
    sys.argv = ["-m", *order["arguments"]]
    runpy.run_module(order["module"], run_name="__main__", alter_sys=True)


def fork_exec(orders: socket.socket, usual: Any, *given: Any) -> int:
    """Stands in for the function with which `subprocess` makes a process."""
    command, streams, group = given[0], [given[6], given[9], given[11]], given[16]
    if command[:3] != [sys.executable, "-P", "-m"]:
        return usual(*given)
    order = {"module": command[3], "arguments": command[4:], "new_session": False, "group": group}
    socket.send_fds(orders, [json.dumps(order).encode()], streams)
    return int(orders.recv(100))


def serve(orders: socket.socket) -> None:
    from p2pfl.cli.main import run

    assert orders.recv(100) == b"ready"
    assert ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) == 0
    subprocess._fork_exec = partial(fork_exec, orders, subprocess._fork_exec)
    run()


if __name__ == "__main__":
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork():
        there.close()
        serve(here)
    else:
        here.close()
        wait_and_train(there)
