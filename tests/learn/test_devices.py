"""Whole courses on a pretend device end with the same model as on the CPU."""

import json
from pathlib import Path
from typing import Any

import pytest

from p2pfl.cli.simulate import simulate_command
from p2pfl.course.compute_options import ComputeOptions, make_compute
from p2pfl.errors import ConfigError
from tests.end_to_end.process import execute, node
from tests.learn.pretend_device import BACKEND
from tests.learn.pretend_plugin import python_path
from tests.sweeps import sweep

ALGORITHMS = {
    "server": ["--course.name", "fedavg", "--metrics.own", "f1"],
    "convolutions": ["--course.name", "fedavg", "--model.name", "cnn"],
    "gossip": ["--course.name", "dpsgd"],
    "personal with state": ["--course.name", "ditto"],
    "asynchronous server": ["--course.name", "fedbuff"],
    "asynchronous gossip": ["--course.name", "adpsgd"],
    "samples": ["--course.name", "plexus", "--topology.family", "full"],
    "drift": ["--course.name", "scaffold"],
}
SMALL = ["--course.rounds", "2", "--topology.n", "4", "--data.subsample", "0.1"]


@pytest.fixture
def device(monkeypatch: pytest.MonkeyPatch) -> str:
    """The name of a device that torch finds."""
    monkeypatch.setattr(BACKEND, "present", True)
    return "pretend"


def play(folder: Path, *options: str) -> dict[str, Any]:
    """The report of a small course."""
    assert simulate_command(["digits", *SMALL, "--runs", str(folder), "--run", "one", *options]) == 0
    report: dict[str, Any] = json.loads((folder / "one" / "report.json").read_bytes())
    return report


@pytest.mark.slow
@pytest.mark.parametrize(
    "course", sweep(ALGORITHMS, ["server", "gossip", "personal with state", "asynchronous gossip"])
)
def test_a_course_ends_with_the_same_model(
    course: str, device: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = [*ALGORITHMS[course], *([] if course == "server" else ["--compare-alone", "never"])]
    here = play(tmp_path / "here", *options)
    before = BACKEND.operations
    there = play(tmp_path / "there", *options, "--compute.device", device, "-v")
    assert BACKEND.operations > before
    assert there["model_hash"] == here["model_hash"] and there["metrics"] == here["metrics"]
    assert here["device"] == "cpu"
    assert (there["device"], there["device_name"]) == ("pretend:0", "Pretend 1") and there["device_peak_bytes"] > 0
    assert 0 < there["device_load"] < 1
    out = capsys.readouterr().out
    assert "computed by <Cohort on pretend:0 (Pretend 1)>" in out and "pretend:0 (Pretend 1): busy " in out


@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        ("cuda", "--compute.device is cuda, but torch finds no accelerator here; set it to cpu"),
        ("gpu", "--compute.device is 'gpu'; it must be auto, cpu, cuda, cuda:1, xpu or mps"),
        ("pretend:2", "--compute.device is pretend:2, but torch finds"),
    ],
)
def test_a_device_that_is_not_there(device: str, given: str, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        make_compute(ComputeOptions(device=given), auto="cohort")


def test_auto_without_an_accelerator_is_the_cpu() -> None:
    assert repr(make_compute(ComputeOptions(device="auto"), auto="cohort")) == "<Cohort>"


def test_auto_takes_an_accelerator_for_large_models(device: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.learn.training.accelerator._TYPES", (device,))
    compute = make_compute(ComputeOptions(device="auto"), auto="cohort")
    assert (
        repr(compute)
        == "<Cohort on pretend:0 (Pretend 1), models below 100,000 weights on the CPU unless many train together>"
    )


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
async def test_hosts_of_one_course_have_different_devices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    course = tmp_path / "course.toml"
    course.write_text('[course]\nname = "fedavg"\nrounds = 2\n[topology]\nn = 2\n[data]\nsubsample = 0.1\n')
    async with node(tmp_path / "server", "--course", str(course), "--listen", "127.0.0.1:0") as server:
        options = "--peers", await server.address(), "--compute.device", "pretend:1"
        monkeypatch.setenv("PYTHONPATH", python_path(tmp_path))
        async with node(tmp_path / "client", *options, start=execute) as client:
            assert await client.end() == 0, client.stderr
            assert await server.end() == 0, server.stderr
    here, there = (json.loads((tmp_path / name / "runs/run/report.json").read_bytes()) for name in ("server", "client"))
    assert here["model_hash"] == there["model_hash"]
    assert (here["device"], there["device"]) == ("cpu", "pretend:1")
    assert 0 < there["device_load"] < 1 and there["device_peak_bytes"] > 0
