"""The page on the architecture names files that exist, and has the layers that the tests enforce."""

import re
from collections import Counter
from itertools import chain

import pytest

from tests.project.test_architecture import CORE, LAYERS, MODULES, ROOT, WITHIN

PAGE = (ROOT / "docs/explanation/architecture.md").read_text("utf-8")


def folder_tables() -> list[list[list[str]]]:
    """For each table of folders, the names in the first cell of each row."""
    tables = re.findall(r"^\| folder \| content \|\n.*\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
    return [[re.findall(r"`(\w+)", row.split("|")[1]) for row in table.splitlines()] for table in tables]


def test_the_tables_of_folders_have_the_order_of_the_imports() -> None:
    script, course, above, core = folder_tables()
    assert [tuple(row) for row in reversed(core)] == list(CORE)
    assert [tuple(row) for row in reversed(above + core)] == list(LAYERS)
    for table, folders in ((script, WITHIN["script"]), (course, WITHIN["course"])):
        assert [name for row in table for name in row] == list(filter(None, folders))


def test_the_picture_has_every_folder_and_true_sizes() -> None:
    picture = re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL)[0]
    lines = Counter()
    for module in MODULES:
        lines[module.folder] += module.text.count("\n")
    assert set(re.findall(r"(\w+)/", picture)) == {module.folder for module in MODULES if module.package}
    for folders, thousands in re.findall(r"((?:\w+/ +)+)(\d+)k", picture):
        counted = sum(lines[folder] for folder in re.findall(r"\w+", folders))
        assert counted / 1000 == pytest.approx(int(thousands), rel=0.1, abs=1), folders


def test_every_path_exists() -> None:
    paths = set(re.findall(r"`([\w/]+(?:/|\.py))`", PAGE)) - {f"{name}/" for name in chain(*WITHIN.values())}
    assert len(paths) > 50
    assert not [path for path in paths if not (ROOT / "p2pfl" / path).exists()]
