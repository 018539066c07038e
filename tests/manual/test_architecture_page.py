"""The page on the architecture names files that exist, and has the layers that the tests enforce."""

from __future__ import annotations

import re

from tests.project.test_architecture import APP, CORE, LAYERS, ROOT

PAGE = (ROOT / "docs/explanation/architecture.md").read_text("utf-8")


def folder_tables() -> list[list[list[str]]]:
    """For each table of folders, the names in the first cell of each row."""
    tables = re.findall(r"^\| folder \| content \|\n.*\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
    return [[re.findall(r"`(\w+)", row.split("|")[1]) for row in table.splitlines()] for table in tables]


def test_the_tables_of_folders_have_the_order_of_the_imports() -> None:
    core, above, app = folder_tables()
    assert [tuple(row) for row in reversed(core)] == list(CORE)
    assert [tuple(row) for row in reversed(above + core)] == list(LAYERS)
    assert tuple(name for row in app for name in row) == APP


def test_every_path_exists() -> None:
    paths = set(re.findall(r"`([\w/]+(?:/|\.py))`", PAGE)) - {f"{name}/" for name in APP}
    assert len(paths) > 50
    assert not [path for path in paths if not (ROOT / "p2pfl" / path).exists()]
