"""A host without torch takes part in a course: what it refuses, and the whole of it with real processes."""

import asyncio
import importlib.util
import json
import sys
from asyncio.subprocess import PIPE
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load

from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.client.array_client import ArrayClient, _scaling_notes
from p2pfl.course.config import from_mapping, load_config, to_mapping
from p2pfl.course.hosting.joining.offers import CourseText, checked_tables
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.identity import agreed_hash
from p2pfl.course.simulation.run import simulate
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, CourseError
from tests.chaos.record import committed
from tests.end_to_end.process import Running, dev_node, places
from tests.sweeps import full

pytestmark = pytest.mark.slow
COURSE = """
seed = 7
[course]
name = "fedavg"
rounds = 3
evaluate = "both"
[topology]
n = 3
[partition]
scheme = "dirichlet"
[model]
name = "logistic"
[train]
lr = 0.5
epochs = 4
batch_size = 2000
"""
MINE = """
from pathlib import Path
import numpy as np
from p2pfl.data.files import read_npz

data = read_npz(Path(__file__).with_name("mine.npz"))
x, y = data["x"], data["y"]

def shares(weights, x=x):
    logits = x @ weights["1.weight"].T + weights["1.bias"]
    odds = np.exp(logits - logits.max(1, keepdims=True))
    return odds / odds.sum(1, keepdims=True)

def fit(weights, spec):
    losses = []
    for _ in range(spec.epochs):
        found = shares(weights)
        losses.append(-np.log(found[np.arange(len(y)), y]).mean())
        error = (found - np.eye(10, dtype=np.float32)[y]) / len(y)
        weights["1.weight"] -= spec.lr * error.T @ x
        weights["1.bias"] -= spec.lr * error.sum(0)
    return weights, len(y), float(np.mean(losses))

def score(weights):
    found, y = shares(weights, data["x_test"]), data["y_test"]
    return float(-np.log(found[np.arange(len(y)), y]).mean()), float((found.argmax(1) == y).mean()), len(y)
"""
WITH_JAX = """
import jax
import jax.numpy as jnp

def loss(weights):
    logits = x @ weights["1.weight"].T + weights["1.bias"]
    return -jax.nn.log_softmax(logits)[jnp.arange(len(y)), y].mean()

def fit(weights, spec):
    losses = []
    for _ in range(spec.epochs):
        found, gradients = jax.value_and_grad(loss)(weights)
        weights = {name: weight - spec.lr * gradients[name] for name, weight in weights.items()}
        losses.append(float(found))
    return weights, len(y), np.mean(losses)
"""
MORTAL = """
import os
import signal
from pathlib import Path
from p2pfl.course.runs.run_folder import RunFolder

def die_once(where):
    try:
        Path(__file__).with_name(where).touch(exist_ok=False)
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.SIGKILL)

def fit(params, round):
    with Path(__file__).with_name("trained").open("a") as file:
        print(round, file=file)
    if round == 1:
        die_once("training")
    return params + round, 10, 0.5

def score(weights):
    die_once("evaluating")
    return 0.5, 0.5, 10

report = RunFolder.report

def last_words(folder, figures):
    die_once("reporting")
    report(folder, figures)

RunFolder.report = last_words
RunFolder.end = lambda folder: die_once("leaving")
"""
WITHOUT_TORCH = """
import sys
class Blocked:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] == "torch":
            raise ImportError("there is no torch here")
sys.meta_path.insert(0, Blocked())
from p2pfl.cli.main import run
run()
"""


async def client(home: Path, *options: str, dev: bool = True) -> Running:
    """`p2pfl client` in a process that cannot import torch. `dev` is slower, and only adds to its `complaints`."""
    python = (sys.executable, "-W", "error", *(("-X", "dev") if dev else ()))
    command = (*python, "-c", WITHOUT_TORCH, "client", *options, *places(home), "--json")
    return Running(await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE, limit=1 << 20))


def leading(course: Path, home: Path) -> TrainerNode:
    """The first node, in this process."""
    return TrainerNode(*host_command(["--course", str(course), "--listen", ":0", *places(home), "--compute", "inline"]))


async def address(host: TrainerNode) -> str:
    """Where it listens, once it does."""
    while not host.node.addresses:
        await host.node.change()
    return host.node.addresses[0]


@pytest.mark.sockets
@pytest.mark.parametrize("library", ["numpy", full("jax")])
async def test_a_process_without_torch_takes_part_and_the_model_is_the_same(library: str, tmp_path: Path) -> None:
    """Seat 2 trains by softmax regression in numpy, with the derivatives written out, or in JAX; in the simulation
    torch trains it."""
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    course, mine = tmp_path / "course.toml", tmp_path / "mine.py"
    course.write_text(COURSE)
    mine.write_text(MINE + WITH_JAX if library == "jax" else MINE)
    setup = prepare(load_config(course))
    x, y = setup.dataset.batch(setup.shards[2].indices)
    x_test, y_test = setup.dataset.batch(setup.tests[2].indices)
    np.savez(tmp_path / "mine.npz", x=x.flatten(1), y=y, x_test=x_test.flatten(1), y_test=y_test)
    async with dev_node(tmp_path / "0", "--course", str(course), "--listen", ":0") as hub:
        peers = ("--peers", await hub.address())
        numpy = await client(tmp_path / "2", *peers, "--fit", f"{mine}:fit", "--score", f"{mine}:score", "--seat", "2")
        try:
            torch_host = TrainerNode(
                *host_command([*peers, *places(tmp_path / "1"), "--compute", "inline", "--seat", "1"])
            )
            await torch_host.run()
            assert [await hub.end(), await numpy.end()] == [0, 0]
        finally:
            await numpy.stop()
    assert numpy.complaints == hub.complaints == ""
    ended, told = await numpy.row("report"), await hub.row("report")
    assert ended["model_hash"] == told["model_hash"]
    assert ended["seat"] == 2
    kept = json.loads((tmp_path / "2" / "runs" / "run" / "course.json").read_bytes())
    assert kept["availability"] == {}, "it may name a file of another host"
    simulated = await asyncio.to_thread(simulate, setup)
    weights = load((tmp_path / "2" / "runs" / "run" / "model.safetensors").read_bytes())
    assert sorted(weights) == ["1.bias", "1.weight"]
    found = torch.cat([weights["1.weight"].flatten(), weights["1.bias"]])
    torch.testing.assert_close(found, simulated.params, atol=1e-6, rtol=0)
    expected = simulated.rounds[-1].metrics
    assert told["metrics"] == pytest.approx(expected, abs=1e-5)
    assert "client_accuracy" in expected


@pytest.mark.sockets
async def test_who_is_killed_goes_on_by_the_same_command_and_nothing_counts_twice(tmp_path: Path) -> None:
    """Killed when its first update has been sent, in the middle of its second training, when the course is over, and
    after its report; the last times nobody is left to tell it anything."""
    course, mine = tmp_path / "course.toml", tmp_path / "mine.py"
    course.write_text(COURSE.replace("n = 3", "n = 2"))
    mine.write_text(MORTAL)
    hub = leading(course, tmp_path / "0")
    leads = asyncio.create_task(hub.run())
    command = ("--peers", await address(hub), "--fit", f"{mine}:fit", "--score", f"{mine}:score")
    ends = [await (await client(tmp_path / "1", *command, dev=False)).end() for _ in range(3)]
    assert ends == [-9, -9, -9]
    told = await leads
    assert await (await client(tmp_path / "1", *command, dev=False)).end() == -9, "after its report"
    last = await client(tmp_path / "1", *command)
    assert await last.end() == 0
    assert last.complaints == ""
    assert await last.row("report", model_hash=json.loads((told.path / "report.json").read_bytes())["model_hash"])
    assert (tmp_path / "trained").read_text().split() == ["0", "1", "1", "2"]
    assert [round.seats for round in committed(tmp_path / "0").values()] == [(1,)] * 3


@pytest.mark.sockets
@pytest.mark.parametrize(
    "changed",
    [
        COURSE.replace("fedavg", "scaffold"),
        COURSE + '[compress.up]\nvalues = "float16"\n',
        COURSE.replace("fedavg", "dpsgd").replace('evaluate = "both"', ""),
    ],
    ids=["scaffold", "compressed", "dpsgd"],
)
async def test_without_torch_a_course_whose_clients_do_more_is_refused(
    changed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.course.client.array_client._has_torch", lambda: False)
    course = tmp_path / "course.toml"
    course.write_text(changed)
    hub = leading(course, tmp_path / "0")
    leads = asyncio.create_task(hub.run())
    async with asyncio.timeout(30):
        options = SiteOptions(identity=tmp_path / "client.key", peers=(await address(hub),), unmasked=True)
        with pytest.raises(ConfigError, match=r"torch"):
            await ArrayClient(options, lambda weights: (weights, 1, 0.0), None).run()
    leads.cancel()
    await asyncio.wait([leads])


def test_a_course_names_no_topology_file_of_this_host() -> None:
    tables = to_mapping(from_mapping({"course": {"name": "fedavg"}, "topology": {"file": "/etc/hosts"}}))
    course = CourseText(json.dumps(tables), agreed_hash(tables), "hub", "run")
    with pytest.raises(CourseError, match="names a topology file without its text"):
        checked_tables(course)


def test_mistakes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mine = tmp_path / "mine.py"
    mine.write_text("def fit(weights):\n    return weights, 1, 0.0\n")
    place = ["--identity", str(tmp_path / "client.key")]
    assert main(["client", "--fit", f"{mine}:fit", *place]) == 2
    assert "--peers is missing" in capsys.readouterr().err
    assert main(["client", "--peers", "127.0.0.1:1", *place]) == 2
    assert "--fit" in capsys.readouterr().err
    assert main(["client", "--peers", "127.0.0.1:1", "--fit", f"{mine}:fitt", *place]) == 2
    assert "has no class or function 'fitt'" in capsys.readouterr().err


@pytest.mark.smoke
def test_a_function_is_told_how_the_other_hosts_scale_features() -> None:
    """It reads its examples itself, so nobody else can do it."""
    kind = DataSchema(shape=(1,), scaling=Scaling((41.0,), (9.5,)))
    course = CourseText("{}", "hash", "hub", "run", columns=["age"], data=kind)
    (note,) = _scaling_notes(course, "auto")
    assert "{'age': (41.0, 9.5)}" in note and "data.standardise to false" in note
    assert _scaling_notes(course, standardise=True) == [note]
    (note,) = _scaling_notes(replace(course, data=DataSchema(shape=(1,), label_scale=(7.0, 2.0))), "auto")
    assert "(label - 7.0) / 2.0" in note
    assert not _scaling_notes(replace(course, data=DataSchema(shape=(1,))), standardise=False)
