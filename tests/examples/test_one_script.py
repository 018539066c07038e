"""examples/training_loop/train.py, unchanged, in five courses between processes. One site is killed, and returns."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import sys
from asyncio.subprocess import PIPE, STDOUT
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from sklearn.datasets import load_digits
from torch import nn

from p2pfl.app.commands.main import main
from p2pfl.app.course.build import prepare
from p2pfl.app.course.config import from_mapping
from p2pfl.app.simulation.run import Outcome, simulate
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.learn.model import Model
from tests.app.client.sites import rows
from tests.end_to_end.process import free_port
from tests.examples.forks import TRAINING_LOOP

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).parents[2] / "examples" / "training_loop" / "train.py"
ROUNDS, SITES, KILLED = 12, 4, 2
STAR = {"name": "fedavg", "server_trains": True}
COURSES: dict[str, dict[str, Any]] = {
    "fedavg": {"course": STAR},
    "dpsgd": {"course": {"name": "dpsgd"}, "topology": {"family": "ring"}},
    "gossip-diloco": {
        "course": {"name": "gossip-diloco"},
        "topology": {"family": "full"},
        "compress": {"up": {"values": "uniform"}},
    },
    "secagg": {"course": {**STAR, "privacy": "secagg", "secagg": {"bits": 24}}},
    "ldp": {"course": {"name": "fedavg"}, "privacy": {"mode": "ldp", "epsilon": 8.0}},
}
WAITING = ("fedavg", "secagg", "ldp")  # their server waits for the killed site; peers go on without it

# Runs the script. The mortal site is killed in round 3, before it sends the update; later if it has skipped that round.
# The others then stay in round 6 until it trains again, so that there are rounds left.
RUNNER = """
import os, pathlib, runpy, signal, sys, time
from p2pfl.app.client.training_loop import Round

fate, done, back = sys.argv[1], Round.done, pathlib.Path("../back")


def watched(round, *told):
    if fate == "dies" and round.number >= 3:
        os.kill(os.getpid(), signal.SIGKILL)
    if fate == "returns":
        back.touch()
    while fate == "waits" and round.number >= 6 and not back.exists():
        time.sleep(0.1)
    done(round, *told)


Round.done = watched
del sys.argv[:2]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def tables_of(name: str) -> dict[str, Any]:
    tables = COURSES[name]
    return {
        **tables,
        "course": {**tables["course"], "rounds": ROUNDS, "rejoin_seconds": 280},
        "topology": {**tables.get("topology", {}), "n": SITES},
        "train": {"lr": 0.5, "epochs": 5, "batch_size": 2000, "schedule": "cosine", "schedule_rounds": 2 * ROUNDS},
    }


def built_in(name: str) -> Outcome:
    """The same course with p2pfl's own training."""
    images, digits = load_digits(return_X_y=True)
    x, y, every = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(digits), torch.arange(len(digits))
    dataset = Dataset("images", x, y, tuple("0123456789"), every[:1500], every[1500:])
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    model = Model.of(module, nn.functional.cross_entropy, x[:2], y[:2])
    shards = {seat: Shard(dataset, every[seat:1500:5]) for seat in range(SITES)}
    return simulate(replace(prepare(from_mapping(tables_of(name))), dataset=dataset, model=model, shards=shards))


async def python(folder: Path, *arguments: str) -> tuple[int | None, str]:
    """The exit code and the output of a process."""
    variables = {**os.environ, "OMP_NUM_THREADS": "1", "XDG_DATA_HOME": str(folder / "data")}
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, cwd=folder, env=variables, stdout=PIPE, stderr=STDOUT
    )
    try:
        output, _ = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    return process.returncode, output.decode()


@pytest.mark.costly
@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize(("name", "kills"), [*((name, True) for name in COURSES), ("dpsgd", False)])
@pytest.mark.preloaded(*TRAINING_LOOP)
async def test_a_course(name: str, kills: bool, tmp_path: Path) -> None:
    hub, file = f"127.0.0.1:{free_port()}", tmp_path / "course.json"
    file.write_text(json.dumps(tables_of(name)))

    def found(seat: int, name: str) -> list[Path]:
        return list(tmp_path.glob(f"{seat}/runs/*/{name}"))

    async def site(number: int) -> float:
        (home := tmp_path / str(number)).mkdir()
        place = ("--peers", hub) if number else ("--course", str(file), "--listen", hub)
        while number > 1 and not found(number - 1, "run.json"):  # noqa: ASYNC110 - seats go by arrival
            await asyncio.sleep(0.1)
        if kills and number == KILLED:
            code, said = await python(home, "-c", RUNNER, "dies", str(SCRIPT), str(number), *place)
            assert code == -signal.SIGKILL, said
        runner = ("-c", RUNNER, "returns" if number == KILLED else "waits") if kills else ()
        code, said = await python(home, *runner, str(SCRIPT), str(number), *place)
        assert code == 0, said
        return float(re.findall(r"ends with the accuracy (\S+)", said)[0])

    async with asyncio.timeout(600), asyncio.TaskGroup() as group:
        sites = [group.create_task(site(number)) for number in range(SITES)]
    assert rows(tmp_path, KILLED)[-1]["round"] == ROUNDS
    finals = [load_file(found(seat, "model.safetensors")[0]) for seat in range(SITES)]
    vectors = [
        torch.cat([final[f"{at}.{part}"].flatten() for at in "02" for part in ("weight", "bias")]) for final in finals
    ]
    if name != "ldp" and (name in WAITING or not kills):  # noise is secret
        expected = await asyncio.to_thread(built_in, name)
        for seat, vector in enumerate(vectors):
            torch.testing.assert_close(vector, expected.own.get(seat, expected.params), atol=1e-4, rtol=0)
    if name == "ldp":
        (report,) = found(KILLED, "report.json")
        assert json.loads(report.read_bytes())["privacy"]["epsilon"] == pytest.approx(8.0, abs=0.1)
        assert all(torch.equal(vector, vectors[0]) for vector in vectors)
    else:
        assert min(site.result() for site in sites) > 0.7, (
            "guessing gives 0.1; what streaming reaches depends on timing"
        )


@pytest.mark.costly
@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*TRAINING_LOOP)
def test_launch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    course = ("--course", str(SCRIPT.with_name("peers.toml")))
    code = main(["launch", *course, "3", str(SCRIPT), "{rank}"])
    said = "".join(capsys.readouterr())
    assert code == 0 and "trusting the leader" not in said, said
    assert sorted(re.findall(r"^\[(\d)\] site (\d) ends with the accuracy 0\.[89]", said, re.MULTILINE)) == [
        ("0", "0"),
        ("1", "1"),
        ("2", "2"),
    ]
