"""The page that follows a round names only files, classes, methods and messages that exist."""

import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "p2pfl"
PAGE = (ROOT / "docs/explanation/round.md").read_text("utf-8")
FOLDERS = ("script", "consensus", "peer_protocol", "node", "rounds", "sums")


@cache
def methods() -> dict[str, set[str]]:
    """The methods that each class defines, by its name. Patterns find them, since parsing would take seconds."""
    found: dict[str, set[str]] = {}
    for folder in FOLDERS:
        for path in (PACKAGE / folder).rglob("*.py"):
            for name, body in re.findall(r"\nclass (\w+).*((?:\n .*|\n(?=\n))*)", path.read_text("utf-8")):
                found.setdefault(name, set()).update(re.findall(r"\n    (?:async )?def (\w+)", body))
    return found


def test_every_path_exists() -> None:
    paths = set(re.findall(r"`([\w/]+(?:/|\.py))`", PAGE))
    assert len(paths) > 10
    assert not [path for path in paths if not (PACKAGE / path).exists()]


def test_every_method_is_defined_in_the_class_that_the_page_names() -> None:
    named = set(re.findall(r"`([A-Z]\w+)\.(\w+)`", PAGE))
    assert len(named) > 50
    assert not [f"{owner}.{name}" for owner, name in named if name not in methods().get(owner, ())]


def test_a_file_in_brackets_defines_the_class_before_it() -> None:
    named = re.findall(r"`([A-Z]\w+)[.\w]*` \(`([\w/]+\.py)`\)", PAGE)
    assert len(named) > 10
    for owner, path in named:
        assert re.search(rf"^class {owner}\b", (PACKAGE / path).read_text("utf-8"), re.MULTILINE), (owner, path)


def test_every_message_of_a_diagram_is_a_class() -> None:
    diagrams = "".join(re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL))
    messages = set(re.findall(r"\b[A-Z]\w+", diagrams))
    assert len(messages) > 10
    assert not messages - methods().keys()
