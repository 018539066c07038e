from __future__ import annotations

import doctest
import math
from pathlib import Path

import pytest

from p2pfl.app.commands.main import main
from p2pfl.app.runs import divergence
from p2pfl.app.runs.divergence import diverging


@pytest.mark.parametrize("loss", [1e7, math.inf, math.nan])
def test_an_exploded_loss_is_told_after_the_first_round(loss: float) -> None:
    told = diverging(1, {"accuracy": 0.1, "loss": loss}, 10)
    assert "guessing gives 2.3" in told and "data.standardise" in told and "train.lr" in told


def test_numbers_to_predict_may_be_large() -> None:
    assert diverging(1, {"loss": 1e7}, 0) == ""


def test_examples() -> None:
    assert not doctest.testmod(divergence).failed


@pytest.mark.parametrize(("scale", "warned"), [(1, False), (100_000, True)])
def test_a_simulation_says_so(scale: int, warned: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = [f"{(age - 40) * scale},{age % 7},{'ill' if age > 40 else 'well'}" for age in range(20, 60)]
    (tmp_path / "data.csv").write_text("\n".join(["age,iron,label", *rows]))
    (tmp_path / "course.toml").write_text(
        '[course]\nname = "fedavg"\nrounds = 2\n[topology]\nn = 3\n'
        f'[data]\nsource = "{tmp_path}/data.csv"\nstandardise = false\n'
    )
    main(["simulate", str(tmp_path / "course.toml"), "--runs", str(tmp_path / "runs")])
    assert ("WARNING: training diverges" in capsys.readouterr().out) is warned
