"""CI starts no slow test after its deadline, and runs them in an order that changes with the commit."""

import os
import re
import shutil
import subprocess
import sys
from itertools import groupby
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
# The clock of these suites shows how many tests have run.
CONFTEST = f"""
import sys
from pathlib import Path
import pytest
sys.path.append({str(ROOT)!r})
import tests.deadline
from tests.conftest import pytest_addoption, pytest_collection_modifyitems, pytest_configure

tests.deadline.time = lambda: Path("log").read_text().count("ran")

def note(text):
    with open("log", "a") as log:
        print(text, file=log)

@pytest.fixture(scope="module", autouse=True)
def costly(request):
    note("setup " + request.path.stem)
    yield
    note("teardown " + request.path.stem)

@pytest.fixture(autouse=True)
def noted(request):
    note("ran " + request.path.stem)
"""
XDIST = ("-p", "xdist.plugin", "--dist=loadgroup")


def write(folder, name, tests, mark="slow"):
    functions = "".join(f"@pytest.mark.{mark}\ndef test_{number}(): pass\n" for number in range(tests))
    (folder / f"test_{name}.py").write_text(f"import pytest\n{functions}")


def run(folder, *options):
    (folder / "conftest.py").write_text(CONFTEST)
    (folder / "log").write_text("")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-q", "--disable-warnings", *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def noted(folder, event):
    return re.findall(rf"^{event} test_(\w+)", (folder / "log").read_text(), re.MULTILINE)


@pytest.mark.parametrize("workers", [(), (*XDIST, "-n1", "--no-loadscope-reorder")], ids=["alone", "xdist"])
def test_nothing_is_set_up_after_the_deadline_and_the_run_passes(tmp_path, workers):
    (tmp_path / "test_a.py").write_text("import pytest\n@pytest.mark.skip\ndef test_skipped(): pass\n")
    write(tmp_path, "b", 3)
    write(tmp_path, "c", 2)
    done = run(tmp_path, "--deadline=2", *workers)
    assert done.returncode == 0, done.stdout + done.stderr
    assert noted(tmp_path, "ran") == ["b", "b"]
    assert noted(tmp_path, "setup") == noted(tmp_path, "teardown") == ["b"]
    assert "3 of 6 tests were not reached" in done.stdout
    assert done.stdout.splitlines()[-1].startswith("2 passed, 4 skipped")


def test_a_failure_before_the_deadline_fails_the_run(tmp_path):
    (tmp_path / "test_a.py").write_text("def test_fails(): assert False\ndef test_unreached(): pass\n")
    done = run(tmp_path, "--deadline=1", "--shuffle=abc", *XDIST, "-n2")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "1 of 2 tests were not reached" in done.stdout
    assert done.stdout.splitlines()[-1].startswith("1 failed, 1 skipped")


def test_the_order_follows_the_seed_keeps_files_together_and_begins_with_the_sockets(tmp_path):
    for name in "abcd":
        write(tmp_path, name, 1, mark="sockets")
    for size, name in enumerate("uvwxyz", start=5):  # xdist would begin with the largest
        write(tmp_path, name, size)

    def order(*options):
        done = run(tmp_path, *options)
        assert done.returncode == 0, done.stdout + done.stderr
        return [name for name, _ in groupby(noted(tmp_path, "ran"))]

    first = order("--shuffle=one")
    second = order("--shuffle=two")
    assert order("--shuffle=one", *XDIST, "-n1") == first
    for files in (first, second):
        assert sorted(files[:4]) == list("abcd")
        assert sorted(files[4:]) == list("uvwxyz")
    assert first[:4] != second[:4]
    assert first[4:] != second[4:]


def write_checks_of_compatibility(folder):
    (folder / "releases").mkdir()
    write(folder / "releases", "x", 1, mark="sockets")
    write(folder / "releases", "y", 1)
    write(folder, "z", 1, mark="compatibility")
    write(folder, "a", 2, mark="sockets")
    for name in "bcde":
        write(folder, name, 2)


@pytest.mark.parametrize("seed", ["one", "two"])
def test_the_checks_of_compatibility_run_first(tmp_path, seed):
    write_checks_of_compatibility(tmp_path)
    done = run(tmp_path, f"--shuffle={seed}")
    assert done.returncode == 0, done.stdout + done.stderr
    ran = noted(tmp_path, "ran")
    assert (ran[0], sorted(ran[1:3]), ran[3]) == ("x", ["y", "z"], "a")


def test_the_deadline_skips_no_check_of_compatibility(tmp_path):
    write_checks_of_compatibility(tmp_path)
    done = run(tmp_path, "--deadline=0", "--shuffle=one", *XDIST, "-n2")
    assert done.returncode == 0, done.stdout + done.stderr
    assert sorted(noted(tmp_path, "ran")) == list("xyz")
    assert "10 of 13 tests were not reached" in done.stdout


def test_ci_counts_from_its_start_and_only_ci_has_a_deadline(tmp_path):
    """A copy of the script runs among stand-ins. `make test` takes ten minutes on their clock."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    make = shutil.which("make")
    programs = {
        "date": "if [ -e tested ]; then echo 1600; else echo 1000; fi",
        "git": "echo abc123",
        "id": "echo 1000",
        "micromamba": "exit 1",
        "make": f'touch tested; {make} --dry-run "$@"',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}

    def steps(*command):
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True)
        return re.findall(r"(ruff check|static_types|(?<=--part ).*\S)", done.stdout)

    slow = f"slow --deadline={1000 + 80 * 60} --shuffle=abc123"
    assert steps(tmp_path / ".ci/run") == ["ruff check", "quick", "static_types", slow]
    assert steps(tmp_path / "make", "test-slow") == ["slow"]
