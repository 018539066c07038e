"""Hubs without a model or data, and own code among ordinary nodes. All run in this process."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file, save_file
from torch import nn

import p2pfl
from p2pfl.app.client.array_client import ArrayClient
from p2pfl.app.client.own_model import OwnModel
from p2pfl.app.host.joining.first_model import FetchLayout, FetchWeights, FirstModelServer, fetch_layout, fetch_weights
from p2pfl.app.host.options import host_command
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.app.host.trainer_node import TrainerNode
from p2pfl.errors import ConfigError, CourseError, PolicyError, RemoteError
from p2pfl.learn.first_model import FirstModel
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.wire.reveals import Reveals
from tests.app.client.sites import files, rows, sent
from tests.end_to_end.process import free_port, places
from tests.node.kit import until

pytestmark = pytest.mark.slow
sockets = pytest.mark.sockets(patient=True)

STAR = '[course]\nname = "fedavg"\nrounds = 3\nevaluate = "clients"\n[topology]\nn = 2\n'
PEERS = '[course]\nname = "dpsgd"\nrounds = 2\n[topology]\nfamily = "full"\nn = 2\n'
OWN = '[model]\nname = "own"\n'
PRIVATE = STAR.replace("clients", "none") + '[privacy]\nmode = "ldp"\nunit = "example"\nepsilon = 3.0\n'
NAMED = '[model]\nname = "{home}/task.py:Net"\n'
TASK = "from torch import nn\ndef Net():\n    return nn.Conv2d(3, 2, 2)\n"


@asynccontextmanager
async def hub(home: Path, course: str, *options: str, task: str = TASK) -> AsyncIterator[tuple[str, asyncio.Task[Any]]]:
    """The address of `p2pfl node`, and its run."""
    (home / "task.py").write_text(task)
    (file := home / "course.toml").write_text(course.replace("{home}", str(home)))
    usual = ["--course", str(file), "--listen", ":0", *places(home / "0"), "--compute", "inline"]
    host = TrainerNode(*host_command([*usual, "--code", f"{home}/task.py:Net", *options]))
    run = asyncio.create_task(host.run())
    try:
        async with asyncio.timeout(60):
            while not host.node.addresses:
                await host.node.change()
            yield host.node.addresses[0], run
    finally:
        run.cancel()
        await asyncio.wait([run])


async def adding(address: Any, model: Any, *, examples: int = 20, until: int = 0, **options: Any) -> list[float]:
    """A script that adds 1 to its bias in each round. Returns the biases that the rounds begin with."""
    seen = []
    async with p2pfl.join(address, model, **options) as rounds:
        async for round in rounds:
            if round.number == until:
                break
            seen.append(model.bias[0].item())
            model.bias.data += 1
            round.done(examples)
    return seen


@pytest.mark.costly
@sockets
@pytest.mark.parametrize(
    ("course", "options", "from_script"),
    [
        pytest.param(STAR + OWN, [], True, id="own"),
        pytest.param(STAR, ["--without-data"], True, id="without data"),
        pytest.param(STAR + NAMED, ["--without-data"], False, id="named, without data"),
        pytest.param(STAR + NAMED, [], False, id="named, not for digits"),
        pytest.param(STAR.replace("fedavg", "fedbuff") + OWN, [], True, id="roles"),
    ],
)
async def test_a_server_needs_no_data(course: str, options: list[str], from_script: bool, tmp_path: Path) -> None:
    model = nn.Conv2d(3, 2, 2)
    model.bias.data[:], weight = 5, model.weight.detach().clone()
    async with hub(tmp_path, course, *options) as (address, run):
        seen = await adding(address, model, evaluate=lambda _, round: (20, {"loss": round}), **files(tmp_path, 1))
        folder = (await run).path
    assert (seen[0] == 5) == torch.allclose(model.weight, weight) == from_script
    assert model.bias[0].item() == pytest.approx(seen[0] + 3)
    assert np.array_equal(load_file(folder / "model.safetensors")["weight"], model.weight.detach())
    report = json.loads((folder / "report.json").read_bytes())
    assert (report["metrics"]["client_loss"], report["verdict"]["quality"]) == (3, None)
    assert (Reveals.FIRST_MODEL in sent(tmp_path, 1)) == from_script
    with pytest.raises(ConfigError, match="own code"):
        p2pfl.load_run(folder, code=[f"{tmp_path}/task.py:Net"])


FITS_DIGITS = "from torch import nn\ndef Net():\n    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))\n"


@pytest.mark.smoke
@sockets
async def test_a_server_never_tests_on_digits_that_the_course_does_not_name(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    async with hub(tmp_path, STAR.replace("clients", "both") + NAMED, task=FITS_DIGITS) as (address, run):
        async with p2pfl.join(address, model, evaluate=lambda _: (20, {"loss": 1}), **files(tmp_path, 1)) as rounds:
            async for round in rounds:
                round.done(20)
        metrics = json.loads(((await run).path / "report.json").read_bytes())["metrics"]
    assert metrics["client_loss"] == 1 and not {"accuracy", "loss"} & metrics.keys()


@sockets
async def test_a_peer_never_trains_on_digits_that_the_course_does_not_name(tmp_path: Path) -> None:
    async with hub(tmp_path, PEERS + NAMED, task=FITS_DIGITS) as (_, run):
        with pytest.raises(ConfigError, match=r"data\.source"):
            await run


@pytest.mark.costly
@sockets
async def test_a_function_without_a_model_ends_both_with_a_message(tmp_path: Path) -> None:
    async with hub(tmp_path, STAR, "--without-data") as (address, run):
        client = ArrayClient(SiteOptions(identity=tmp_path / "key", peers=(address,)), lambda weights: None, None)
        with pytest.raises(ConfigError, match=r"model\.name"):
            await client.run()
        with pytest.raises(CourseError, match=r"model\.name"):
            await run


@sockets
async def test_a_function_gossips_with_an_ordinary_node_and_imports_nothing(tmp_path: Path) -> None:
    """The course names a model that the client has not allowed."""
    (tmp_path / "net.py").write_text(TASK.replace("Conv2d(3, 2, 2)", "Sequential(nn.Flatten(), nn.Linear(64, 10))"))
    seen = []

    def fit(params: Any, round: int) -> Any:
        seen.append(params.copy())
        return params, 20, {"loss": 0.5, "mine": round}

    course = PEERS + NAMED.replace("task", "net") + '[data]\nsource = "digits"\n'
    async with hub(tmp_path, course, "--code", f"{tmp_path}/net.py:Net") as (address, run):
        options = SiteOptions(identity=tmp_path / "key", peers=(address,), runs=tmp_path / "1" / "runs")
        ours, theirs = await ArrayClient(options, fit, None).run(), await run
    first = p2pfl.prepare(p2pfl.load_config(theirs.path, code=[f"{tmp_path}/net.py:Net"])).model.initial
    assert np.array_equal(seen[0], first) and not np.array_equal(seen[1], first)
    found, expected = (load_file(folder.path / "model.safetensors")["1.bias"] for folder in (ours, theirs))
    np.testing.assert_allclose(found, expected, atol=1e-6)
    assert [(row["metrics"]["train_loss"], row["metrics"]["train_mine"]) for row in rows(tmp_path, 1)] == [
        (0.5, 0),
        (0.5, 1),
    ]


@pytest.mark.costly
@sockets
async def test_the_policy_holds_behind_the_roles(tmp_path: Path) -> None:
    noisy = STAR.replace('evaluate = "clients"', "") + OWN + '[privacy]\nmode = "ldp"\nepsilon = 2.0\n'
    strict = {"require": "noise", **files(tmp_path, 1)}
    async with hub(tmp_path, noisy) as (address, _):
        with pytest.raises(PolicyError, match="course=FILE"):
            await adding(address, nn.Linear(1, 1), **strict)
    async with hub(tmp_path, noisy, "--fresh") as (address, run):
        seen = await adding(address, nn.Linear(1, 1), course=tmp_path / "course.toml", **strict)
        await run
    assert not np.allclose(np.diff(seen), np.diff(seen)[0], atol=1e-3), "noise is added"
    assert any((tmp_path / "1" / "ledgers").rglob("*.ledger"))
    async with hub(tmp_path, PEERS + '[model]\nname = "logistic"\n', "--fresh") as (address, _):
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
        model.__dict__["bias"] = model[1].bias
        with pytest.raises(PolicyError, match="min_rows"):
            await adding(address, model, examples=5, min_rows=6, **files(tmp_path / "few", 1))
    assert Reveals.OWN_MODEL not in sent(tmp_path / "few", 1)


@pytest.mark.costly
@pytest.mark.smoke
@sockets
@pytest.mark.parametrize("left", [0, 1])
async def test_the_same_script_starts_and_joins_and_a_stopped_hub_continues(left: int, tmp_path: Path) -> None:
    (file := tmp_path / "course.toml").write_text(STAR.replace('evaluate = "clients"', "min_clients = 2"))
    address = f"127.0.0.1:{free_port()}"

    async def site(seat: int) -> list[float]:
        options = {"course": file, "listen": ":0" if seat else address, **files(tmp_path, seat)}
        models = [nn.Linear(1, 1) for _ in "12"]
        models[0].bias.data[:] = 10 * seat
        before = await adding(address, models[0], until=2, **options) if seat == left else []
        return before + await adding(address, models[seat == left], **options)

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        sites = [group.create_task(site(seat)) for seat in (0, 1)]
    assert [sorted(set(each.result())) for each in sites] == [[0, 1, 2]] * 2


@pytest.mark.smoke
@sockets
@pytest.mark.parametrize(
    ("course", "cure"),
    [
        (PRIVATE, r"\[privacy\].*p2pfl\.RecordNoise"),
        (PRIVATE + OWN, r"p2pfl\.RecordNoise"),
        (STAR.replace("rounds = 3", 'rounds = 3\nprivate = ["head.*"]'), r"course\.private"),
    ],
    ids=["privacy", "privacy and own model", "no such layer"],
)
async def test_a_listed_script_refuses_its_course_without_waiting_for_the_others(
    course: str, cure: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfl.app.host.listed_hosts.SETTLE_SECONDS", 0.0)
    (file := tmp_path / "course.toml").write_text(course)
    hosts = [f"127.0.0.1:{free_port()}" for _ in "ab"]
    with pytest.raises(ConfigError, match=cure):
        async with asyncio.timeout(30):
            await adding(hosts, nn.Linear(1, 1), course=file, listen=hosts[1], **files(tmp_path, 1))


@pytest.mark.costly
@sockets
async def test_what_cannot_work_is_refused_with_its_cause(tmp_path: Path) -> None:
    (file := tmp_path / "course.toml").write_text(STAR.replace("fedavg", "scaffold"))
    with pytest.raises(ConfigError, match=r"course\.name.*torch module"):
        await adding((), {"w": np.zeros(2)}, course=file, listen=":0", **files(tmp_path, 0))
    async with hub(tmp_path, STAR.replace("fedavg", "scaffold") + OWN) as (address, _):
        with pytest.raises(ConfigError, match=r"torch\.optim"):
            await adding(address, nn.Linear(1, 1), **files(tmp_path, 1))
    async with hub(tmp_path, PEERS + OWN, "--fresh") as (_, run):
        with pytest.raises(ConfigError, match=r"model\.name.*p2pfl\.join"):
            await run
    with pytest.raises(ConfigError, match=r"model\.name.*p2pfl launch"):
        p2pfl.prepare(p2pfl.load_config(file))


@sockets
async def test_a_script_is_told_how_a_course_takes_its_model_and_can_read_the_terms(tmp_path: Path) -> None:
    async with hub(tmp_path, STAR) as (address, _):
        with pytest.raises(ConfigError, match=r"model\.name = 'own'"):
            await adding(address, nn.Linear(1, 1), **files(tmp_path, 1))
    async with hub(tmp_path, STAR + OWN, "--fresh") as (address, _):
        await TrainerNode(*host_command(["--peers", address, "--dry-run", *places(tmp_path / "2")])).preview()


@sockets
async def test_weights_that_each_host_must_bring_are_not_sent(tmp_path: Path) -> None:
    ours, other = (nn.Sequential(nn.Flatten(), nn.Linear(64, 10)) for _ in "12")
    save_file({name: tensor.numpy() for name, tensor in ours.state_dict().items()}, tmp_path / "start.safetensors")
    ours.__dict__["bias"], first = ours[1].bias, ours[1].bias[0].item()
    course = PEERS + '[model]\nname = "logistic"\nstart = "{home}/start.safetensors"\n'
    async with hub(tmp_path, course) as (address, run):
        with pytest.raises(ConfigError, match=r"model\.start"):
            await adding(address, other, **files(tmp_path, 1))
        assert (await adding(address, ours, **files(tmp_path, 1)))[0] == first
        await run


@pytest.mark.costly
@sockets
async def test_a_restarted_server_keeps_the_model_of_the_client(tmp_path: Path) -> None:
    course, listen = STAR.replace("fedavg", "fedprox") + OWN, ("--listen", f"127.0.0.1:{free_port()}")
    model, seen = nn.Linear(1, 1), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    model.bias.data[:] = 5
    async with AsyncExitStack() as server:
        address, run = await server.enter_async_context(hub(tmp_path, course, *listen))
        async with p2pfl.join(address, model, **files(tmp_path, 1)) as rounds:
            async for round in rounds:
                seen.append(model.bias.item())
                if len(seen) == 2:
                    await server.aclose()
                    _, run = await server.enter_async_context(hub(tmp_path, course, *listen))
                optimizer.step()
                model.bias.data += 1
                round.done(20)
        await run
    assert sorted(set(seen)) == [5, 6, 7]
    assert model.bias.item() == 8


@sockets
async def test_a_script_joins_sites_that_prepare_their_tables_together(tmp_path: Path) -> None:
    table = np.random.default_rng(0).normal(50, 10, (100, 3))
    np.savetxt(tmp_path / "table.csv", table, delimiter=",", header="a,b,y", comments="")
    data = '[data]\nsource = "{home}/table.csv"\nlabel = "y"\ntask = "regression"\n'
    data += '[partition]\nscheme = "own"\n[model]\nname = "logistic"\n'
    model = nn.Sequential(nn.Flatten(), nn.Linear(2, 1))
    model.__dict__["bias"] = model[1].bias
    async with hub(tmp_path, PEERS + data) as (address, run):
        assert len(await adding(address, model, **files(tmp_path, 1))) == 2
        final = load_file((await run).path / "model.safetensors")
    assert model.bias.item() == pytest.approx(final["1.bias"].item(), abs=1e-6)


def test_weights_that_have_trained_never_pass_as_first_ones() -> None:
    early, late = (OwnModel({"w": np.zeros(2)}) for _ in "12")
    early.first()
    for model in (early, late):
        model.load({"w": np.ones(2, np.float32)})
    assert not early.first().params.any()
    with pytest.raises(ConfigError, match="start the script again"):
        late.first()


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("layout", "params"),
    [
        ((("w", (2,), (1,)),), [0, np.nan]),
        ((("w", (2,), (1,)),), [0, 0, 0]),
        ((("w", (2,), (5,)),), [0, 0]),
        ((("w", (1,), (1,)), ("w", (1,), (1,))), [0, 0]),
        ((("\x1b[2J", (2,), (1,)),), [0, 0]),
    ],
    ids=["nan", "length", "gaps", "twice", "escape"],
)
async def test_a_first_model_is_checked_and_only_sent_to_those_who_may_have_it(layout: Any, params: Any) -> None:
    network, allowed = MemoryNetwork(), set()
    server = FirstModelServer(lambda: FirstModel(layout, 1, "", np.array(params, np.float32)), allowed.__contains__)
    async with (
        Node(server, transport=network.transport("a"), listen="a") as giver,
        Node(transport=network.transport("b"), peers="memory:a") as taker,
    ):
        peer = taker.peer(giver.id)
        await until(lambda: peer.connected)
        for request in (FetchLayout(), FetchWeights()):
            with pytest.raises(RemoteError):
                await peer.ask(request)
        allowed.add(taker.id)
        with pytest.raises(CourseError):
            await fetch_weights(peer, await fetch_layout(peer, is_hub=False), is_hub=False)
