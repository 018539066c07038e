"""Reading a course imports its algorithm. One from elsewhere imports nothing until the user has allowed it.

A peer's course, and the resumed course of a stored run, are in tests/course/hosting/test_enrolment.py.
"""

import re
from pathlib import Path
from typing import Any

import orjson
import pytest

from p2pfl.cli.doctor.doctor import _hashes_of
from p2pfl.cli.main import main
from p2pfl.course.building.script_tables import chosen_tables
from p2pfl.course.config import course_hash, course_text, from_mapping, load_config, stored_course, to_mapping
from p2pfl.course.hosting.joining.offers import CourseText, checked_tables
from p2pfl.course.hosting.joining.resume import begin
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.options import LocalData
from p2pfl.course.hosting.stored_settings import with_stored_defaults
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.errors import ConfigError, CourseError
from p2pfl.terminal.console import Display
from tests.course.traps import Trap
from tests.project.test_architecture import MODULES

pytestmark = pytest.mark.slow


@pytest.fixture
def trap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Trap:
    """A file outside of the working folder."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return Trap(tmp_path / "mine.py")


def course(trap: Trap) -> dict[str, Any]:
    """A complete course with the trap as its algorithm, which is armed again afterwards."""
    small = {"topology": {"n": 3}, "data": {"subsample": 0.05}}
    found = to_mapping(from_mapping({"course": {"name": trap.algorithm, "rounds": 1}, **small}))
    trap.arm()
    return found


@pytest.mark.parametrize("command", ["simulate", "check", "data show", "tune", "fuzz"])
@pytest.mark.usefixtures("preloaded_workers")
def test_a_course_file_from_elsewhere(command: str, trap: Trap, capsys: pytest.CaptureFixture[str]) -> None:
    file = trap.file.with_name("course.toml")
    file.write_text(course_text(from_mapping(course(trap))))
    words = [*command.split(), str(file)]
    if command == "tune":
        words += ["--over", "train.lr=0.1,0.2", "--trials", "1"]
    elif command == "fuzz":
        words += ["--seeds", "1"]
    trap.arm()
    assert main(words) == 2
    assert not trap.ran
    said = capsys.readouterr().err
    assert (
        f"{file}, which is outside the working folder, has course.name '{trap.algorithm}' (code of this host)" in said
    )
    assert f"--code {trap.algorithm}" in said
    assert main([*words, "--code", trap.algorithm]) == 0
    assert trap.ran


@pytest.mark.parametrize("command", ["simulate train.py", "node --listen 127.0.0.1:0"])
def test_the_course_file_of_a_script(command: str, trap: Trap, capsys: pytest.CaptureFixture[str]) -> None:
    Path("train.py").touch()
    file = trap.file.with_name("job.toml")
    file.write_text(f'course.name = "{trap.algorithm}"\nmodel.name = "script"\ntopology.n = 4\n')
    trap.arm()
    assert main([*command.split(), "--course", str(file)]) == 2
    assert not trap.ran and re.search("outside the working folder.*copy the course file", capsys.readouterr().err)
    assert chosen_tables(file.rename(Path("job.toml")), {})["course"]["name"] == trap.algorithm and trap.ran


@pytest.mark.parametrize("setting", ["course.sampler", "attack.trigger"])
def test_other_code_in_the_course_file_of_a_script(setting: str, trap: Trap) -> None:
    file = trap.file.with_name("job.toml")
    file.write_text(f'{setting} = "{trap.algorithm}"\n')
    with pytest.raises(ConfigError, match=f"outside the working folder, has {setting}"):
        chosen_tables(file, {})
    assert not trap.ran


def test_the_course_file_of_the_doctor(trap: Trap) -> None:
    file = trap.file.with_name("course.json")
    file.write_bytes(orjson.dumps(course(trap)))
    with pytest.raises(ConfigError, match=f"outside the working folder, has course.name .*--code {trap.algorithm}"):
        _hashes_of(file, ())
    assert not trap.ran
    assert _hashes_of(file, (trap.algorithm,))[1] == course_hash(load_config(file, code=(trap.algorithm,)))


def test_another_algorithm_on_the_command_line_replaces_it(trap: Trap, capsys: pytest.CaptureFixture[str]) -> None:
    file = trap.file.with_name("course.json")
    file.write_bytes(orjson.dumps(course(trap)))
    assert load_config(file, "fedavg").course.name == "fedavg"
    assert not trap.ran
    assert main(["simulate", str(file), "--course.name", trap.algorithm]) == 0, "who types a path has allowed it"
    assert trap.ran


def test_the_stored_course_of_a_run_with_other_hosts(
    trap: Trap, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    """A client without torch has stored it as it came. A node with the same identity looks at it first."""
    options, tables = ProcessOptions(runs=Path("runs")), course(trap)
    kept = begin(options, RunMark("run", "another", "me", 1), tables)
    kept.folder.close()
    usual = from_mapping({"course": {"name": "fedavg"}})
    path, quiet = kept.folder.path, Display(as_json=False, total=0, quiet=True)
    for read in (load_config, stored_course):
        with pytest.raises(ConfigError, match=f"a run with other hosts, has course.name .*--code {trap.algorithm}"):
            read(path)
    for words in (["simulate", str(path)], ["predict", str(path), "new.csv"], ["evaluate", str(path)]):
        assert main(words) == 2
        assert f"--code {trap.algorithm}" in capsys.readouterr().err
    assert with_stored_defaults(options, "me", usual, quiet, (), LocalData()) == usual
    assert not caplog.text, "it may be an old run that nobody wants to resume"
    assert not trap.ran
    assert stored_course(path, [trap.algorithm]).course.name == trap.algorithm
    own = from_mapping(tables)
    assert with_stored_defaults(options, "me", own, quiet, (), LocalData()) == own, (
        "the user's own course file names it"
    )


TRUSTED = {  # by module, the origin of the tables that it reads
    "cli.init_fitting": "options",
    "cli.init_options": "options",
    "cli.init_proposals": "options",
    "cli.preview": "a constant",
    "course.building.script_tables": "options, and files, which it checks itself",
    "course.config": "files, which it checks itself",
    "course.hosting.course_text": "peers, checked there",
    "course.hosting.stored_settings": "a course that has been read before",
    "studies.jobs.same_question": "the name of a built-in algorithm",
    "course.hosting.hosted_world": "a constant",
    "course.hosting.joining_sites": "the name of an algorithm that has been read before",
    "course.hosting.own_files": "a course that has been read before",
    "course.simulation.arguments": "a user's program",
    "script.simulation.settings": "a user's program, options or course file",
    "script.course_backend.run.course": "a course that has been read before",
    "script.course_backend.options": "the name of an algorithm that has been read before",
    "studies.consent.review": "peers, checked there",
    "studies.service.serve": "a constant",
    "studies.sites.submission": "this site's user, checked there",
    "studies.runners.training_child": "a job, checked there again",
    "studies.runners.training_jobs": "the same user, checked by the submission",
    "course.tuning.options": "a course that has been read before",
    "course.tuning.worker": "the same",
}


def test_tables_are_read_where_their_origin_is_known() -> None:
    """Reading imports the algorithm. A new caller must call `refuse_algorithm` first if its tables may be a peer's."""
    callers = {module.name for module in MODULES if re.search(r"\bfrom_mapping\(", module.text)}
    assert callers == set(TRUSTED)


@pytest.mark.smoke
def test_a_client_without_torch_never_imports_it(trap: Trap) -> None:
    tables = course(trap)
    text = orjson.dumps(tables).decode()
    given = CourseText(text, course_hash(from_mapping(tables)), "hub", "run")
    trap.arm()
    assert checked_tables(given)["course"]["name"] == trap.algorithm
    assert not trap.ran
    tables["course"]["name"] = "./\x1b[2J.py:X"
    with pytest.raises(CourseError, match="the name of the peer's course is invalid"):
        checked_tables(CourseText(orjson.dumps(tables).decode(), "", "hub", "run"))
