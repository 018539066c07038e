"""Clients written for Flower, unchanged: their weights, their settings, and a course of three of them."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.cli.main import main
from p2pfl.course.client.flower.client_app import FlowerApp
from p2pfl.errors import ComputeError, ConfigError, CourseError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.params import Layout, flatten
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.state_entries import StateDict, StateEntry, entries_of
from tests.end_to_end.process import Running, launch, places
from tests.examples.forks import FLOWER_CLIENT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'click:DeprecationWarning"),
]  # by packages that flwr imports

APPS = Path(__file__).with_name("flower_apps")
COURSE = """
[course]
name = "fedavg"
rounds = 6
evaluate = "both"
[topology]
n = 4
[model]
name = "logistic"
[train]
lr = 0.5
"""


def app(tmp_path: Path, text: str, *settings: str, entries=(), config=()) -> FlowerApp:
    (tmp_path / "app.py").write_text("from flwr.app import *\nfrom flwr.client import *\n" + text)
    found = FlowerApp(f"{tmp_path / 'app.py'}:app", settings, config=config)
    found.enter(1, 2, entries)
    return found


class Tangled(nn.Module):
    """Its state dict differs from its vector in every way, and equal shapes would hide a swap."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("centre", torch.full((3,), 5.0))
        self.register_buffer("order", torch.tensor([2, 0, 1]))
        self.first, self.norm, self.second = nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3)
        self.second.weight = self.first.weight

    def train_once(self) -> None:
        x = torch.arange(12.0).reshape(4, 3).sin()
        self.second(self.norm(self.first(x[:, self.order] - self.centre))).square().sum().backward()
        torch.optim.SGD(self.parameters(), lr=0.1).step()


AS_LIST = """
class Mine(NumPyClient):
    def fit(self, parameters, config):
        net = Tangled()
        net.load_state_dict(dict(zip(net.state_dict(), map(torch.tensor, parameters), strict=True)))
        net.train_once()
        return [value.numpy() for value in net.state_dict().values()], 4, {"loss": 1.0, "epsilon": 2.5}

app = ClientApp(client_fn=lambda context: Mine().to_client())
"""
BY_NAME = """
app = ClientApp()

@app.train()
def train(message, context):
    net = Tangled()
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    net.train_once()
    state = dict(sorted(net.state_dict().items()))
    # changes
    metrics = MetricRecord({"num-examples": 4, "train_loss": 1.0, "epsilon": 2.5})
    return Message(RecordDict({"arrays": ArrayRecord(state), "metrics": metrics}), reply_to=message)
"""


def trained_by(text: str, net: nn.Module, tmp_path: Path):
    layout, start = ArrayLayout(Layout.of(net).schema), flatten(net).numpy().copy()
    entries = msgspec.json.decode(msgspec.json.encode(entries_of(net, [*layout.shapes])), type=tuple[StateEntry, ...])
    found = app(tmp_path, f"import torch\nfrom {__name__} import Tangled\n{text}", entries=entries)
    trained, *told = found.fit(layout.views(start), TrainSpec(), 0)
    layout.write(vector := np.empty_like(start), trained)
    return vector, told


@pytest.mark.parametrize("text", [AS_LIST, BY_NAME], ids=["list", "names"])
def test_an_app_gets_and_returns_the_whole_state_dict(text: str, tmp_path: Path) -> None:
    vector, told = trained_by(text, net := Tangled(), tmp_path)
    net.train_once()
    np.testing.assert_array_equal(vector, flatten(net).numpy())
    assert told == [4, {"loss": 1.0, "epsilon": 2.5}]


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("del state['first.bias']", "first.bias"),
        ("state['third.bias'] = torch.ones(3)", "third.bias"),
        ("state['second.weight'] = torch.ones(3, 3)", "second.weight"),
    ],
)
def test_an_array_that_does_not_fit_is_named(change: str, named: str, tmp_path: Path) -> None:
    with pytest.raises(ComputeError, match=named):
        trained_by(BY_NAME.replace("# changes", change), Tangled(), tmp_path)


@pytest.mark.parametrize(
    "entry",
    [StateEntry("b", "other"), StateEntry("b", values="AAAA"), StateEntry("b", shape=(2**40,), values="AAAA")],
)
def test_a_state_dict_of_a_peer_is_checked(entry: StateEntry) -> None:
    with pytest.raises(CourseError):
        StateDict([StateEntry("w", "w"), entry], ["w"])


def test_settings_of_the_project_and_of_the_command_line(tmp_path: Path) -> None:
    project = "[tool.flwr.app.config]\nlocal-epochs = 2\nname = 'a'\n[tool.flwr.app.config.deep]\nx = 1\n"
    (tmp_path / "pyproject.toml").write_text(project)
    (tmp_path / "neighbour.py").write_text("FOUND = True\n")
    text = """
from neighbour import FOUND

app = ClientApp()

@app.evaluate()
def evaluate(message, context):
    config, told = context.run_config, dict(message.content["config"])
    assert config == {"local-epochs": 3, "name": "a b", "deep.x": 1} and FOUND, config
    assert [told[name] for name in ("server-round", "batch_size", "step", "mu")] == [3, 8, 3, 0.5], told
    assert context.node_config == {"partition-id": 0, "num-partitions": 2}
    return Message(RecordDict({"m": MetricRecord({"num-examples": 5, "accuracy": 0.5, "f1": 0.25})}), reply_to=message)
"""
    found = app(tmp_path, text, "local-epochs=3 name='a b'", config=["step=ROUND mu=0.5"])
    assert found.score({"w": np.zeros(1, np.float32)}, TrainSpec(batch_size=8), 2) == (5, {"accuracy": 0.5, "f1": 0.25})


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("fit", "sentence"),
    [
        ("return parameters[:1], 1, {}", "1 arrays.* sends 2 "),
        ("return parameters, 1", "local training|did not return a tuple"),
    ],
)
def test_a_wrong_result_is_explained(fit: str, sentence: str, tmp_path: Path) -> None:
    text = f"""
class Mine(NumPyClient):
    def fit(self, parameters, config):
        {fit}

app = ClientApp(client_fn=lambda context: Mine().to_client())
"""
    weights = {"w": np.zeros(1, np.float32), "b": np.zeros(1, np.float32)}
    with pytest.raises((ComputeError, TypeError), match=sentence):
        app(tmp_path, text).fit(weights, TrainSpec(), 0)


@pytest.mark.smoke
def test_mistakes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(ConfigError, match=r"neither a ClientApp nor a function client_fn\(context\)"):
        app(tmp_path, "def app(one, two):\n    pass\n")
    with pytest.raises(ConfigError, match="write settings as name=value"):
        app(tmp_path, "app = ClientApp()\n", "local-epochs 3")
    peers = ["--peers", "127.0.0.1:1", "--identity", str(tmp_path / "key")]
    assert main(["client", *peers]) == 2
    assert "--fit is missing" in capsys.readouterr().err
    assert main(["client", *peers, "--fit", "a:b", "--flower", "c:d"]) == 2
    assert "leave out --fit" in capsys.readouterr().err


async def joined(home: Path, peer: str, name: str) -> Running:
    """A process with one of the apps."""
    command = (sys.executable, "-m", "p2pfl", "client", "--unmasked", "--peers", peer, "--flower", f"{APPS / name}")
    return Running(await asyncio.create_subprocess_exec(*command, *places(home), "--json", stdout=PIPE, stderr=PIPE))


@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*FLOWER_CLIENT)
async def test_three_apps_train_together_and_one_is_killed(tmp_path: Path) -> None:
    """One in PyTorch, one in scikit-learn and one over messages, in one course with a p2pfl server."""
    course = tmp_path / "course.toml"
    course.write_text(COURSE.replace("rounds = 6", "rounds = 15\nmin_clients = 3"))  # a busy host kills late
    hub = await launch("--course", str(course), "--listen", ":0", *places(tmp_path / "hub"))
    names = ("with_torch.py:app", "with_sklearn.py:client_fn", "with_messages.py:app")
    clients = [await joined(tmp_path / name[:9], await hub.address(), name) for name in names]
    await hub.row("round", round=2)
    await clients[0].stop()
    clients[0] = await joined(tmp_path / names[0][:9], await hub.address(), names[0])
    assert [await each.end() for each in (hub, *clients)] == [0, 0, 0, 0]
    reports = [await each.row("report") for each in (hub, *clients)]
    assert len({report["model_hash"] for report in reports}) == 1
    metrics = reports[0]["metrics"]
    assert metrics["accuracy"] > 0.8 and metrics["client_accuracy"] > 0.8
    assert metrics["client_loss"] < 1.5


@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*FLOWER_CLIENT)
async def test_apps_gossip_with_an_ordinary_node(tmp_path: Path) -> None:
    course = tmp_path / "course.toml"
    peers = COURSE.replace("fedavg", "dpsgd").replace("n = 4", 'n = 3\nfamily = "full"')
    course.write_text(peers.replace("rounds = 6", "rounds = 6\nrejoin_seconds = 280"))
    hub = await launch("--course", str(course), "--listen", ":0", *places(tmp_path / "hub"))
    names = ("with_torch.py:app", "with_messages.py:app")
    clients = [await joined(tmp_path / name[:9], await hub.address(), name) for name in names]
    assert [await each.end() for each in (hub, *clients)] == [0, 0, 0]
    assert all([(await each.row("report"))["metrics"]["accuracy"] > 0.8 for each in (hub, *clients)])
