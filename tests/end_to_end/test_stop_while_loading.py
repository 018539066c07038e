"""SIGTERM ends a node with code 0 while it loads. The loading here never ends, so a lost signal shows as a hang."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import psutil
import pytest

from p2pfl.course.hosting.node_process.event_loop import run_until_stopped
from p2pfl.course.hosting.node_process.process import loop_factory
from p2pfl.course.hosting.node_process.supervisor import PASSED_ON
from p2pfl.terminal.early_stop import exit_on_sigterm, exits_on_sigterm
from tests.preloaded import all_forked

pytestmark = pytest.mark.slow
HANGING = """
import pathlib, time
def load():
    pathlib.Path("loading").touch()
    time.sleep(600)
"""
AS_PROCESS_1 = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
COURSE = '[course]\nname = "fedavg"\nserver_trains = true\n[topology]\nn = 2\n[data]\nsource = "hanging:load"\n'


@contextmanager
def loading(folder, *command):
    environment = {**os.environ, "HOME": str(folder), "PYTHONPATH": str(folder)}
    with subprocess.Popen(command, cwd=folder, env=environment) as process:
        try:
            while not (folder / "loading").exists():
                assert process.poll() is None
                time.sleep(0.02)
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("command", ["p2pfl.node", *(f"p2pfl {name}" for name in ("host", "join", "client", "relay"))])
def test_sigterm_ends_the_imports(tmp_path, command):
    (tmp_path / "msgspec.py").write_text(f"{HANGING}load()")
    with loading(tmp_path, sys.executable, "-m", *command.split()) as process:
        process.terminate()
        assert process.wait(60) == 0


def test_sigterm_reaches_process_1(tmp_path):
    if not shutil.which("unshare") or subprocess.run([*AS_PROCESS_1, "true"], capture_output=True).returncode:
        pytest.skip("this user cannot make a namespace for process ids")
    (tmp_path / "msgspec.py").write_text(f"{HANGING}load()")
    with loading(tmp_path, *AS_PROCESS_1, sys.executable, "-m", "p2pfl", "serve") as process:
        (node,) = psutil.Process(process.pid).children()
        node.terminate()
        assert process.wait(60) == 0


@pytest.mark.skipif(sys.platform != "linux", reason="--restarts works only there")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 130)])
def test_a_supervisor_stops_a_node_that_imports_its_algorithm(tmp_path, number, code):
    (tmp_path / "hanging.py").write_text(f"{HANGING}load()")
    (tmp_path / "course.toml").write_text('[course]\nname = "hanging:algorithm"\n')
    with loading(tmp_path, sys.executable, "-m", "p2pfl.node", "--course", "course.toml", "--restarts", "1") as process:
        process.send_signal(number)
        assert process.wait(60) == code


@all_forked
@pytest.mark.sockets(patient=True)
def test_a_stopped_node_does_not_wait_for_its_data(tmp_path):
    (tmp_path / "hanging.py").write_text(HANGING)
    (tmp_path / "course.toml").write_text(COURSE)
    host = ("host", "course.toml", "--listen", "127.0.0.1:0", "--unmasked")
    with loading(tmp_path, sys.executable, "-m", "p2pfl", *host) as process:
        process.terminate()
        assert process.wait(60) == 0


@pytest.mark.parametrize("name", ["asyncio", "uvloop"])
def test_the_handler_is_back_between_two_runs(name):
    async def run():
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)

    before = signal.getsignal(signal.SIGTERM)
    try:
        exit_on_sigterm()
        run_until_stopped(run(), loop_factory(name))
        assert exits_on_sigterm()
    finally:
        signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize("name", ["asyncio", "uvloop"])
def test_ctrl_c_and_the_supervisor_stop_a_node_between_two_runs(name, ctrl_c):
    async def run():
        for number in (signal.SIGINT, PASSED_ON):
            asyncio.get_running_loop().add_signal_handler(number, print)

    before = signal.getsignal(PASSED_ON)
    run_until_stopped(run(), loop_factory(name))
    assert signal.getsignal(PASSED_ON) is before
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)
