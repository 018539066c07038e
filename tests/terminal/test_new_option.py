"""One new field in one file is an option of the commands, with its help and its reference."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.reference.fields import ROOT

pytestmark = pytest.mark.slow
FIELD = """
    spare_keys: tuple[Path, ...] = ()
    '''Keys that lie under the mat.'''
"""
PROGRAM = """
import contextlib
from pathlib import Path
from p2pfl.cli.main import main
from p2pfl.course.hosting.options import host_command
from tests.reference.commands import _rows, declared

keys = (Path("a"), Path("b"))
assert host_command(["--peers", "hub:1", "--spare-keys", "a", "b"])[0].spare_keys == keys
rows = [each.row for each in _rows(declared("doctor")[2])]
assert "| `--spare-keys` | list |  | Keys that lie under the mat. |" in rows
for command in ("join", "client"):
    with contextlib.suppress(SystemExit):
        main([command, "--help", "spare-keys"])
"""


def test_a_new_option_needs_one_declaration(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "p2pfl", tmp_path / "p2pfl")
    file = tmp_path / "p2pfl/host/link_options.py"
    before, field, after = file.read_text("utf-8").partition("\n    pad: bool")
    file.write_text(before + FIELD + field + after, "utf-8")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join((str(tmp_path), str(ROOT)))}
    command = [sys.executable, "-c", PROGRAM]
    said = subprocess.run(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert said.count("Keys that lie under the mat.") == 2
