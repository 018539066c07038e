"""The scripts in `examples/training_loop`: their difference is on the page, and one of them is killed and goes on."""

from __future__ import annotations

import asyncio
import difflib
import importlib.util
import json
import re
import sys
from asyncio.subprocess import PIPE, Process
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch.utils.data import DataLoader

from p2pfl.app.course.build import prepare
from p2pfl.app.course.config import load_config
from p2pfl.learn.own_module import OwnModule
from p2pfl.learn.seeded import reseed
from p2pfl.rounds.seeds import seed_of
from tests.end_to_end.process import node
from tests.examples.forks import TRAINING_LOOP

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "examples" / "training_loop"
ROUNDS = 4

MORTAL = """
import os
import signal
from pathlib import Path

import client

train, losses = client.train, []


def dying(*arguments):
    losses.append(train(*arguments))
    if len(losses) == 2 and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return losses[-1]


client.train = dying
client.main(1)
"""


def test_the_page_shows_the_difference_between_the_scripts() -> None:
    before, after = ((FOLDER / name).read_text("utf-8").splitlines() for name in ("alone.py", "client.py"))
    [shown] = re.findall(r"```diff\n(.*?)```", (ROOT / "docs/reference/join.md").read_text("utf-8"), re.DOTALL)
    changed = [line for line in difflib.unified_diff(before, after, n=0, lineterm="") if line[:2] not in ("@@", "--")]
    changed = [line for line in changed if not line.startswith("+++")]
    assert sorted(changed) == sorted(shown.splitlines())
    assert sum(line.startswith("+") for line in changed) <= 6
    assert len(before) <= 60


async def script(folder: Path, *arguments: str) -> Process:
    """One of the user's scripts, in a folder of its own."""
    return await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=folder, stdout=PIPE, stderr=PIPE)


def client_module() -> ModuleType:
    spec = importlib.util.spec_from_file_location("client_of_example", FOLDER / "client.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def by_hand(seats: list[int], initial: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """The course as a loop in this process. `seats`: of the two sites."""
    client = client_module()
    parts = [client.examples(site, 1500, 2) for site in (0, 1)]
    loaders = [DataLoader(part, batch_size=16, shuffle=True) for part in parts]
    served = initial
    for round in range(ROUNDS):
        updates = []
        for seat, loader in zip(seats, loaders, strict=True):
            model = client.Net()
            weights = OwnModule(model)
            weights.load(served)
            reseed(seed_of(0, "fit", round, seat))
            client.train(model, loader, torch.optim.SGD(model.parameters(), lr=0.1))
            updates.append({name: tensor.numpy() for name, tensor in model.state_dict().items()})
        sizes = [len(part) for part in parts]
        served = {name: np.average([each[name] for each in updates], 0, sizes).astype("f4") for name in served}
    return served


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*TRAINING_LOOP)
async def test_a_killed_script_goes_on_and_the_model_is_the_same(tmp_path: Path) -> None:
    """It dies in its second round, when it has trained, and before it has sent the update."""
    model = f"{FOLDER / 'alone.py'}:Net"
    course = ("--course", str(FOLDER / "course.toml"), "--model.name", model, "--course.rounds", str(ROUNDS))
    async with node(tmp_path / "hub", *course, "--course.rejoin_seconds", "280", "--listen", ":0") as hub:
        address = (await hub.address()).removeprefix("ws://").partition("/")[0]
        for site in ("0", "1"):
            (tmp_path / site).mkdir()
            (tmp_path / site / "policy.toml").write_text('seeds = "course"')  # which `by_hand` can compute
            text = (FOLDER / "client.py").read_text("utf-8")
            (tmp_path / site / "client.py").write_text(text.replace("localhost:7700", address), "utf-8")
        (tmp_path / "1" / "mortal.py").write_text(MORTAL)
        whole = await script(tmp_path / "0", "client.py", "0")
        _, errors = await (await script(tmp_path / "1", "mortal.py")).communicate()
        assert (tmp_path / "1" / "died").exists(), errors.decode()
        again = await script(tmp_path / "1", "mortal.py")
        for process in (whole, again):
            _, errors = await process.communicate()
            assert process.returncode == 0, errors.decode()
        assert await hub.end() == 0
    reports = [json.loads(next((tmp_path / site).glob("runs/*/report.json")).read_bytes()) for site in ("0", "1")]
    final = load_file(tmp_path / "hub" / "runs" / "run" / "model.safetensors")
    setup = prepare(load_config(tmp_path / "hub" / "runs" / "run"))
    initial = setup.layout.views(setup.model.initial.numpy())
    expected = by_hand([report["seat"] for report in reports], initial)
    for name, array in expected.items():
        np.testing.assert_allclose(final[name], array, atol=1e-5)
    for site in ("0", "1"):
        assert (tmp_path / site / f"digits-{site}.pt").exists()
