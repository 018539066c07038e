import doctest
import math
from pathlib import Path

import numpy as np
import pytest

from p2pfl.cli.main import main
from p2pfl.course.runs import divergence
from p2pfl.course.runs.divergence import LossHistory, TrainingWatch, diverging
from p2pfl.course.shape import CourseShape
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.node.events import RoundEnded, UpdateMissing


@pytest.mark.parametrize("loss", [1e7, math.inf, math.nan])
def test_an_exploded_loss_is_told_after_the_first_round(loss: float) -> None:
    told = diverging(1, {"accuracy": 0.1, "loss": loss}, 10)
    assert "guessing gives 2.3" in told and "data.standardise" in told and "train.lr" in told


def test_numbers_to_predict_may_be_large() -> None:
    assert diverging(1, {"loss": 1e7}, 0) == ""


def test_examples() -> None:
    assert not doctest.testmod(divergence).failed


@pytest.mark.slow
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


@pytest.mark.parametrize("name", ["loss", "client_loss", "client_loss@3,4"])
def test_a_loss_that_ends_far_above_its_start_is_a_sign(name: str) -> None:
    assert name in sign_in([{name: 0.5}, {name: 6e11}, {}])
    assert name in sign_in([{name: 0.5}, {name: None}])
    assert not sign_in([{name: 5e6}, {name: 6e11}, {name: 4e6}])


@pytest.mark.smoke
@pytest.mark.parametrize(("lr", "warned"), [(0.01, False), (1e6, True)])
def test_the_end_tells_of_each_table_and_of_its_divergence(
    lr: float, warned: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [f"{age},{age % 7},{int(age > 40)}" for age in range(20, 80)]
    (tmp_path / "data.csv").write_text("\n".join(["age,iron,label", *rows]))
    (tmp_path / "course.toml").write_text(
        'topology.n = 3\ncourse = { name = "fedper", rounds = 2, private = ["3.*"] }\nmodel.name = "mlp"\n'
        f'train.steps = 10\nnodes.2.train.lr = {lr}\ndata.source = "{tmp_path}/data.csv"\n'
        'nodes.2.data.task = "regression"\n'
    )
    assert main(["simulate", str(tmp_path / "course.toml"), "--runs", str(tmp_path / "runs")]) == int(warned)
    end = capsys.readouterr().out.partition("rounds are done")[2]
    assert any("diverged" in line and "lower train.lr" in line for line in end.splitlines()) is warned
    assert warned or ("client_rmse@2" in end and "spread" not in end)


def sign_in(rounds: list[dict[str, float | None]]) -> str:
    losses = LossHistory()
    losses.add(rounds)
    return losses.growth(CourseShape({}), reported=True)


def test_a_loss_that_was_never_defined_is_no_sign() -> None:
    assert not sign_in([{"loss": None}, {"loss": None}])


def test_a_model_with_a_negative_variance_is_not_sound() -> None:
    watch = TrainingWatch(ArrayLayout((("norm.running_var", (2,), (1,)),)))
    sound, broken = np.float32([1, 0]), np.float32([1, -1e-3])
    watch.offer(1, sound, 0.5)
    watch.offer(2, broken, 0.5)
    assert watch.sound is not None and watch.sound.rounds == 1
    assert "norm.running_var" in watch.flaw(broken) and not watch.flaw(sound)


@pytest.mark.parametrize(("causes", "fails"), [("unusable failed", True), ("failed", False), ("failed lost", False)])
def test_a_server_fails_if_its_last_round_brought_only_broken_updates(causes: str, fails: bool) -> None:
    losses = LossHistory()
    for seat, cause in enumerate(causes.split()):
        losses.notice(UpdateMissing(1, f"seat {seat}", "a reason", cause))
    losses.notice(RoundEnded(1, 0, {}))
    assert bool(losses.rejection(CourseShape({}))) == fails
    losses.notice(RoundEnded(2, 1, {}))
    assert not losses.rejection(CourseShape({}))
