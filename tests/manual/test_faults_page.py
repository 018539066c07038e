"""docs/explanation/faults.md is complete: it has every fault and every invariant, and each names its tests."""

import re
from pathlib import Path

from p2pfl.sim.faults.checkers import CHECKERS

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "docs/explanation/faults.md").read_text(encoding="utf-8")


def rows(kind: str) -> list[list[str]]:
    """The cells of the lines whose first cell is a number of this kind."""
    lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in TEXT.splitlines() if line[:1] == "|"]
    return [cells for cells in lines if re.fullmatch(rf"{kind}\d+", cells[0])]


def test_every_fault_and_every_invariant_is_there() -> None:
    assert [cells[0] for cells in rows("F")] == [f"F{number}" for number in range(1, 35)]
    assert sorted({int(cells[0][1:]) for cells in rows("I")}) == list(range(1, 21))


def test_each_row_names_a_test() -> None:
    comment = re.compile(r"<!-- tests/\S+::test_\w+( tests/\S+::test_\w+)* -->$")
    without = [cells[0] for cells in (*rows("F"), *rows("I")) if not comment.search(cells[2])]
    assert not without, f"these rows name no test: {', '.join(without)}"


def test_every_checker_is_there() -> None:
    named = [cells[2].split("`")[1] for cells in rows("I")]
    assert sorted(named) == sorted(checker.__name__ for checker in CHECKERS.values())
