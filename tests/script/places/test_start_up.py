"""A script that p2pfl starts uses uvloop, and no other program does."""

import os
import subprocess
import sys

import pytest

from p2pfl import ConfigError
from p2pfl.script.places.start_up import LOOP, loop_environment

pytestmark = pytest.mark.slow
SCRIPT = """
import asyncio, os, sys, warnings
warnings.simplefilter("error", DeprecationWarning)
if "bare" in sys.argv:
    sys.modules["uvloop"] = None
import p2pfl
from p2pfl.script.blocking import LoopThread

async def own():
    return asyncio.get_running_loop()

loops = [asyncio.new_event_loop(), asyncio.run(own()), LoopThread().loop]
print("loops:", *{type(loop).__module__.partition(".")[0] for loop in loops}, os.environ.get("P2PFL_LOOP"))
"""


@pytest.mark.parametrize(
    ("command", "variables", "printed"),
    [
        ("-m p2pfl.node train.py", {}, "uvloop None"),
        ("-m p2pfl launch 2 train.py", {}, "uvloop None"),
        ("-m p2pfl.node train.py", {LOOP: "asyncio"}, "asyncio asyncio"),
        ("-m p2pfl.node train.py bare", {}, "asyncio None"),
        ("train.py", {}, "asyncio None"),
        ("train.py", {LOOP: "uvloop"}, "asyncio uvloop"),
    ],
)
def test_a_script_gets_uvloop_only_from_a_command(tmp_path, command, variables, printed):
    (tmp_path / "train.py").write_text(SCRIPT)
    words = [sys.executable, *command.split()]
    done = subprocess.run(words, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, check=True)
    assert f"loops: {printed}\n" in done.stdout


def test_a_client_that_asks_for_asyncio_gets_it():
    code = (
        "from p2pfl.course.hosting.node_process.process import loop_factory\n"
        "print(type(loop_factory('asyncio')()).__module__)"
    )
    printed = subprocess.check_output([sys.executable, "-c", code], env=os.environ | {LOOP: "uvloop"}, text=True)
    assert printed.startswith("asyncio.")


def test_an_unknown_loop_is_refused(monkeypatch):
    monkeypatch.setenv(LOOP, "trio")
    with pytest.raises(ConfigError, match=LOOP):
        loop_environment()
