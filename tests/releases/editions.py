"""The editions of the files in `examples/`. A file that several releases share needs only one run."""

from __future__ import annotations

import ast
import json
import tarfile
import tomllib
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.releases.kit import RELEASES, SAMPLES

WITH_EXAMPLES = (RELEASES[0], SAMPLES / "40a9dca", *RELEASES[1:])


@dataclass(frozen=True)
class Edition:
    release: Path  # the first that has it
    name: str  # its path in `examples/`
    meaning: str
    is_first: bool  # of the editions with this name

    @property
    def id(self) -> str:
        return f"{self.release.name}-{self.name}"


def code_of(notebook: bytes) -> str:
    cells = json.loads(notebook)["cells"]
    return "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")


def meaning_of(name: str, content: bytes) -> str:
    """A program, notebook or course file without its layout, its comments and the text of its docstrings."""
    if name.endswith(".toml"):
        return repr(tomllib.loads(content.decode()))
    if name.endswith(".ipynb"):
        content = code_of(content).encode()
    tree = ast.parse(content)
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ""
    return ast.dump(tree)


@cache
def editions(ending: str) -> list[Edition]:
    """The files with this ending, oldest first, without those that mean the same in an earlier release."""
    found: list[Edition] = []
    for release in WITH_EXAMPLES:
        with tarfile.open(release / "examples.tar.gz") as archive:
            for member in (each for each in archive if each.name.endswith(ending)):
                name = member.name.removeprefix("./examples/")
                meaning = meaning_of(name, archive.extractfile(member).read())  # type: ignore[union-attr] # a file
                earlier = [each.meaning for each in found if each.name == name]
                if meaning not in earlier:
                    found.append(Edition(release, name, meaning, is_first=not earlier))
    return found
