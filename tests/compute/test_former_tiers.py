"""A run that an earlier release began keeps its tier, and a new run trains small convolutions in cohorts."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import nn

from p2pfl.app.course.build import prepare
from p2pfl.app.course.config import load_config
from p2pfl.app.host.joining.policy_check import PolicyCheck
from p2pfl.app.host.options import host_command
from p2pfl.app.host.trainer_node import TrainerNode
from p2pfl.app.runs.run_folder import read_mark
from p2pfl.app.simulation.api import simulate
from p2pfl.journal.json_lines import object_of
from p2pfl.learn.params import model_hash
from tests.end_to_end.process import places
from tests.releases.kit import FIRST, SECOND, each_release, p2pfl, unpacked

pytestmark = pytest.mark.slow
MODEL = "tests.compute.test_former_tiers:small"


def small(width: int) -> nn.Module:
    features = nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()
    return nn.Sequential(*features, nn.Linear(36, width), nn.ReLU(), nn.Linear(width, 10))


def course_file(folder: Path, width: int = 8, rounds: int = 2) -> str:
    (path := folder / "course.toml").write_text(
        f"""
        course = {{ name = "fedavg", rounds = {rounds} }}
        topology = {{ n = 2 }}
        data = {{ subsample = 0.1 }}
        model = {{ name = "{MODEL}", parameters = {{ width = {width} }} }}
        """
    )
    return str(path)


def model_in(tier: str, course: str) -> str:
    config = load_config(Path(course))
    return model_hash(simulate(prepare(replace(config, train=replace(config.train, tier=tier)))).params)


@pytest.mark.costly
@pytest.mark.parametrize(("width", "tier"), [(8, "plain"), (1000, "fused"), (8, "cohort")])
def test_a_simulation_goes_on_in_its_tier(
    width: int, tier: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    course, run = course_file(tmp_path, width, rounds=4), Path("runs/run")
    begin = ("--run", "run", "--course.rounds", "1", "--checkpoint-every", "1")
    with monkeypatch.context() as then:
        if tier != "cohort":
            then.setattr("p2pfl.learn.training.backends._not_cohort", lambda *_: "its forward uses conv2d")
        assert p2pfl("simulate", course, *begin) == 0
    if tier != "cohort":  # the file of an earlier release
        with safe_open(path := run / "checkpoint.safetensors", "pt") as file:
            text = file.metadata()
        standing = json.loads(text["standing"])
        del standing["former_tiers"]
        tensors = {name: tensor.clone() for name, tensor in load_file(path).items()}
        save_file(tensors, path, text | {"standing": json.dumps(standing)})
    for rounds in ("2", "4"):  # the second time from a checkpoint of this release
        assert p2pfl("simulate", str(run), "--resume", "--course.rounds", rounds) == 0
    report = object_of(run / "report.json")
    assert report["tier"].startswith(tier)
    assert report["model_hash"] == model_in(tier, course) != model_in("plain" if tier == "cohort" else "auto", course)


@pytest.mark.smoke
@each_release
def test_the_runs_of_hosts_of_releases_keep_their_tiers(release: Path, tmp_path: Path) -> None:
    assert read_mark(unpacked("server", tmp_path, release) / "ann/runs/run").former_tiers == (
        release in (FIRST, SECOND)
    )


@pytest.mark.costly
@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize("former", [False, True])
async def test_hosts_train_in_the_tier_of_their_run(
    former: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if former:
        monkeypatch.setattr(PolicyCheck, "marked", lambda _, mark: replace(mark, former_tiers=True))
    course = course_file(tmp_path)
    hub = TrainerNode(*host_command(["--course", course, "--code", MODEL, "--listen", ":0", *places(tmp_path / "hub")]))
    async with asyncio.TaskGroup() as group:
        run = group.create_task(hub.run())
        while not hub.node.addresses:
            await hub.node.change()
        joining = ["--peers", hub.node.addresses[0], "--code", MODEL, *places(tmp_path / "a")]
        await TrainerNode(*host_command(joining)).run()
    expected = await asyncio.to_thread(model_in, "plain" if former else "cohort", course)
    assert object_of(run.result().path / "report.json")["model_hash"] == expected
