"""A program hears what the command line prints."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.cli.main import main
from p2pfl.node.events import Event
from p2pfl.rounds.secure.cuts import SumDominated

pytestmark = pytest.mark.slow
X = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def test_python_logs_the_notes_that_the_command_line_prints(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.chdir(tmp_path)
    np.savez("rows.npz", x=(50 * X + 300).numpy(), y=Y.numpy())
    Path("course.toml").write_text('[course]\nname = "fedavg"\nrounds = 1\n[data]\nsource = "rows.npz"\n')
    assert main(["simulate", "course.toml"]) == 0
    printed = [line for line in capsys.readouterr().out.splitlines() if line.startswith("note: ")]
    assert any("data.standardise" in line for line in printed)
    caplog.clear()
    p2pfl.simulate("course.toml")
    assert caplog.messages == printed
    caplog.clear()
    p2pfl.sweep("course.toml", algorithms=["fedavg", "fedprox"], seeds=[0, 1])
    assert caplog.messages == printed


def test_a_failure_is_logged_and_each_kind_of_event_once(caplog: pytest.LogCaptureFixture) -> None:
    class Hungry(nn.Linear):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            if self.training and len(x) == 7:
                raise MemoryError("seven rows")
            return super().forward(x)

    data = {seat: (X[:size], Y[:size], X, Y) for seat, size in enumerate((20, 20, 7))}
    settings = {"topology.n": 3, "partition.scheme": "own", "train.batch_size": 20}
    p2pfl.simulate(model=Hungry(4, 2), data=data, rounds=3, settings=settings)
    said = [record.message for record in caplog.records if record.name == "p2pfl.app"]
    missing, failed = said  # none is on the program's own class
    assert missing.startswith("seat 0: round 1 ")
    assert failed.startswith("FAILED: training failed on seat 2")


@pytest.mark.smoke
def test_a_warning_of_a_sweep_names_its_run(caplog: pytest.LogCaptureFixture) -> None:
    settings = {"data.standardise": False, "train.lr": 10.0}
    p2pfl.sweep(algorithms=["fedavg"], seeds=[4], data=(X + 300, Y), rounds=1, settings=settings)
    assert "fedavg, seed 4: training diverges" in caplog.text


def test_a_run_that_has_diverged_says_so(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(p2pfl.Diverged, match=r"train\.lr") as raised:
        p2pfl.simulate(data=(X, Y), rounds=4, settings={"train.lr": 1e6})
    outcome = raised.value.outcome
    assert f"FAILED: {outcome.divergence}" in caplog.messages
    assert all(each.abs().max() < 1 for each in outcome.module().parameters())


def test_a_sweep_goes_on_after_a_run_that_has_diverged(caplog: pytest.LogCaptureFixture) -> None:
    found = p2pfl.sweep(data=(X, Y), algorithms=["fedavg"], seeds=[0, 1], rounds=4, settings={"train.lr": 1e6})
    assert [bool(each.divergence) for each in found.outcomes["fedavg"].values()] == [True, True]
    assert "fedavg, seed 1: FAILED: training has diverged" in caplog.text


def test_a_site_that_is_nearly_the_whole_secure_sum_is_named(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.chdir(tmp_path)
    for seat, copies in enumerate((1, 1, 1, 57)):
        np.savez(f"{seat}.npz", x=X[:20].repeat(copies, 1).numpy(), y=Y[:20].repeat(copies).numpy())
    Path("course.toml").write_text(
        '[course]\nname = "fedavg"\nrounds = 2\nprivacy = "secagg"\n[topology]\nn = 4\n'
        '[data]\nsource = "{seat}.npz"\n[partition]\nscheme = "own"\n'
    )
    events: list[Event] = []
    p2pfl.simulate("course.toml", told=lambda seconds, seat, event: events.append(event))
    (warning,) = (f"seat 3: {event}" for event in events if isinstance(event, SumDominated))
    assert caplog.messages.count(warning.replace("WARNING: ", "")) == 1
    assert main(["simulate", "course.toml", "--compare-alone", "never"]) == 0
    assert capsys.readouterr().out.count(warning) == 1
