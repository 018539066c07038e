"""Each rule behaves as its row says. A new rule is tested without a line here."""

from pathlib import Path

import pytest
import torch

from p2pfl.aggregators.robust import Updates, robust
from p2pfl.aggregators.rules import RULES, Rule, rules_where
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.rounds.gossip.robust import _by_distance

ROWS = torch.randn(9, 9, generator=torch.Generator().manual_seed(0))
NAMES = [name for name in RULES if name != "mean"]


def combined(name: str, rows: torch.Tensor, radius: float = 0.0, progress: float = 0.0) -> torch.Tensor:
    spec = RobustSpec(rule=name, radius=radius)
    if not spec.by_distance:
        return robust(Updates(list(rows), torch.zeros(9)), spec)
    distances = rows.double().norm(dim=1)
    own = torch.tensor([2.5 * distances.median()])  # some neighbours are near it at first, and none at the end
    return _by_distance(spec, progress, own, distances, torch.full_like(distances, 0.1)) @ rows.double()


@pytest.mark.parametrize("name", NAMES)
def test_a_rule_has_the_properties_of_its_row(name: str) -> None:
    usual, row = combined(name, ROWS), RULES[name]
    assert row.sparse == bool(combined(name, torch.eye(9)).any())
    assert row.radius != torch.equal(usual, combined(name, ROWS, radius=0.01))
    assert row.endless == torch.equal(usual, combined(name, ROWS, progress=1.0))


@pytest.mark.parametrize("name", RULES)
def test_the_reference_describes_a_rule(name: str) -> None:
    page = (Path(__file__).parents[2] / "docs/reference/course-files.md").read_text()
    assert f"`{name}`" in page.partition("| `robust.rule` |")[2].partition("\n")[0]


def test_a_row_must_state_its_properties() -> None:
    with pytest.raises(TypeError, match="'sparse', 'radius', and 'endless'"):
        Rule("coordinates", (2, 1), ("server",))


@pytest.mark.parametrize("name", rules_where(lambda row: row.module == "coordinates"))
def test_the_trial_of_a_users_rule_agrees_with_the_row(name: str) -> None:
    path = f"p2pfl.aggregators.coordinates:{name.replace('-', '_')}"
    assert RobustSpec(rule=path).takes_sparse == RULES[name].sparse


@pytest.mark.parametrize(
    "result", ["rows[0]", "(rows / rows.norm(dim=1, keepdim=True)).mean(0)", "(rows[1:] @ rows[0]).relu() @ rows[1:]"]
)
def test_a_users_rule_that_weighs_whole_rows_takes_sparse_updates(tmp_path: Path, result: str) -> None:
    (tmp_path / "mine.py").write_text(f"def rule(rows): return {result}")
    assert RobustSpec(rule=f"{tmp_path}/mine.py:rule").takes_sparse
