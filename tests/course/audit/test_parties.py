"""`p2pfl audit` on vertical courses: the columns that seat 0 recovers, and the labels that a passive party does."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.cli.main import main
from p2pfl.course.audit.parties import PartyAudit
from p2pfl.course.config import to_mapping
from tests.attacks.test_vertical import OPEN, shared

pytestmark = pytest.mark.slow
RNG = np.random.default_rng(0)
OWN, NUMBERS = RNG.normal(size=500), dict(zip("abcd", RNG.normal(size=(4, 500)), strict=True))
FLAGS = {name: 1 * (each > 0) for name, each in NUMBERS.items()}
LABELS = 3 * OWN + sum(NUMBERS.values()) + RNG.normal(size=500) > 0


def findings(folder: Path, theirs: dict[str, Any], **course: Any) -> list[Any]:
    audit = PartyAudit(shared(folder / "a.csv", OWN, theirs, LABELS, **course))
    audit.simulate()
    return [audit.run(name) for name in audit.attacks]


@pytest.mark.parametrize("theirs", [FLAGS, NUMBERS])
def test_scores_show_whole_rows_only_in_a_course_that_says_so(tmp_path: Path, theirs: dict[str, Any]) -> None:
    whole, _, _ = findings(tmp_path, theirs, rounds=6, columns_per_score=0)
    assert whole.outcome == "succeeded" and whole.score > 0.95 and whole.guessing < 0.1
    whole, _, labels = findings(tmp_path, theirs, rounds=6)
    assert whole.score < 0.25 and labels.outcome == "failed"


def test_a_party_with_many_columns_recovers_labels(tmp_path: Path) -> None:
    many = {f"c{at}": each for at, each in enumerate(np.random.default_rng(1).normal(size=(300, 500)))}
    labels = findings(tmp_path, many, **OPEN)[2]
    assert labels.outcome == "succeeded" and labels.score > labels.guessing + 0.15


def test_trees_show_bins_and_labels(tmp_path: Path) -> None:
    whole, _, labels = findings(tmp_path, FLAGS, name="vertical-boost", rounds=20)
    assert whole.outcome == "succeeded" and whole.score > 0.9 and labels.score > labels.guessing + 0.2
    _, values, _ = findings(tmp_path, NUMBERS, name="vertical-boost", rounds=10, depth=4)
    assert values.outcome == "succeeded" and values.score > 0.1
    whole, _, labels = findings(tmp_path, NUMBERS, name="vertical-forest", send="bins")
    assert whole.score == 1 and labels.outcome == "does not apply"
    _, values, _ = findings(tmp_path, FLAGS, name="vertical-forest", send="bins", bins=2, column_epsilon=1.0)
    assert values.score == pytest.approx(np.e / (1 + np.e), abs=0.2)


@pytest.mark.smoke
def test_the_command_takes_a_vertical_course(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.json").write_text(json.dumps(to_mapping(shared(tmp_path / "a.csv", OWN, FLAGS, LABELS).config)))
    assert main(["audit", "c.json", "--json"]) == 0
    assert tuple(json.loads(line)["attack"] for line in capsys.readouterr().out.splitlines()) == PartyAudit.attacks
    assert main(["audit", "c.json", "--course.name", "vertical-statistics"]) == 0
    assert "does not apply" in Path("audit.html").read_text()
    assert main(["audit", "c.json", "--seat", "0"]) == 2
