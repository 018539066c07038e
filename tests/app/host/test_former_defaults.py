"""A run that an earlier release began is found by the same course file, although defaults have changed since."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, course_hash, from_mapping, to_mapping
from p2pfl.app.course.identity import FORMER, differences
from p2pfl.app.host.former_defaults import with_stored_defaults
from p2pfl.app.host.joining.resume import begin, begun
from p2pfl.app.host.service.process_options import ProcessOptions
from p2pfl.app.runs.run_folder import RunMark
from p2pfl.app.terminal.console import Display
from tests.sweeps import OF_EACH_KIND


def course(name: str, **settings: Any) -> Config[Any]:
    return from_mapping({"course": {"name": name, **settings}})


def begun_with(folder: Path, config: Config[Any]) -> ProcessOptions:
    """An unfinished run of this course, by the node "me"."""
    options = ProcessOptions(runs=folder)
    begin(options, RunMark("run", course_hash(config), "me", 0), to_mapping(config)).folder.close()
    return options


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMER)
def test_a_run_goes_on_with_the_defaults_that_it_began_with(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    now, then = course(name), course(name, **FORMER[name])
    assert now != then, "it is another default by now"
    options = begun_with(tmp_path, then)
    assert with_stored_defaults(options, "me", now, Display(as_json=False, total=0)) == then
    said = " ".join(capsys.readouterr().out.split())
    assert "was begun by an earlier release" in said and all(f"course.{setting}" in said for setting in FORMER[name])
    assert with_stored_defaults(options, "another", now, Display(as_json=False, total=0)) == now
    assert (
        with_stored_defaults(ProcessOptions(runs=tmp_path, fresh=True), "me", now, Display(as_json=False, total=0))
        == now
    )
    assert not capsys.readouterr().out


def test_what_a_course_file_sets_stays(tmp_path: Path) -> None:
    options = begun_with(tmp_path, course("scaffold", weights="equal", rounds=7))
    quiet = Display(as_json=False, total=0, quiet=True)
    assert with_stored_defaults(options, "me", course("scaffold", rounds=8), quiet).course.weights == "examples"
    assert with_stored_defaults(options, "me", course("scaffold", rounds=7), quiet).course.weights == "equal"


def releases() -> list[Any]:
    """Each course of each release, with the defaults of all tables that it had then; see tests/releases/make.py.

    CI has each default of an algorithm in at least one release, and the other tables of every release.
    """
    found, seen = [], set()
    for path in sorted(Path(__file__).parents[2].glob("releases/*/defaults.json")):
        defaults = json.loads(path.read_bytes())
        for name, table in defaults["courses"].items():
            tables = {**defaults["tables"], "course": table}
            settings = {(name, setting, repr(value)) for setting, value in table.items()}
            marks = pytest.mark.full if settings <= seen and name not in OF_EACH_KIND else ()
            seen |= settings
            found.append(pytest.param(tables, id=f"{path.parent.name}-{name}", marks=marks))
    return found


@pytest.mark.slow
@pytest.mark.compatibility
@pytest.mark.parametrize("stored", releases())
def test_a_run_of_a_release_is_found_with_all_the_defaults_that_it_began_with(stored: Any, tmp_path: Path) -> None:
    options = ProcessOptions(runs=tmp_path)
    begin(options, RunMark("run", "the hash of that time", "me", 0), stored).folder.close()
    now = course(stored["course"]["name"])
    resumed = with_stored_defaults(options, "me", now, Display(as_json=False, total=0, quiet=True))
    assert resumed is not None
    unlisted = differences(
        stored, json.loads(json.dumps(to_mapping(resumed)))
    )  # defaults that have changed and are not in FORMER
    assert unlisted in ("", "data.standardise=false")  # which the hosts of a run settle
    assert begun(options, "me", course_hash(resumed)) is not None


def test_the_hash_of_a_run_is_renewed_for_those_without_a_course_file(tmp_path: Path) -> None:
    options = ProcessOptions(runs=tmp_path)
    for name in ("fedavg", "dpsgd"):
        mark = RunMark(name, "the hash of that time", "me", 0)
        begin(options, mark, to_mapping(course(name))).folder.close()
    assert with_stored_defaults(options, "me", None, Display(as_json=False, total=0)) is None
    for name in ("fedavg", "dpsgd"):
        assert begun(options, "me", course_hash(course(name)), run=name) is not None


def test_former_defaults_are_those_of_courses_that_there_are() -> None:
    assert set(FORMER) <= set(ALGORITHMS)
