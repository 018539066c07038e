"""Only an end with the code 0 is a normal one."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow
START = """
import os, signal, sys, threading
from contextlib import suppress
from p2pfl.system.normal_exit import at_normal_exit

def fail():
    sys.exit(1)

watching = threading.Thread(target=at_normal_exit, args=[lambda: print("normal")])  # as the thread of a Group does
watching.start()
watching.join()
"""
ENDS = [
    "pass",
    "sys.exit()",
    "sys.exit(0)",
    "sys.exit(143)",
    "raise SystemExit('a sentence')",
    "1 / 0",
    "raise KeyboardInterrupt",
    "with suppress(SystemExit): fail()",
    "threading.Thread(target=fail).start()",
    "os.kill(os.getpid(), signal.SIGKILL)",
    "os.fork() and (os.wait(), fail())",
]


@pytest.mark.parametrize("end", ENDS)
def test_it_agrees_with_the_exit_code(end, tmp_path):
    (tmp_path / "script.py").write_text(START + end)
    for start in (["script.py"], ["-m", "script"]):
        ended = subprocess.run([sys.executable, *start], cwd=tmp_path, capture_output=True, text=True)
        assert ended.stdout == ("" if ended.returncode else "normal\n"), ended.stderr
