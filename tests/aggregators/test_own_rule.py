"""Robust rules by import path. The rules of p2pfl, named in this way, must give what they give by name."""

import doctest
from pathlib import Path

import pytest
import torch

import p2pfl.aggregators.own_rule
from p2pfl.aggregators.robust import Robust, Updates, robust
from p2pfl.aggregators.rules import SERVER
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.errors import ConfigError

SHIPPED = {
    "median": "coordinates:median",
    "trimmed-mean": "coordinates:trimmed_mean",
    "mean-around-median": "coordinates:mean_around_median",
    "krum": "combinations:krum",
    "geometric-median": "combinations:geometric_median",
    "centered-clipping": "combinations:centered_clipping",
}


@pytest.mark.slow
@pytest.mark.parametrize("before", [(), ("bucketing",), ("nearest-neighbor-mixing",)])
@pytest.mark.parametrize("name", SHIPPED)
def test_a_function_gives_what_the_rule_of_its_name_gives(name: str, before: tuple[str, ...]) -> None:
    vectors = torch.randn(9, 40, generator=torch.Generator().manual_seed(1))
    origin = torch.full((40,), 0.5)
    by_name, by_path = (
        robust(Updates(list(vectors), origin), RobustSpec(rule=rule, before=before), 7)
        for rule in (name, f"p2pfl.aggregators.{SHIPPED[name]}")
    )
    assert torch.equal(by_name, by_path)
    assert by_path.dtype == torch.float32


def written(folder: Path, text: str) -> str:
    (folder / "mine.py").write_text(f"import torch\nfrom p2pfl.aggregators import needs\n{text}")
    return f"{folder}/mine.py:rule"


def test_a_rule_says_how_many_updates_it_needs(tmp_path: Path) -> None:
    usual = RobustSpec(rule=written(tmp_path, "def rule(rows): return rows[0]"), byzantine=2)
    assert usual.fewest() == 5
    said = RobustSpec(
        rule=written(tmp_path, "@needs(lambda f: 4 * f + 3)\ndef rule(rows): return rows[0]"), byzantine=2
    )
    assert said.fewest() == 11
    with pytest.raises(ConfigError, match="against 2 needs 11 updates, and a round has 10"):
        said.check(SERVER, 10, "a round has")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("def rule(updates): return updates[0]", "needs the parameter 'updates'; it can only have rows, products, f"),
        ("def rule(f): return f", "must have a parameter named either rows or products"),
        (
            "def rule(rows): return rows",
            r"returned a tensor of shape \(3, 5\) for 3 updates; it must return .*, \(5,\)",
        ),
        ("def rule(products): return 1.0", "returned float for 3 updates; .* with one weight for each update"),
        ("def rule(rows): return rows[0] / 0 * 0", "returned NaN or infinite numbers"),
        ("def rule(rows):\n    return rows.men()", r"failed: AttributeError at .*mine\.py, line 4: "),
        ("@needs(lambda f: 1.5)\ndef rule(rows): return rows[0]", "needs 1.5 updates; give a whole number"),
    ],
)
def test_a_mistake_is_found_before_the_course(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=rf"course\.robust\.rule '{tmp_path}/mine.py:rule' {words}"):
        RobustSpec(rule=written(tmp_path, text)).check(SERVER, 9, "a round has")


def test_it_works_as_a_reducer(tmp_path: Path) -> None:
    path = written(tmp_path, "def rule(rows, f, radius): return rows.abs().amin(0) + f + radius")
    reducer = Robust(range(3), RobustSpec(rule=path, radius=0.5))
    for rank, number in enumerate((4.0, -2.0, 9.0)):
        reducer.add(rank, torch.tensor([number]), 1)
    assert reducer.value() == torch.tensor([3.5])


def test_examples_in_docstrings() -> None:
    assert doctest.testmod(p2pfl.aggregators.own_rule).failed == 0
