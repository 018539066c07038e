"""Hubs without a model or data, and own code among ordinary nodes. All run in this process."""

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

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.client.array_client import ArrayClient
from p2pfl.course.hosting.joining.first_model import (
    FetchLayout,
    FetchWeights,
    FirstModelServer,
    fetch_layout,
    fetch_weights,
)
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.errors import ConfigError, CourseError, PolicyError, RemoteError
from p2pfl.learn.first_model import FirstModel
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.rounds.seeds import seed_of
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.session import MAX_PAUSE_SECONDS, Session
from tests.course.client import sites
from tests.course.client.sites import client, rows, sent
from tests.end_to_end.process import free_port
from tests.node.kit import until

pytestmark = pytest.mark.slow
sockets = pytest.mark.sockets(patient=True)

STAR = '[course]\nname = "fedavg"\nrounds = 3\nevaluate = "clients"\n[topology]\nn = 2\n'
PEERS = '[course]\nname = "dpsgd"\nrounds = 2\n[topology]\nfamily = "full"\nn = 2\n'
OWN = '[model]\nname = "own"\n'
LOGISTIC = '[model]\nname = "logistic"\n'
PRIVATE = STAR.replace("clients", "none") + '[privacy]\nmode = "ldp"\nunit = "example"\nepsilon = 3.0\n'
NAMED = '[model]\nname = "{home}/task.py:Net"\n'
TASK = "from torch import nn\ndef Net():\n    return nn.Conv2d(3, 2, 2)\n"


@asynccontextmanager
async def hub(home: Path, course: str, *options: str, task: str = TASK) -> AsyncIterator[tuple[str, asyncio.Task[Any]]]:
    """The address of `p2pfl node`, and its run."""
    (home / "task.py").write_text(task)
    code = ("--code", f"{home}/task.py:Net")
    async with sites.hub(home, course.replace("{home}", str(home)), *code, *options) as started:
        yield started


async def adding(home: Path, address: str, *, examples: int = 20, **options: Any) -> list[float]:
    """A client that adds 1 to its bias in each round. Returns the biases that its rounds begin and end with."""
    seen = []

    def bias_of(weights: Any) -> Any:
        return next(array for name, array in weights.items() if name.endswith("bias"))

    def fit(weights: Any) -> Any:
        seen.append(float(bias_of(weights)[0]))
        bias_of(weights)[:] += 1
        return weights, examples, {}

    final = await client(home, 1, address, fit, lambda weights, round: (20, {"loss": round}), **options)
    return [*seen, float(bias_of(final)[0])]


@sockets
@pytest.mark.parametrize(
    ("course", "options"),
    [
        pytest.param(STAR + NAMED, ["--without-data"], id="named, without data"),
        pytest.param(STAR + NAMED, [], id="named, not for digits"),
        pytest.param(STAR.replace("fedavg", "fedbuff") + NAMED, ["--without-data"], id="roles"),
    ],
)
async def test_a_server_needs_no_data(course: str, options: list[str], tmp_path: Path) -> None:
    async with hub(tmp_path, course, *options) as (address, run):
        seen = await adding(tmp_path, address)
        folder = (await run).path
    assert seen[-1] == pytest.approx(seen[0] + 3)
    assert load_file(folder / "model.safetensors")["bias"][0] == seen[-1]
    report = json.loads((folder / "report.json").read_bytes())
    assert (report["metrics"]["client_loss"], report["verdict"]["quality"]) == (2, None)
    assert Reveals.FIRST_MODEL not in sent(tmp_path, 1)
    with pytest.raises(ConfigError, match="own code"):
        p2pfl.load_run(folder, code=[f"{tmp_path}/task.py:Net"])


FITS_DIGITS = "from torch import nn\ndef Net():\n    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))\n"


@pytest.mark.smoke
@sockets
async def test_a_server_never_tests_on_digits_that_the_course_does_not_name(tmp_path: Path) -> None:
    async with hub(tmp_path, STAR.replace("clients", "both") + NAMED, task=FITS_DIGITS) as (address, run):
        await adding(tmp_path, address)
        metrics = json.loads(((await run).path / "report.json").read_bytes())["metrics"]
    assert metrics["client_loss"] == 2 and not {"accuracy", "loss"} & metrics.keys()


@sockets
async def test_a_peer_never_trains_on_digits_that_the_course_does_not_name(tmp_path: Path) -> None:
    async with hub(tmp_path, PEERS + NAMED, task=FITS_DIGITS) as (_, run):
        with pytest.raises(ConfigError, match=r"data\.source"):
            await run


@sockets
async def test_a_function_without_a_model_ends_both_with_a_message(tmp_path: Path) -> None:
    async with hub(tmp_path, STAR, "--without-data") as (address, run):
        client = ArrayClient(
            SiteOptions(identity=tmp_path / "key", peers=(address,), unmasked=True), lambda weights: None, None
        )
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
        options = SiteOptions(identity=tmp_path / "key", peers=(address,), runs=tmp_path / "1" / "runs", unmasked=True)
        ours, theirs = await ArrayClient(options, fit, None).run(), await run
    first = p2pfl.prepare(p2pfl.load_config(theirs.path, code=[f"{tmp_path}/net.py:Net"])).model.initial
    assert np.array_equal(seen[0], first) and not np.array_equal(seen[1], first)
    found, expected = (load_file(folder.path / "model.safetensors")["1.bias"] for folder in (ours, theirs))
    np.testing.assert_allclose(found, expected, atol=1e-6)
    assert [(row["metrics"]["train_loss"], row["metrics"]["train_mine"]) for row in rows(tmp_path, 1)] == [
        (0.5, 0),
        (0.5, 1),
    ]


@sockets
async def test_the_policy_holds_behind_the_roles(tmp_path: Path) -> None:
    noisy = STAR.replace('evaluate = "clients"', "") + LOGISTIC + '[privacy]\nmode = "ldp"\nepsilon = 2.0\n'
    async with hub(tmp_path, noisy) as (address, run):
        seen = await adding(tmp_path, address, require="noise")
        await run
    assert not np.allclose(np.diff(seen), np.diff(seen)[0], atol=1e-3), "noise is added"
    assert any((tmp_path / "1" / "ledgers").rglob("*.ledger"))
    async with hub(tmp_path, PEERS + LOGISTIC, "--fresh") as (address, _):
        with pytest.raises(PolicyError, match="min_rows"):
            await adding(tmp_path / "few", address, examples=5, min_rows=6)
    assert Reveals.OWN_MODEL not in sent(tmp_path / "few", 1)


@sockets
@pytest.mark.parametrize(
    ("course", "said"),
    [
        (STAR.replace("fedavg", "scaffold") + LOGISTIC, r"course\.name.*torch module"),
        (PRIVATE + LOGISTIC, r"\[privacy\].*p2pfl\.RecordNoise"),
        (PEERS + LOGISTIC + 'start = "{home}/start.safetensors"\n', r"model\.start"),
    ],
    ids=["hooks", "DP-SGD", "weights that each host must bring"],
)
async def test_what_a_function_cannot_do_is_refused_with_its_cause(course: str, said: str, tmp_path: Path) -> None:
    start = {"1.weight": np.ones((10, 64), np.float32), "1.bias": np.ones(10, np.float32)}
    save_file(start, tmp_path / "start.safetensors")
    async with hub(tmp_path, course) as (address, _):
        with pytest.raises(ConfigError, match=said):
            await adding(tmp_path, address)


@sockets
@pytest.mark.parametrize("course", [STAR, PEERS], ids=["server", "gossip"])
async def test_a_node_cannot_wait_for_the_model_of_a_script(course: str, tmp_path: Path) -> None:
    async with hub(tmp_path, course + OWN) as (_, run):
        with pytest.raises(ConfigError, match=r"model\.name.*p2pfl\.Group"):
            await run
    with pytest.raises(ConfigError, match=r"model\.name.*p2pfl launch"):
        p2pfl.prepare(p2pfl.load_config(tmp_path / "course.toml"))


@sockets
async def test_a_restarted_server_without_data_goes_on_and_exports_its_last_round(tmp_path: Path) -> None:
    listen = ("--without-data", "--listen", f"127.0.0.1:{free_port()}")
    seen = []
    received = {}
    async with AsyncExitStack() as server:
        address, _ = await server.enter_async_context(hub(tmp_path, STAR + NAMED, *listen))
        in_second_round, restarted = asyncio.Event(), asyncio.Event()

        async def fit(weights: Any, round: int) -> Any:
            seen.append(weights["bias"][0].item())
            if round == 1:
                received.update({name: array.copy() for name, array in weights.items()})
                in_second_round.set()
                await restarted.wait()
            return sites.adding(weights)

        training = asyncio.create_task(client(tmp_path, 1, address, fit))
        await in_second_round.wait()
        await server.aclose()
        folder = tmp_path / "0/runs/run"
        assert await asyncio.to_thread(main, ["export", str(folder)]) == 0
        np.testing.assert_equal(load_file(folder / "export/model-round-1.safetensors"), received)
        _, run = await server.enter_async_context(hub(tmp_path, STAR + NAMED, *listen))
        restarted.set()
        final = await training
        await run
    assert sorted(set(seen)) == pytest.approx([seen[0] + rounds for rounds in range(3)])
    assert final["bias"][0] == pytest.approx(seen[0] + 3)


@sockets
async def test_the_server_cannot_compute_what_a_function_draws(tmp_path: Path) -> None:
    async def drawn(name: str, **policy: Any) -> list[float]:
        found = []

        def fit(weights: Any) -> Any:
            found.append(torch.randn(()).item())
            return sites.adding(weights)

        def score(weights: Any) -> Any:
            found.append(torch.randn(()).item())
            return 20, {}

        (home := tmp_path / name).mkdir()
        async with hub(home, STAR + LOGISTIC) as (address, run):
            await client(tmp_path, 1, address, fit, score, **policy)
            await run
        return found

    public = await drawn("public", seeds="course")
    assert public[0] == torch.randn((), generator=torch.Generator().manual_seed(seed_of(0, "fit", 0, 1))).item()
    first, second = await drawn("first"), await drawn("second")
    assert len({*public, *first, *second}) == 4 + 6 + 6, "equal noise in two runs would cancel"


@sockets
async def test_a_client_announces_that_its_function_may_hold_the_gil(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    announced, pause = [], Session.pause
    monkeypatch.setattr(Session, "pause", lambda session, seconds: announced.append(seconds) or pause(session, seconds))
    async with hub(tmp_path, STAR + LOGISTIC) as (address, _):
        await adding(tmp_path, address)
    assert MAX_PAUSE_SECONDS in announced


@sockets
async def test_a_function_joins_sites_that_prepare_their_tables_together(tmp_path: Path) -> None:
    table = np.random.default_rng(0).normal(50, 10, (100, 3))
    np.savetxt(tmp_path / "table.csv", table, delimiter=",", header="a,b,y", comments="")
    data = '[data]\nsource = "{home}/table.csv"\nlabel = "y"\ntask = "regression"\n'
    data += '[partition]\nscheme = "own"\n[model]\nname = "logistic"\n'
    async with hub(tmp_path, PEERS + data) as (address, run):
        seen = await adding(tmp_path, address)
        final = load_file((await run).path / "model.safetensors")
    assert len(seen) == 3 and seen[-1] == pytest.approx(final["1.bias"].item(), abs=1e-6)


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
