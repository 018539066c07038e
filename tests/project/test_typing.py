"""`make types` compares mypy's errors with the marks in `tests/typing/`. Pyright finds errors on the same lines."""

import json
import subprocess
import sys

import pytest

from tests.project import static_types
from tests.project.static_types import FILES, ROOT, marked

MARKED = "{path}:2: error: No such name  [name-defined]\n{path}:2: note: Did you mean another?\n"


def test_each_program_has_marks_unless_it_is_correct() -> None:
    assert {path.stem for path in FILES if not marked(path)} == {"correct", "correct_streams"}


@pytest.mark.parametrize(
    ("code", "output", "complaint"),
    [
        (1, MARKED, None),
        (1, MARKED + "p2pfl/text.py:2: error: No such name  [name-defined]\n", r"^p2pfl/text\.py:2: "),
        (1, MARKED + "p2pfl/text.py: error: Without a line\n", r"^p2pfl/text\.py: "),
        (1, MARKED.replace("name-defined", "misc"), r"(?s)\[misc\].*missed.*\[name-defined\]"),
        (1, MARKED.replace(":2:", ":1:"), r"(?s):1: error.*:2: mypy has missed"),
        (0, "", "code 0"),
        (1, "", "code 1"),
        (2, MARKED, "code 2"),
    ],
    ids=["as marked", "in the package", "no line", "other code", "other line", "none", "no mypy", "crash"],
)
def test_make_types_passes_only_with_just_the_marked_errors(code, output, complaint, tmp_path, monkeypatch) -> None:
    path = tmp_path / "program.py"
    path.write_text("known = 1\nunknown  # E: name-defined\n")
    run = subprocess.CompletedProcess([], code, output.format(path=path), "")
    monkeypatch.setattr(static_types, "FILES", [path])
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: run)
    if complaint is None:
        static_types.main()
    else:
        with pytest.raises(SystemExit, match=complaint):
            static_types.main()


@pytest.mark.slow
def test_pyright_finds_errors_on_just_the_marked_lines() -> None:
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "--outputjson", *FILES]
    run = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert run.returncode == 1, run.stdout + run.stderr
    problems = json.loads(run.stdout)["generalDiagnostics"]
    found = {(problem["file"], problem["range"]["start"]["line"] + 1) for problem in problems}
    assert found == {(str(path), line) for path in FILES for line, _ in marked(path)}
