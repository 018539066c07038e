"""A new setting is one field of a settings class. All else follows from it."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import p2pfl
from p2pfl.course.config import from_mapping, to_mapping
from tests.preloaded import forking

FIELD = '    novel: Literal["old", "new"] = field(default="old", kw_only=True)\n    """A way that no release has."""\n'
CLASSES = {"train": ("learn/specs.py", "TrainSpec"), "course": ("rounds/server/settings.py", "FedAvgSettings")}
PROGRAM = """
import contextlib, io, json, sys, tomllib
from p2pfl.course.config import course_text, is_course_of
from p2pfl.course.options import CourseOptions, parse_options
from p2pfl.course.permission import reaches
from p2pfl.course.shape import CourseShape
from p2pfl.course.hosting.course_text import draft_of, read_course
from p2pfl.course.hosting.joining.offers import checked_tables

def facts(*options):
    config = parse_options(CourseOptions, ["course.toml", *options], "p2pfl").config
    draft = draft_of(config, "hub", "run")
    received, read = checked_tables(draft), read_course(draft, ())
    return {
        "hash": draft.hash,
        "sent": received,
        "finds_run": is_course_of(config, json.load(open("stored.json"))),
        "read": {"train": read.train.novel, "course": read.course.novel},
        "shape": CourseShape(received).trains.different[0].novel,
        "file": tomllib.loads(course_text(read)),
        "needs_permission": [each.field for each in reaches(read)],
    }

found = {"usual": facts(), **{table: facts(f"--{table}.novel", "new") for table in ("train", "course")}}
for table in ("train", "course"):
    with contextlib.redirect_stdout(io.StringIO()) as page, contextlib.suppress(SystemExit):
        facts("--help", table)
    found[table]["help"] = " ".join(page.getvalue().split())
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The facts that a copy of p2pfl reports, in which two classes have one more field."""
    home = tmp_path_factory.mktemp("next")
    shutil.copytree(Path(p2pfl.__file__).parent, home / "p2pfl")
    for file, name in CLASSES.values():
        path = home / "p2pfl" / file
        before, head, body = path.read_text("utf-8").partition(f"class {name}")
        docstring, end, rest = body.partition('"""\n\n')
        assert rest, f"{file} has no class {name} with a docstring"
        path.write_text(before + head + docstring + end + FIELD + rest, "utf-8")
    (home / "course.toml").write_text('[course]\nname = "fedavg"\n')
    (home / "stored.json").write_text(json.dumps(to_mapping(from_mapping({"course": {"name": "fedavg"}}))))
    with forking():
        done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=home, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
def test_a_new_field_is_sent_at_its_default_and_a_run_without_it_is_still_found(next_release):
    usual = next_release["usual"]
    assert usual["sent"]["train"]["novel"] == "old"
    assert usual["finds_run"] and not next_release["train"]["finds_run"]
    assert usual["read"] == {"train": "old", "course": "old"}
    assert usual["shape"] == "old"


@pytest.mark.slow
@pytest.mark.parametrize("table", CLASSES)
def test_a_new_field_is_an_option_with_help_that_is_hashed_and_reaches_a_host(table, next_release):
    changed = next_release[table]
    assert f"--{table}.novel" in changed["help"] and "A way that no release has" in changed["help"]
    assert changed["hash"] != next_release["usual"]["hash"]
    assert changed["sent"][table]["novel"] == changed["read"][table] == changed["file"][table]["novel"] == "new"
    assert changed["shape"] == changed["read"]["train"]
    assert not changed["needs_permission"]
