"""What pip installs is complete, and has nothing else."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from tests.supported_platform import obstacle

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))


def packed(root: Path) -> set[str]:
    """The paths in the wheel of a source tree."""
    return {file.distribution_path for file in WheelBuilder(str(root)).recurse_included_files()}


@pytest.mark.slow
def test_the_wheel_has_every_file_of_the_package_and_the_examples() -> None:
    own = [path for path in (ROOT / "p2pfl").rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    beside = [*ROOT.glob("examples/*.py"), *ROOT.glob("examples/*.toml"), *ROOT.glob("topologies/*.*")]
    expected = {str(path.relative_to(ROOT)) for path in own} | {f"p2pfl/{path.relative_to(ROOT)}" for path in beside}
    assert packed(ROOT) == expected


def test_the_wheel_has_no_key_and_no_run(tmp_path: Path) -> None:
    for name in ("p2pfl/new/code.py", "p2pfl/network.key", "examples/identity.key", "examples/runs/a/course.toml"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    assert packed(tmp_path) == {"p2pfl/new/code.py"}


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
        (("3.14.8", "Linux", "x86_64", "2.28"), None),
        (("3.14.0", "Darwin", "arm64", "14.0"), None),
        (("3.15.1", "Darwin", "arm64", "26.1"), None),
        (("3.13.0", "Linux", "x86_64", "2.28"), "PYTHON="),
        (("3.9.6", "Darwin", "arm64", "15.2"), "PYTHON="),
        (("3.15.1", "Darwin", "arm64", "13.6.1"), "macOS 14"),
        (("3.15.1", "Darwin", "x86_64", "15.2"), "Intel"),
        (("3.15.1", "Linux", "x86_64", "2.17"), "glibc"),
        (("3.15.1", "Linux", "aarch64", ""), "glibc"),
    ],
)
def test_a_host_without_our_torch_is_told_why(host: tuple[str, str, str, str], named: str | None) -> None:
    said = obstacle(*host)
    assert said is None if named is None else named in str(said)


def test_make_checks_the_host_for_the_pinned_torch_before_it_installs() -> None:
    [pinned] = re.findall(r"^torch==(.*)", (ROOT / "constraints.txt").read_text("utf-8"), re.MULTILINE)
    assert f"torch {pinned} " in str(obstacle("3.15.1", "Darwin", "arm64", "13.0"))  # a new pin needs new limits
    first = (ROOT / "Makefile").read_text("utf-8").partition("\n.venv/package:")[2].splitlines()[1]
    assert "supported_platform" in first
    subprocess.run([sys.executable, *first.split()[1:]], cwd=ROOT, check=True, timeout=60)
