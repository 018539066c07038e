"""requirements-core.txt agrees with pyproject.toml and with the imports of the core, and the core runs on it."""

import ast
import json
import shutil
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from p2pfl.cli.main import _BEYOND_CORE
from tests.end_to_end.process import free_port
from tests.project.test_architecture import CORE

ROOT = Path(__file__).parents[2]
FILE = ROOT / "requirements-core.txt"
LISTED = [Requirement(line) for line in FILE.read_text("utf-8").splitlines() if line and not line.startswith("#")]
ON_DEMAND = {
    "gmpy2": "the encryption of vertical methods",
    "matplotlib": "drawings of topologies",
    "networkx": "some families of topologies",
    "rich": "the tables and progress bars of commands",
    "torch": "trees of torch tensors",
    "uvloop": "a faster loop for scripts, if it is installed",
    "zeroconf": "--discover",
}
"""Imports of the core that a group with numpy never reaches."""


def imports_of_the_core():
    for name in ("__init__", *(name for layer in CORE for name in layer)):
        for path in (*ROOT.glob(f"p2pfl/{name}.py"), *ROOT.glob(f"p2pfl/{name}/**/*.py")):
            for node in ast.walk(ast.parse(path.read_bytes())):
                if isinstance(node, ast.Import):
                    yield from (each.name.partition(".")[0] for each in node.names)
                elif isinstance(node, ast.ImportFrom):
                    yield node.module.partition(".")[0]


def test_each_requirement_is_as_in_pyproject():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert set(LISTED) <= set(map(Requirement, project["dependencies"]))
    left_out = set(map(Requirement, project["dependencies"])) - set(LISTED)
    assert {each.name for each in left_out} == set(_BEYOND_CORE)


@pytest.mark.slow
def test_the_file_lists_what_the_core_imports_and_nothing_else():
    imported = set(imports_of_the_core()) - sys.stdlib_module_names - {"p2pfl", "_typeshed", *ON_DEMAND}
    homes = packages_distributions()
    assert {canonicalize_name(homes[name][0]) for name in imported} == {each.name for each in LISTED}


def uv(*arguments):
    done = subprocess.run([sys.executable, "-m", "uv", *map(str, arguments)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def installed_core(folder):
    """The Python of a new environment. The build gets a copy of the source, since it leaves files there."""
    source = folder / "source"
    for name in ("p2pfl", "examples", "topologies"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", ".*"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    python = folder / "venv/bin/python"
    uv("venv", "--python", sys.executable, folder / "venv")
    uv("pip", "install", "--python", python, "--requirement", FILE)
    uv("pip", "install", "--python", python, "--no-deps", source)
    return python


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
def test_a_masked_group_runs_on_exactly_these_requirements(tmp_path):
    python = installed_core(tmp_path)
    key = tmp_path / "network.key"
    subprocess.run([python, "-I", "-m", "p2pfl", "key", key], check=True)
    refused = subprocess.run([python, "-I", "-m", "p2pfl", "simulate", "digits"], cwd=tmp_path, capture_output=True)
    assert refused.returncode == 2 and b" needs " in refused.stderr
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    script = Path(__file__).with_name("core_member.py")
    with ExitStack() as running:
        members = []
        for number in range(3):
            command = [python, "-I", script, key, f"state{number}", str(number), *hosts]
            members.append(running.enter_context(subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE)))
            running.callback(members[-1].kill)
        outputs = [member.communicate(timeout=120)[0] for member in members]
    assert [member.returncode for member in members] == [0, 0, 0]
    for number, told in enumerate(map(json.loads, outputs)):
        assert told["mean"] == pytest.approx(2, abs=1e-3)
        assert told["members"] == 3
        assert Path(told["package"]).is_relative_to(tmp_path / "venv")
        assert (tmp_path / f"state{number}/kept-secagg.safetensors").exists()
        assert set(told["pages"].values()) == {200}
