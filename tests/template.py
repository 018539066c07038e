"""A Python that has loaded some libraries, and whose forks run other command lines. See preloaded.py.

Its arguments are the libraries, and its stdin is a socket. Each packet there is an order in JSON, with the three
standard streams. The answer is the id of the new process.
"""

import atexit
import ctypes
import gc
import importlib
import io
import json
import os
import runpy
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path
from types import ModuleType
from typing import Any

MAX_BYTES = 1 << 18  # of an order
CLONE_NEWNET = 0x40000000


def serve(orders: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Returns only in a new process, with its order and its streams."""
    orders.send(b"ready")
    while True:
        order, streams, _, _ = socket.recv_fds(orders, MAX_BYTES, 3)
        if not order:
            os._exit(0)
        order = json.loads(order)
        if fork_orphan(orders, order):
            return order, streams
        for stream in streams:
            os.close(stream)


def fork_orphan(orders: socket.socket, order: dict[str, Any]) -> bool:
    """Fork a process that the test adopts, and tell the test its id. Returns whether this is the new process."""
    reading, writing = os.pipe()
    if parent := os.fork():
        os.close(writing)
        os.waitpid(parent, 0)
        orders.send(os.read(reading, 20) or b"the fork has failed")
        os.close(reading)
        return False
    parent = os.getpid()
    if os.fork():
        os._exit(0)
    lead_group(order)  # before the test knows the id, and may signal the group
    os.write(writing, b"%d" % os.getpid())
    os.close(reading)
    os.close(writing)
    while os.getppid() == parent:
        time.sleep(0.001)
    return True


def lead_group(order: dict[str, Any]) -> None:
    if order["new_session"]:
        os.setsid()
    elif order["group"] != -1:
        os.setpgid(0, order["group"])


def take_order(orders: socket.socket) -> tuple[dict[str, Any], list[int], socket.socket | None]:
    """Returns only in a new process: its order, its streams, and for a deep order the socket of its own template."""
    while True:
        with orders:
            order, streams = serve(orders)
        if order["network"]:
            enter_network(order["network"])
        if not order["is_deep"]:
            return order, streams, None
        # Only an ancestor can adopt a process, so each needs a template of its own, which has run nothing yet.
        here, orders = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if os.fork():
            orders.close()
            return order, streams, here
        here.close()
        for stream in streams:
            os.close(stream)


class Replaced(BaseException):
    """Stands for `os.execve` of another Python. Its argument is the order."""


def take_streams(streams: list[int], *, unbuffered: bool) -> None:
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        is_raw = unbuffered and name != "stdin"
        binary = open(number, old.buffer.mode, 0 if is_raw else -1, closefd=False)  # noqa: SIM115 - for the process
        by_line = name == "stderr" or binary.isatty()
        new = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, is_raw)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def enter_network(name: str) -> None:
    with Path("/run/netns", name).open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {name}")


def start_afresh(folder: str, environment: dict[str, str]) -> None:
    """Set what a new Python would take from its surroundings."""
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    paths = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:0] = map(os.path.abspath, paths)
    importlib.invalidate_caches()
    tempfile.tempdir = None
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    sys.modules["numpy.random"].seed()
    sys.modules["torch"].default_generator.seed()


def skip_destructors() -> None:
    """End a fork as soon as Python has cleaned up. Torch's C++ destructors would take another fifth of a second."""
    libc = ctypes.CDLL(None)
    libc.on_exit(libc._exit, None)  # gets the exit code, and runs before the handlers that are there already


def abandon(libraries: set[str]) -> None:
    """Hide modules from Python's clean-up at the exit, which takes as long again. It still covers all others."""
    gc.collect()  # a finalizer may still import one of them
    modules = [sys.modules.pop(name, None) for name in libraries]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))


def loaded_libraries() -> set[str]:
    """The names of the loaded modules, except those of Python and this project."""
    own = {"__main__", "p2pfl", "tests", *sys.stdlib_module_names}
    return {name for name in sys.modules if name.partition(".")[0] not in own}


def run(first: str, *rest: str) -> None:
    """Run `-m MODULE`, `-c PROGRAM` or a script, with its arguments."""
    if "p2pfl" in sys.modules:  # it was imported before the variables of a command were set
        sys.modules["p2pfl"].adopt_command_defaults()
    main = sys.modules["__main__"] = ModuleType("__main__")
    if first == "-m":
        sys.argv = [first, *rest[1:]]
        sys.path.insert(0, str(Path.cwd()))
        runpy._run_module_as_main(rest[0])  # what Python itself calls
    elif first == "-c":
        sys.argv = [first, *rest[1:]]
        sys.path.insert(0, "")
        exec(compile(rest[0], "<string>", "exec", dont_inherit=True), vars(main))
    else:
        sys.argv = [first, *rest]
        script = Path(first).absolute()
        sys.path.insert(0, str(script.resolve().parent))
        main.__file__ = str(script)
        exec(compile(script.read_bytes(), script, "exec", dont_inherit=True), vars(main))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # an interrupt of the tests: they end their processes themselves
    sys.path[0] = str(Path.cwd())  # in place of this folder, for the libraries among the tests
    loaded: set[str] = set()
    atexit.register(abandon, loaded)  # before the libraries register theirs, so that it runs last
    gc.disable()
    sys.modules["triton"] = None  # as with torch for CPUs; at each exit, it would print its frozen objects as leaks
    for library in sys.argv[1:]:
        importlib.import_module(library)
    del sys.path[0]
    loaded |= loaded_libraries()
    skip_destructors()
    gc.freeze()  # or the first collection of each process would copy all pages
    gc.enable()
    order, streams, own_template = take_order(socket.socket(fileno=os.dup(0)))
    take_streams(streams, unbuffered=order["unbuffered"])
    if own_template is not None:
        sys.modules["tests.preloaded"].fork_descendants(own_template, order["options"], Replaced)
    path = sys.path.copy()
    while order is not None:
        sys.path[:] = path
        start_afresh(order["folder"], order["environment"])
        arguments, order = order["arguments"], None
        try:
            run(*arguments)
        except Replaced as replaced:
            [order] = replaced.args
            gc.unfreeze = lambda: None  # The replaced command has left a hook that would let the exit search torch.
