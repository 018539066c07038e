"""Each public name of each release can be imported from the module that defined it, by the table of moved names.

`python -m tests.releases.test_moved` prints the lines that the table lacks.
"""

from __future__ import annotations

import importlib
import json
import pickle  # noqa: TID251 - users pickle their objects
import subprocess
import sys
import warnings
from collections import Counter
from collections.abc import Iterator
from functools import cache
from importlib.resources import files
from pathlib import Path

import pytest

import p2pfl
from p2pfl.moved import moves, new_place
from tests.releases.homes import Names, modules_of
from tests.releases.kit import RELEASES, old_names
from tests.releases.public_names import imported

pytestmark = pytest.mark.slow
SLOW = {"p2pfl.integrations.lightning", "p2pfl.integrations.transformers"}  # test_imports.py has them


@cache
def homes(release: Path) -> dict[str, dict[str, list[str]]]:
    return json.loads((release / "homes.json").read_bytes())


@cache
def today() -> dict[str, Names]:
    return modules_of(Path(p2pfl.__file__).parents[1])


def exists(module: str, name: str = "") -> bool:
    names = today().get(module)
    return names is not None and name in {"", *names.defined, *names.imported}


def defining(name: str) -> list[str]:
    return [module for module, names in today().items() if name in names.defined]


def successor(module: str, names: list[str]) -> str:
    """The module that has all of several names of a vanished one, or its file name and half of them; or empty."""
    for new, count in Counter(new for name in names for new in defining(name)).most_common():
        if count == len(names) > 1 or (2 * count >= len(names) and new.split(".")[-1] == module.split(".")[-1]):
            return new
    return ""


def missing_lines() -> Iterator[str]:
    """The lines that the table lacks, without importing anything. `?` stands for a new place that was not found."""
    for old in moves():
        place = new_place(*old.split(":"))
        if not exists(*place):
            yield _line(*place)
    for release in RELEASES:
        for module, names in homes(release).items():
            parent = today().get(module.rpartition(".")[0])  # a module that is no package can have none below it
            is_lost = new_place(module)[0] == module and not exists(module) and (parent is None or parent.is_package)
            if is_lost and (new := successor(module, [*names["public"], *names["other"]])):
                yield f'"{module}": "{new}",'.replace("p2pfl.", "")
            yield from (_line(*place) for name in names["public"] if not exists(*(place := new_place(module, name))))


def _line(module: str, name: str) -> str:
    if not name:
        return f'"{module}": "?",'.replace("p2pfl.", "")
    return f'"{module}:{name}": "{" or ".join(defining(name)) or "?"}:{name}",'.replace("p2pfl.", "")


def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=False)


def test_the_table_lacks_no_line() -> None:
    assert sorted(set(missing_lines())) == []


def test_nothing_is_left_at_an_old_place() -> None:
    assert [old for old in moves() if exists(*old.split(":"))] == []


@pytest.mark.smoke
@old_names
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_public_names_are_imported_from_the_modules_that_defined_them(release: Path) -> None:
    names = [(module, name) for module in homes(release).keys() - SLOW for name in homes(release)[module]["public"]]
    assert len(names) > 100
    for module, name in names:
        assert imported(f"{module}:{name}") is imported(":".join(new_place(module, name)))


@pytest.mark.parametrize(
    ("statement", "old", "new"),
    [
        ("from p2pfl.link.websocket import WebSocketTransport as found", "link.websocket.", "WebSocketTransport"),
        ("import p2pfl.link.websocket; found = p2pfl.link.websocket.WebSocketTransport", "link.", "WebSocketTransport"),
        ("from p2pfl.app import config; found = config.Config", "app.config.Config", "Config"),
        ("from p2pfl.app.config import *; found = Config", "app.config.", "Config"),
        ("from p2pfl.app.simulation import simulate as found", "app.simulation.simulate", "simulate"),
        ("from p2pfl.app.catalogue import COURSES as found", "app.catalogue.COURSES", "ALGORITHMS"),
        ("from p2pfl.data.kind import DataKind as found", "data.kind.DataKind", "data.schema:DataSchema"),
        ("from p2pfl.data.schema import DataKind as found", "data.schema.DataKind", "data.schema:DataSchema"),
        ("from p2pfl.courses.messages import Train as found", "courses.messages.Train", "rounds.messages:Train"),
    ],
)
def test_an_old_path_warns_at_the_line_of_the_user(statement: str, old: str, new: str) -> None:
    value, names = imported(f"p2pfl.{new}" if ":" in new else f"p2pfl:{new}"), {}
    with pytest.warns(DeprecationWarning, match=f"^p2pfl.{old}") as caught:
        exec(compile(f"\n{statement}", "mine.py", "exec"), names)
    assert names["found"] is value
    assert {(each.filename, each.lineno) for each in caught} == {("mine.py", 2)}
    named = [str(each.message).rpartition(" ")[2] for each in caught]
    assert any(imported(":".join(path.rsplit(".", 1))) is value for path in named)


@pytest.mark.parametrize("module", ["p2pfl.link.websocket", "p2pfl.courses", "p2pfl.data.tables"])
def test_other_names_are_missing_as_usual(module: str) -> None:
    with pytest.raises(ImportError, match="nothing"):
        exec(f"from {module} import nothing")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"{module}.nothing")


def test_a_star_gives_the_released_names_of_algorithms_without_a_warning() -> None:
    names: dict[str, object] = {}
    exec("from p2pfl.algorithms import *", names)
    assert names["mixing"] is names["gossip_algorithm"] and "starred" in names


def test_a_pickle_with_an_old_path_is_read() -> None:
    spec = p2pfl.TopologySpec(n=4)
    written = pickle.dumps(spec, 0).replace(type(spec).__module__.encode(), b"p2pfl.app.config")
    with pytest.warns(DeprecationWarning, match="p2pfl.app.config.TopologySpec"):
        assert pickle.loads(written) == spec


def test_a_package_that_names_have_left_keeps_its_files() -> None:
    with warnings.catch_warnings(action="error"):
        assert (files("p2pfl.data.tables") / "features.py").is_file()


def test_old_modules_load_nothing_until_a_name_is_used() -> None:
    program = (
        "import importlib, sys, p2pfl.moved\n"
        "for old in p2pfl.moved.moves():\n"
        "    ':' in old or importlib.import_module(old)\n"
        "print({'torch', 'numpy', 'aiohttp'} & sys.modules.keys())"
    )
    assert python("-W", "error", "-c", program).stdout == "set()\n"


def test_a_folder_that_an_upgrade_has_left_hides_no_old_module(tmp_path: Path) -> None:
    (tmp_path / "courses/__pycache__").mkdir(parents=True)
    program = (
        "import p2pfl, sys; p2pfl.__path__.append(sys.argv[1]); import p2pfl.courses.messages as old; print(old.Train)"
    )
    assert "p2pfl.rounds.messages.Train" in python("-c", program, str(tmp_path)).stdout


def test_a_moved_module_runs_as_a_program() -> None:
    old, new = (python("-m", f"p2pfl.app.{module}") for module in ("results.trackers", "runs.tracker_export"))
    assert "DeprecationWarning" in old.stderr and "p2pfl.app.runs.tracker_export" in old.stderr
    assert (old.returncode, old.stderr.splitlines()[-1]) == (new.returncode, new.stderr.splitlines()[-1])


if __name__ == "__main__":
    print("\n".join(sorted(set(missing_lines()))) or "The table lacks no line.")
