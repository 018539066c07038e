"""Recommendation from end to end: what is learned is matrix factorisation, and who a user is stays with it."""

import json
import math
import runpy
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from p2pfl.algorithms.gossip.dpsgd import DPSGD
from p2pfl.algorithms.personal.fedper import FEDPER, FedPerSettings
from p2pfl.algorithms.server.diloco import DILOCO, DilocoSettings
from p2pfl.algorithms.server.fedopt import FEDAVGM, FEDOPT, FedAvgMSettings, FedOptSettings
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import load_config
from p2pfl.course.simulation.run import simulate
from p2pfl.data.dataset import Dataset
from p2pfl.data.specs import PartitionSpec
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.link.memory.network import MemoryLink
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.gossip.settings import DpsgdSettings
from p2pfl.topology.families import build
from p2pfl.wire.packet import Packet
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port, node
from tests.rounds.by_hand import gradient
from tests.rounds.kit import Played

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
USERS, ITEMS, RANK = 5, 12, 2
USER_VECTORS = ("user.*",)
MODEL = ModelSpec("matrix-factorization", parameters={"rank": RANK, "ridge": 0.0})


def ratings(group: int = 0) -> Dataset:
    """Of tastes that can be told from two numbers. `group`: 0: users are the natural ids; 1: items."""
    draw = torch.Generator().manual_seed(0)
    users, items = torch.randn(USERS, RANK, generator=draw), torch.randn(ITEMS, RANK, generator=draw)
    pairs = torch.cartesian_prod(torch.arange(USERS), torch.arange(ITEMS))
    kept = pairs[torch.rand(len(pairs), generator=draw) < 0.8]
    y, rows = (users[kept[:, 0]] * items[kept[:, 1]]).sum(1) + 3, torch.arange(len(kept))
    names = tuple(map(str, range((USERS, ITEMS)[group])))
    return Dataset("ratings", kept, y, (), rows, rows[::5], kept[:, group], names, sizes=(USERS, ITEMS))


def course(kind: Algorithm, settings: Any, clients: int = USERS, group: int = 0, **train: Any) -> Played:
    family, n = ("star", clients + 1) if kind.family == "star" else ("ring", clients)
    spec = TrainSpec(**{"lr": 0.1, "batch_size": 10_000, **train})
    return Played(kind, settings, build(family, n), model_spec=MODEL, train=spec, data=ratings(group),
                  split=PartitionSpec("natural"))  # fmt: skip


def test_with_a_step_a_round_it_is_gradient_descent_on_all_ratings_at_once() -> None:
    """Of items and mean by the loss over all ratings, and of each user's vector by the loss over its own."""
    settings = FedAvgMSettings(rounds=4, server_momentum=0.0, private=USER_VECTORS, evaluate="clients")
    played = course(FEDAVGM, settings).play()
    model, whole = played.model, played.model.initial
    mean, _, users = range(3)  # the places of the layout's entries
    for _ in range(settings.rounds):
        step = gradient(model, whole, played.data.train)
        for seat, shard in played.shards.items():  # a user's loss is a mean over its own ratings
            row = model.layout.views(step)[users][seat - 1]
            row.copy_(model.layout.views(gradient(model, whole, shard))[users][seat - 1])
        whole = whole - 0.1 * step
    expected = model.layout.views(whole)
    for seat in played.shards:
        found = model.layout.views(played.params[seat])
        torch.testing.assert_close(found[mean], expected[mean])
        torch.testing.assert_close(found[1], expected[1])
        torch.testing.assert_close(found[users][seat - 1], expected[users][seat - 1])


@dataclass
class Ear:
    """Keeps all numbers that cross a link."""

    sent: list[Tensor] = field(default_factory=list)

    def __call__(self, link: MemoryLink, packet: Packet) -> None:
        self.sent += [torch.frombuffer(bytearray(buffer), dtype=torch.float32) for buffer in packet.buffers]


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (FEDPER, FedPerSettings(rounds=3)),
        (FEDOPT, FedOptSettings(rounds=3, private=USER_VECTORS, evaluate="clients")),
        (DILOCO, DilocoSettings(rounds=3, private=USER_VECTORS, evaluate="clients")),
        (DPSGD, DpsgdSettings(rounds=3, private=USER_VECTORS)),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_nothing_of_a_user_is_on_the_wire(kind: Algorithm, settings: Any) -> None:
    played, ear = course(kind, settings), Ear()
    played.world.memory.watch = ear
    played.play()
    assert ear.sent and all(len(sent) == 1 + ITEMS * (1 + RANK) for sent in ear.sent)
    heard = torch.cat(ear.sent)
    for seat in played.shards:
        place = seat - min(played.shards)
        own = played.model.layout.views(played.params[seat])[2][place]
        assert not torch.equal(own, played.model.layout.views(played.model.initial)[2][place]), "it has learned"
        assert not torch.isin(own, heard).any()


def test_items_may_be_at_home_and_users_common() -> None:
    settings = FedAvgMSettings(rounds=2, private=("item.*",), evaluate="clients")
    played = course(FEDAVGM, settings, clients=ITEMS, group=1).play()
    views = [played.model.layout.views(params) for params in played.params]
    assert torch.equal(views[1][2], views[2][2]) and not torch.equal(views[1][1], views[2][1])


def test_together_users_learn_what_none_learns_alone() -> None:
    settings = FedOptSettings(rounds=60, private=USER_VECTORS, evaluate="clients", server_lr=0.1)
    losses = course(FEDOPT, settings, epochs=5).play().metric("client_loss")
    assert losses[-1] < 0.1 * losses[0]


def test_the_example_is_better_than_biases_of_users_and_films() -> None:
    """Whose root mean square error on this data is 0.952."""
    if not (ROOT / "ml-100k").is_dir():
        pytest.skip("make ml-100k")
    config = load_config(ROOT / "examples" / "recommendation.toml")
    found = simulate(prepare(replace(config, data=replace(config.data, source=str(ROOT / "ml-100k")))))
    assert math.sqrt(found.rounds[-1].metrics["client_loss"]) < 0.952


def test_a_rating_is_predicted_by_the_shop_that_has_the_item(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    example, ratings, file = (
        runpy.run_path(str(ROOT / "examples" / "shops.py")),
        tmp_path / "r.csv",
        tmp_path / "c.toml",
    )
    example["write_ratings"](ratings)
    file.write_text(example["COURSE"].format(ratings=ratings, private=["item.*"]))
    assert main(["simulate", str(file), "--runs", str(tmp_path), "--run", "mine"]) == 0
    capsys.readouterr()
    assert main(["evaluate", str(tmp_path / "mine"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["metrics"]["rmse"] < 0.5


@pytest.mark.sockets
async def test_with_noise_each_client_measures_its_own_ratings_and_sends_no_metric(tmp_path: Path) -> None:
    rows = "".join(f"u{user},i{item},{1 + (user + item) % 5}\n" for user in range(6) for item in range(30))
    (file := tmp_path / "ratings.csv").write_text(f"user,item,rating\n{rows}")
    (path := tmp_path / "course.toml").write_text(
        'course = {name = "fedper", private = ["user.*"], rounds = 2, evaluate = "none"}\n'
        f'topology.n = 3\ndata.source = "{file}"\npartition = {{scheme = "natural", consistent = true}}\n'
        'model.name = "matrix-factorization"\nprivacy = {mode = "ldp", epsilon = 8.0}\n'
    )
    address = f"127.0.0.1:{free_port()}"
    options = {"hub": ["--course", str(path), "--listen", address]}
    options |= {name: ["--peers", address, "--data", str(file), "--seat", name] for name in "12"}
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(node(tmp_path / name, *given)) for name, given in options.items()]
        assert [await each.end() for each in nodes] == [0, 0, 0]
    setup = prepare(load_config(path))
    for seat in (1, 2):
        folder = tmp_path / str(seat) / "runs" / "run"
        verdict = json.loads((folder / "report.json").read_text())["verdict"]
        assert (verdict["quality"]["rows"], verdict["scope"]) == (len(setup.tests[seat]), "of this site only")
        assert verdict["quality"]["metrics"]["rmse"] > 0
        sent = (folder / "sent.jsonl").read_text()
        assert Reveals.UPDATE.value in sent
        assert Reveals.METRICS.value not in sent
