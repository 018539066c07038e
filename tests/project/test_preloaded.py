"""A forked Python behaves as one that was started."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.preloaded import all_forked, forking

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks them")]

REPORT = """import json, os, sys
files = sorted(os.listdir("/proc/self/fd"))
print(json.dumps([sys.argv, sys.path[:2], __name__, os.getcwd(), os.getppid(), os.environ["OWN"], input(), files]))
print("torch" in sys.modules, "p2pfl" in sys.modules, file=sys.stderr)
sys.exit(3)
"""


@pytest.mark.parametrize("start", [["report.py"], ["-m", "report"], ["-u", "-c", REPORT]], ids=["file", "-m", "-c"])
def test_it_has_the_same_surroundings(start: list[str], tmp_path: Path) -> None:
    (tmp_path / "report.py").write_text(REPORT)
    environment = os.environ | {"OWN": "a=b", "PYTHONPATH": "more"}
    command = [sys.executable, *start, "--word"]
    options = {"cwd": tmp_path, "env": environment, "input": "hello\n", "capture_output": True, "text": True}
    started = subprocess.run(command, **options)
    with forking():
        forked = subprocess.run(command, **options)
    assert (started.stderr, forked.stderr) == ("False False\n", "True False\n")
    assert json.loads(forked.stdout) == json.loads(started.stdout)
    assert forked.returncode == started.returncode == 3


@pytest.mark.preloaded
def test_a_failure_and_a_signal_reach_the_test() -> None:
    assert subprocess.run([sys.executable, "-c", "assert False"]).returncode == 1
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        process.kill()
        assert process.wait() == -signal.SIGKILL


@pytest.mark.preloaded("colorsys")
def test_further_libraries_are_loaded() -> None:
    subprocess.run([sys.executable, "-c", "import sys; assert {'colorsys', 'torch'} <= set(sys.modules)"], check=True)


@pytest.mark.preloaded
def test_each_draws_its_own_numbers() -> None:
    program = "import numpy, random, torch; print(random.random(), numpy.random.rand(), torch.rand(1).item())"
    first, second = (subprocess.check_output([sys.executable, "-c", program]).split() for _ in range(2))
    assert not set(first) & set(second)


@pytest.mark.preloaded
@pytest.mark.parametrize(("options", "variables"), [(["-X", "dev"], {}), ([], {"PYTHONHASHSEED": "83"})])
def test_other_settings_of_python_need_a_real_start(options: list[str], variables: dict[str, str]) -> None:
    command = [sys.executable, *options, "-c", "import sys; assert 'torch' not in sys.modules"]
    subprocess.run(command, env=os.environ | variables, check=True)


def test_further_libraries_work_after_a_library_has_changed_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ray sets this variable when it starts."""
    with forking():
        pass
    monkeypatch.setenv("PYTHONBREAKPOINT", "0")
    with forking("sched"):
        subprocess.run([sys.executable, "-c", "import sys; assert {'sched', 'torch'} <= set(sys.modules)"], check=True)


@pytest.mark.preloaded
def test_the_program_is_cleaned_up_at_its_exit(tmp_path: Path) -> None:
    program = "import atexit, torch; f = open('left', 'w'); f.write('open'); atexit.register(print, torch.ones(1))"
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True) == "tensor([1.])\n"
    assert (tmp_path / "left").read_text() == "open"


@pytest.mark.preloaded
@pytest.mark.parametrize("own", [{"start_new_session": True}, {"process_group": 0}], ids=["session", "group"])
def test_it_leads_the_group_that_it_was_promised(own: dict[str, object]) -> None:
    program = "import sys; assert 'torch' in sys.modules; input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, **own) as process:
        assert os.getpgid(process.pid) == process.pid
        assert (os.getsid(process.pid) == process.pid) == ("start_new_session" in own)
        process.communicate(b"\n")
    assert process.returncode == 0


@all_forked
def test_a_child_and_a_replacement_of_a_deep_fork_are_forks_too(tmp_path: Path) -> None:
    (tmp_path / "last.py").write_text("import os, sys; print(os.environ['OWN'], 'torch' in sys.modules); sys.exit(3)")
    (tmp_path / "child.py").write_text(
        "import os, sys; os.execve(sys.executable, [sys.executable, 'last.py'], {**os.environ, 'OWN': 'set'})"
    )
    program = "import subprocess, sys; sys.exit(subprocess.call([sys.executable, 'child.py']))"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (3, "set True\n", "")
