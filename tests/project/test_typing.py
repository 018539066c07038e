"""The package has no static errors, and mistakes in a course are some.

Each file in `typing/` makes a few, and marks the lines `# E: code`. The codes are those of mypy. Pyright finds errors
on the same lines.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FILES = sorted((ROOT / "tests" / "typing").glob("*.py"))
ERROR = re.compile(r"^(?P<path>.+?):(?P<line>\d+): error: .*\[(?P<code>[a-z-]+)\]$", re.MULTILINE)
MARK = re.compile(r"# E: (?P<codes>[a-z-]+(, [a-z-]+)*)$")

pytestmark = pytest.mark.xdist_group("typing")  # mypy needs minutes for the package: once, and not as the last


def marked(path: Path) -> set[tuple[int, str]]:
    """The errors that a file says it has: pairs of line and code."""
    return {
        (number, code)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if (mark := MARK.search(line))
        for code in mark["codes"].split(", ")
    }


@pytest.fixture(scope="session")
def found() -> dict[str, set[tuple[int, str]]]:
    """What mypy says of the package and of all files, by file: pairs of line and code."""
    command = [sys.executable, "-m", "mypy", "--no-error-summary", "p2pfl", *FILES]
    run = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert run.returncode == 1, run.stdout + run.stderr
    errors: dict[str, set[tuple[int, str]]] = {str(path): set() for path in FILES}
    for match in ERROR.finditer(run.stdout):
        errors.setdefault(str(ROOT / match["path"]), set()).add((int(match["line"]), match["code"]))
    return errors


@pytest.fixture(scope="session")
def found_by_pyright() -> dict[str, set[int]]:
    """The lines of all files in which pyright finds errors, by file."""
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "--outputjson", *FILES]
    run = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert run.returncode == 1, run.stdout + run.stderr
    errors: dict[str, set[int]] = {str(path): set() for path in FILES}
    for problem in json.loads(run.stdout)["generalDiagnostics"]:
        errors[problem["file"]].add(problem["range"]["start"]["line"] + 1)
    return errors


def test_the_package_has_none(found) -> None:
    assert found.keys() <= set(map(str, FILES))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_errors_are_just_where_they_are_marked(path, found) -> None:
    assert found[str(path)] == marked(path)
    assert bool(marked(path)) == (not path.stem.startswith("correct"))


@pytest.mark.slow
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_pyright_finds_them_too(path, found_by_pyright) -> None:
    assert found_by_pyright[str(path)] == {line for line, _ in marked(path)}
