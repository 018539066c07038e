"""Training on a real accelerator gives the results of the CPU, up to rounding: `make test-gpu`."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from safetensors.torch import load_file

from p2pfl.learn.training.accelerator import devices_of
from tests.learn.pretend_plugin import python_path
from tests.preloaded import PRODUCT
from tests.sweeps import full

OPTIONS = {  # the tier, and the options that lead to it
    "cohort": ("cohort", ""),
    "several groups": ("cohort", "--topology.n 2001 --partition.scheme bootstrap --partition.examples-per-client 10"),
    "fused": ("fused", "--model.hidden 600 --train.tier fused"),
    "functional": ("functional", "--model.name cnn --train.tier functional"),
    "plain": ("plain", "--model.name cnn --train.tier plain --train.momentum 0.5"),
    "bfloat16": ("plain", "--train.precision bfloat16"),
    "processes": ("cohort", "--compute processes --compute.workers 2"),
}
PRETENDING = """
from p2pfl.cli.main import run
from p2pfl.learn.training import backends
from tests.learn.pretend_device import plug_in
plug_in()
{change}
run()
"""
WORKING = PRETENDING.format(change="")
BROKEN = PRETENDING.format(change="backends.together = backends.fit_functional = None")


def play(case: str, device: str, folder: Path, program: Sequence[str] = ("-m", "p2pfl")) -> dict[str, Any]:
    """The report of a course that has trained in its tier. It has a new process, with no pretend device of this one."""
    tier, options = OPTIONS[case]
    command = f"simulate digits --course.rounds 2 --run {device} --compute.device {device} {options} --runs"
    done = subprocess.run(
        [sys.executable, *program, *command.split(), folder], capture_output=True, text=True, check=False
    )
    said = done.stdout + done.stderr
    assert done.returncode == 0, said
    assert f"tier {tier} failed" not in said, f"a slower tier has taken over: {said}"
    report: dict[str, Any] = msgspec.json.decode((folder / device / "report.json").read_bytes())
    assert report["tier"].startswith(tier)
    return report


def real_device(monkeypatch: pytest.MonkeyPatch) -> str:
    """The type of this host's accelerator. Without one, the test is skipped."""
    found = devices_of("auto")
    if not found:
        pytest.skip("needs a real accelerator: torch finds no cuda, xpu or mps device")
    monkeypatch.setenv("NVIDIA_TF32_OVERRIDE", "0")
    return found[0].type


@pytest.mark.hardware
@pytest.mark.parametrize("case", OPTIONS)
def test_a_course_ends_with_the_model_of_the_cpu(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    device = real_device(monkeypatch)
    play(case, "cpu", tmp_path)
    report = play(case, device, tmp_path)
    here, there = (load_file(tmp_path / where / "model.safetensors") for where in ("cpu", device))
    torch.testing.assert_close(there, here, rtol=0, atol=1e-2 if case == "bfloat16" else 1e-3)
    assert report["device"].startswith(device) and 0 < report["device_load"] <= 1


PROGRAM = """
import json, sys
from pathlib import Path
import torch
import p2pfl
from p2pfl.aggregators.mean import WeightedMean
from p2pfl.course.tuning import sweep_runs

device, folder = sys.argv[1], Path(sys.argv[2])
smaller = {}  # further settings of a simulation
added, take = [], WeightedMean._take
WeightedMean._take = lambda mean, vector, weight: added.append(vector.device.type) or take(mean, vector, weight)
"""
SIMULATION = """
for settings in {}, {"model.name": "cnn", "train.optimizer": "Adam", "train.lr": 1e-4}:
    here = p2pfl.simulate("digits", rounds=2, settings=settings | smaller)
    added.clear()
    there = p2pfl.simulate("digits", rounds=2, settings=settings | smaller, device=device)
    assert set(added) == {device}, f"the updates were added on {set(added)}"
    torch.testing.assert_close(there.params, here.params, rtol=0, atol=2e-3)
"""
SWEEP = """
sweep_runs._LONG_SECONDS = sweep_runs._START_SECONDS = -1.0  # These runs are too short to be worth a worker.
usual = {"algorithms": ["fedavg"], "rounds": 2}
there = p2pfl.sweep("digits", **usual, workers=2, device=device, folder=folder).outcomes["fedavg"]
assert len(added) == there[0].rounds[0].participants * 2, "only the first run may be made in this process"
here = p2pfl.sweep("digits", **usual, workers=1).outcomes["fedavg"]
for seed in here:
    torch.testing.assert_close(there[seed].params, here[seed].params, rtol=0, atol=1e-3)
    assert json.loads((folder / f"fedavg/seed-{seed}/report.json").read_text())["device"].startswith(device)
"""
PROGRAMS = {"a simulation adds on the device": SIMULATION, "a sweep's workers share it": SWEEP}


@pytest.mark.hardware
@pytest.mark.parametrize("case", PROGRAMS)
def test_a_program_names_its_device(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM + PROGRAMS[case], real_device(monkeypatch), tmp_path], check=True)


PRETEND = """
from tests.learn.pretend_device import plug_in
plug_in()  # a fork has imported torch without the plugin
torch.pretend.total = 10**10
smaller = {"data.subsample": 0.1, "topology.n": 3, "train.steps": 2}  # each operation of this device runs in Python
"""


@pytest.mark.slow
@pytest.mark.preloaded(*PRODUCT)
@pytest.mark.parametrize("case", PROGRAMS)
def test_these_programs_work_on_the_pretend_device(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", python_path(tmp_path))
    subprocess.run([sys.executable, "-c", PROGRAM + PRETEND + PROGRAMS[case], "pretend", tmp_path / "runs"], check=True)


@pytest.mark.slow
@pytest.mark.preloaded(*PRODUCT)
@pytest.mark.parametrize("case", [full("cohort"), "functional"])
def test_a_tier_that_fails_is_noticed(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setitem(
        OPTIONS, case, (case, f"--train.tier {case} --data.subsample 0.1 --train.steps 1 --compare-alone never")
    )
    play(case, "pretend", tmp_path / "working", ("-c", WORKING))
    with pytest.raises(AssertionError, match="a slower tier has taken over"):
        play(case, "pretend", tmp_path / "broken", ("-c", BROKEN))
