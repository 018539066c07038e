"""What pip installs is complete: pyproject.toml lists each package by hand."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.supported_platform import obstacle

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
SETUPTOOLS = PYPROJECT["tool"]["setuptools"]
FILES = [path for path in (ROOT / "p2pfl").rglob("*") if path.is_file() and "__pycache__" not in path.parts]


def package(path: Path) -> str:
    return ".".join(path.parent.relative_to(ROOT).parts)


def test_every_package_is_installed() -> None:
    elsewhere = set(SETUPTOOLS["package-dir"])  # examples and topologies
    assert set(SETUPTOOLS["packages"]) - elsewhere == {package(path) for path in FILES if path.suffix == ".py"}


def test_every_data_file_is_installed() -> None:
    patterns = SETUPTOOLS["package-data"]
    data = [path for path in FILES if path.suffix != ".py"]
    assert data
    missing = [path for path in data if not any(fnmatch(path.name, each) for each in patterns.get(package(path), ()))]
    assert missing == []


def test_the_description_of_the_wheel_has_no_link_that_needs_a_clone() -> None:
    text = PYPROJECT["project"]["readme"]["text"]
    targets = re.findall(r"(?:\]\(|\]: |src=\"|href=\")(\S+)", text)
    assert [target for target in targets if not target.startswith("https://")] == []


def test_the_changelog_and_the_page_on_installing_name_this_version() -> None:
    version = PYPROJECT["project"]["version"]
    assert re.findall(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)[0] == version
    wheels = re.findall(r"p2pfl_aio-([\d.]+)-", (ROOT / "docs/how-to/install.md").read_text("utf-8"))
    assert set(wheels) == {version}


@pytest.mark.parametrize(
    ("host", "named"),
    [
        (("3.11.7", "Linux", "x86_64", "2.28"), None),
        (("3.14.0", "Darwin", "arm64", "14.0"), None),
        (("3.12.1", "Darwin", "arm64", "26.1"), None),
        (("3.9.6", "Darwin", "arm64", "15.2"), "PYTHON="),
        (("3.12.1", "Darwin", "arm64", "13.6.1"), "macOS 14"),
        (("3.12.1", "Darwin", "x86_64", "15.2"), "Intel"),
        (("3.12.1", "Linux", "x86_64", "2.17"), "glibc"),
        (("3.12.1", "Linux", "aarch64", ""), "glibc"),
    ],
)
def test_a_host_without_our_torch_is_told_why(host: tuple[str, str, str, str], named: str | None) -> None:
    said = obstacle(*host)
    assert said is None if named is None else named in str(said)


def test_make_checks_the_host_for_the_pinned_torch_before_it_installs() -> None:
    [pinned] = re.findall(r"^torch==(.*)", (ROOT / "constraints.txt").read_text("utf-8"), re.MULTILINE)
    assert f"torch {pinned} " in str(obstacle("3.12.1", "Darwin", "arm64", "13.0"))  # a new pin needs new limits
    first = (ROOT / "Makefile").read_text("utf-8").partition("\n.venv/package:")[2].splitlines()[1]
    assert "supported_platform" in first
    subprocess.run([sys.executable, *first.split()[1:]], cwd=ROOT, check=True, timeout=60)
