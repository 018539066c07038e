"""Outside the description of a course, no code asks for a setting by its name as text, or for an algorithm by name."""

import ast
import re
from collections.abc import Iterator
from dataclasses import fields

import pytest

from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.config import Config
from tests.project.test_architecture import MODULES

DESCRIPTION = {
    "course.catalogue",  # the facts about each algorithm
    "course.shape",
    "rounds.common_settings",
    "course.config",  # reads a course file, before its tables have types
    "course.files",
    "formats.courses",  # converts the stored tables of earlier releases
    "course.building.script_tables",
    "course.simulation.arguments",  # puts the arguments of a call into such tables
    "course.identity",  # rewrites tables as earlier releases sent and hashed them
    "studies.jobs.same_question",  # rewrites the stored tables of any release, and may import no algorithm
    "rounds.compatibility",  # reads the fields that the rows of its table name
    "course.references",  # walks the tables for paths, before the algorithm may be imported
}
TABLES = {each.name for each in fields(Config)}
HOLDS_TABLES = re.compile(r"(?:\b|_)(tables|config|course|(loads|object_of)\(.*\)|_tables\(.*\)|to_mapping\(.*\))$")
HOLDS_SETTINGS = re.compile(r"(?:\b|_)(course|settings)$")
HOLDS_NAME = re.compile(r"(?:\b|_)(name|algorithm)$")


def texts(*nodes: ast.AST | None) -> set[str]:
    return {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def is_lookup(node: ast.AST) -> bool:
    match node:
        case ast.Call(ast.Name("getattr" | "hasattr"), [holder, key, *_]):
            return bool(texts(key) and HOLDS_SETTINGS.search(ast.unparse(holder)))
        case ast.Call(ast.Name("value_at"), [_, *path]):
            return bool(texts(*path))
        case ast.Subscript(holder, key, ast.Load()) | ast.Call(ast.Attribute(holder, "get"), [key, *_]):
            return bool(texts(key) & TABLES and HOLDS_TABLES.search(ast.unparse(holder)))
        case ast.Compare(left, _, [right]):
            named = texts(right, *getattr(right, "elts", ())) & CATALOGUE.keys()
            return bool(named and HOLDS_NAME.search(ast.unparse(left)))
        case ast.Dict(keys) | ast.Set(keys) | ast.Tuple(keys) | ast.List(keys):
            return 2 * len(texts(*keys) & CATALOGUE.keys()) > max(2, len(keys))
    return False


def lookups(tree: ast.AST) -> Iterator[ast.AST]:
    return filter(is_lookup, ast.walk(tree))


@pytest.mark.slow
def test_no_setting_and_no_algorithm_is_looked_up_by_name():
    found = [
        f"{module.name}:{node.lineno}: {ast.unparse(node)[:90]}"
        for module in MODULES
        if module.name not in DESCRIPTION
        for node in lookups(module.tree)
    ]
    assert not found, "\n".join(["use config.shape, CourseShape or CommonSettings:", *found])


@pytest.mark.parametrize(
    "code",
    [
        'getattr(config.course, "privacy", "plain")',
        'hasattr(self._settings, "holdout")',
        'tables["course"]["rounds"]',
        'value_at(tables, "course", "rounds")',
        'result.config.get("topology", {})',
        'orjson.loads(course.text)["model"]',
        'config.course.name == "local"',
        'options.algorithm not in ("kmeans",)',
        'SIZES = {"boost": 1, "forest": 2}',
    ],
)
def test_each_kind_of_lookup_is_found(code):
    assert list(lookups(ast.parse(code)))
