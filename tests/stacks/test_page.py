"""The manual lists the stacks and the versions that `make test-stacks` runs."""

import re
from pathlib import Path

from tests.stacks.catalogue import STACKS

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/reference/stacks.md").read_text("utf-8")


def column(title):
    header, *rows = (line.strip("| ").split(" | ") for line in PAGE.splitlines() if line.startswith("| "))
    return [row[header.index(title)] for row in rows]


def requirements(path):
    return {line for line in (ROOT / path).read_text("utf-8").splitlines() if line and not line.startswith("#")}


def test_the_table_has_the_pinned_versions():
    listed = {each.replace(" ", "==") for cell in column("tested version") for each in cell.split(", ")}
    ultralytics = requirements("tests/stacks/requirements-ultralytics.txt")
    assert listed == requirements("tests/stacks/requirements.txt") | ultralytics


def test_the_page_has_the_pinned_torch():
    [version] = re.findall(r"with torch (\d\S+)", PAGE)
    assert f"OLDER_TORCH := {version}" in (ROOT / "tests/environments.mk").read_text("utf-8").splitlines()


def test_the_table_has_every_stack():
    assert column("name") == [f"`{name}`" for name in STACKS]
