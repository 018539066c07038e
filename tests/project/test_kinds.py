"""A product asks a kind of course for a property, and never whether a course is on tables."""

import ast
import subprocess
import sys

import pytest

from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.kinds import kind_of_algorithm, kind_of_family
from tests.project.test_architecture import MODULES, PRODUCTS

pytestmark = pytest.mark.slow
DECLARING = {"course.catalogue", "course.shape", "course.kinds"}
OF_PRODUCTS = [module for module in MODULES if module.folder in PRODUCTS - {"studies"}]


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


def test_no_product_asks_whether_a_course_is_on_tables():
    asking = [module for module in OF_PRODUCTS if module.name not in DECLARING]
    assert not [f"{module.name}:{node.lineno}" for module in asking for node in module.nodes if asks(node)]


def test_a_name_and_its_algorithm_have_the_same_kind():
    for name, entry in CATALOGUE.items():
        assert kind_of_family(entry.kind) is kind_of_algorithm(ALGORITHMS[name])


@pytest.mark.smoke
def test_the_lookup_loads_neither_torch_nor_polars():
    program = (
        "import sys; from p2pfl.course.shape import CourseShape\n"
        "assert not CourseShape({'course': {'name': 'glm'}}).kind.trains\n"
        "assert not {'torch', 'polars', 'p2pfl.tables'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=30)
