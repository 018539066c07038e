"""The app asks a kind of course for a property or a part, and never whether a course is on tables."""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys
from importlib import import_module

import pytest

from p2pfl.app.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.app.course.kinds import kind_of_algorithm, kind_of_family
from tests.project.test_architecture import MODULES

pytestmark = pytest.mark.slow
DECLARING = {"app.course.catalogue", "app.course.shape", "app.course.kinds"}
APP = [module for module in MODULES if module.folder == "app"]


def asks(node: ast.AST) -> bool:
    match node:
        case ast.Constant("tables") | ast.Attribute(attr="of_tables") | ast.Name("of_tables"):
            return True
        case ast.Call(ast.Name("isinstance" | "issubclass"), [_, kind]):
            return "TableSet" in ast.unparse(kind)  # TableSettings, TableSetup
        case ast.If(test) | ast.IfExp(test) | ast.Call(ast.Name("bool"), [test]):
            values = test.values if isinstance(test, ast.BoolOp) else [test]
            return any(ast.unparse(each).endswith("setup.tables") for each in values)
    return False


def test_the_app_does_not_ask_whether_a_course_is_on_tables():
    asking = [module for module in APP if module.name not in DECLARING and module.package != "app.tables"]
    assert not [f"{module.name}:{node.lineno}" for module in asking for node in module.nodes if asks(node)]


def test_each_part_takes_the_place_of_one_function_with_the_same_parameters():
    for name, home in kind_of_family("tables").parts.items():
        (usual,) = (
            function
            for module in APP
            for function in module.tree.body
            if isinstance(function, ast.FunctionDef) and function.name == name and module.package != "app.tables"
        )
        parameters = [each.arg for each in (*usual.args.args, *usual.args.kwonlyargs)]
        assert list(inspect.signature(getattr(import_module(home), name)).parameters) == parameters
        assert any(f".own({name})" in module.text for module in APP), f"nothing asks for {name}"


def test_a_name_and_its_algorithm_have_the_same_kind():
    for name, entry in CATALOGUE.items():
        assert kind_of_family(entry.kind) is kind_of_algorithm(ALGORITHMS[name])


@pytest.mark.smoke
def test_the_lookup_loads_neither_torch_nor_polars():
    program = (
        "import sys; from p2pfl.app.course.shape import CourseShape\n"
        "assert not CourseShape({'course': {'name': 'glm'}}).kind.trains\n"
        "assert not {'torch', 'polars', 'p2pfl.app.tables'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30)
