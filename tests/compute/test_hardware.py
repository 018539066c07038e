"""Training on a real accelerator gives the results of the CPU, up to rounding: `pytest -m hardware`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
import torch
from safetensors.torch import load_file

from p2pfl.learn.training.accelerator import devices_of

pytestmark = pytest.mark.hardware

OPTIONS = {
    "cohort": "",
    "several groups": "--topology.n 2001 --partition.scheme bootstrap --partition.examples-per-client 10",
    "fused": "--model.hidden 600 --train.tier fused",
    "functional": "--model.name cnn --train.tier functional",
    "plain": "--model.name cnn --train.tier plain --train.momentum 0.5",
    "bfloat16": "--train.precision bfloat16",
    "processes": "--compute processes --compute.workers 2",
}


@pytest.fixture
def device(monkeypatch: pytest.MonkeyPatch) -> str:
    """The type of this host's accelerator."""
    found = devices_of("auto")
    if not found:
        pytest.skip("needs a real accelerator: torch finds no cuda, xpu or mps device")
    monkeypatch.setenv("NVIDIA_TF32_OVERRIDE", "0")
    return found[0].type


@pytest.mark.parametrize("case", OPTIONS)
def test_a_course_ends_with_the_model_of_the_cpu(case: str, device: str, tmp_path: Path) -> None:
    for where in "cpu", device:  # in new processes, because torch would take the pretend device for its accelerator
        options = f"-m p2pfl simulate digits --course.rounds 2 --run {where} --compute.device {where} {OPTIONS[case]}"
        done = subprocess.run([sys.executable, *options.split(), "--runs", tmp_path], capture_output=True, text=True)
        said = done.stdout + done.stderr
        assert done.returncode == 0, said
        assert f"failed on {where}" not in said, "another tier has trained in place of this one"
    here, there = (load_file(tmp_path / where / "model.safetensors") for where in ("cpu", device))
    torch.testing.assert_close(there, here, rtol=0, atol=1e-2 if case == "bfloat16" else 1e-3)
    report = msgspec.json.decode((tmp_path / device / "report.json").read_bytes())
    assert report["device"].startswith(device) and 0 < report["device_load"] <= 1
