"""Runs a course whose clients train with a function, as `p2pfl client --fit` does, in this process."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.numpy import load_file
from torch import Tensor, nn

from p2pfl.course.build import Setup, prepare
from p2pfl.course.client.array_client import ArrayClient
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.hosting.node_process.process_options import SiteOptions
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.errors import P2pflError
from p2pfl.learn.specs import TrainSpec
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import places
from tests.matrix.table import tables_of

Weights = dict[str, np.ndarray]


def course(name: str, more: Mapping[str, Mapping[str, Any]] = {}, **settings: Any) -> Setup:
    """A line of the table of courses, with whole batches, so that no training depends on random numbers."""
    tables = {**tables_of(name, **{"rounds": 3, **settings}), "model": {"name": "logistic"}}
    tables["train"] = {"epochs": 2, **tables["train"], "batch_size": 2000}
    if name in ("fedper", "lgfedavg"):  # by default they keep a whole layer
        tables["course"]["private"] = ["1.bias"]
    for table, values in more.items():
        tables[table] = {**tables.get(table, {}), **values}
    return prepare(from_mapping(tables))


def train(module: nn.Module, x: Tensor, y: Tensor, spec: TrainSpec) -> float:
    optimizer = torch.optim.SGD(module.parameters(), spec.lr, spec.momentum, weight_decay=spec.weight_decay)
    losses = []
    for _ in range(spec.steps or spec.epochs):
        optimizer.zero_grad()
        losses.append(nn.functional.cross_entropy(module(x), y))
        losses[-1].backward()
        optimizer.step()
    return torch.stack(losses).mean().item()


def examples(setup: Setup, seat: int) -> tuple[Tensor, Tensor]:
    return setup.dataset.batch(setup.shards[seat].indices)


def files(home: Path, seat: int) -> dict[str, Any]:
    mine = home / str(seat)
    return {"identity": mine / "key", "runs": mine / "runs", "privacy_ledgers": mine / "ledgers", "seat": seat}


@asynccontextmanager
async def hub(home: Path, course: str, *more: str) -> AsyncIterator[tuple[str, asyncio.Task[Any]]]:
    """The address of `p2pfl node` with this course, in TOML or JSON, and its run. Its folder is that of seat 0."""
    file = home / ("course.json" if course.startswith("{") else "course.toml")
    file.write_text(course)
    given = ["--course", str(file), "--listen", ":0", *places(home / "0"), "--compute", "inline", "--unmasked", *more]
    host = TrainerNode(*host_command(given))
    run = asyncio.create_task(host.run())
    try:
        async with asyncio.timeout(120):
            while not (host.node.addresses or run.done()):  # noqa: ASYNC110 - a refusal changes no node
                await asyncio.sleep(0.01)
            yield next(iter(host.node.addresses), ""), run  # without an address, `run` has the refusal
    finally:
        run.cancel()
        await asyncio.wait([run])


async def client(
    home: Path, seat: int, address: str, fit: Callable[..., Any], score: Any = None, **options: Any
) -> Weights:
    """`p2pfl client` in a seat. It accepts a course without masks, unless told otherwise. Returns its final model."""
    given = SiteOptions(peers=(address,), **files(home, seat), **{"unmasked": True} | options)
    folder = await ArrayClient(given, fit, score).run()
    return load_file(folder.path / "model.safetensors")


def adding(weights: Weights) -> tuple[Weights, int, dict[str, float]]:
    """A training that adds 1 to each weight."""
    for array in weights.values():
        array += 1
    return weights, 20, {}


async def federation(setup: Setup, home: Path) -> list[Weights]:
    """An ordinary node in seat 0, and in the others a function that trains as p2pfl does. Returns their models."""

    def fit(weights: Weights, spec: TrainSpec, seat: int, round: int) -> tuple[Weights, int, dict[str, float]]:
        module = nn.Sequential(nn.Flatten(), nn.utils.skip_init(nn.Linear, 64, 10))
        module.load_state_dict({name: torch.tensor(array) for name, array in weights.items()})
        x, y = examples(setup, seat)
        loss = train(module, x, y, spec)
        trained = {name: tensor.numpy() for name, tensor in module.state_dict().items()}
        return trained, len(y), {"loss": loss, "mine": round + 1}

    def score(weights: Weights, round: int) -> tuple[int, dict[str, float]]:
        return 20, {"loss": 1 / (round + 1)}

    seats = range(1, setup.topology.n)
    tables = json.dumps(to_mapping(setup.config))
    try:
        async with hub(home, tables, "--may-be-left-out") as (address, run), asyncio.TaskGroup() as group:
            joining = (client(home, seat, address, fit, score, may_be_left_out=True) for seat in seats)
            clients = [group.create_task(each) for each in joining]
            first = load_file((await run).path / "model.safetensors")
    except* P2pflError as errors:
        raise errors.exceptions[0] from None
    return [first, *(each.result() for each in clients)]


def flat(weights: Weights) -> Tensor:
    return torch.tensor(np.concatenate([weights["1.weight"].ravel(), weights["1.bias"]]))


def rows(home: Path, seat: int, name: str = "metrics.jsonl") -> list[dict[str, Any]]:
    (file,) = (home / str(seat)).glob(f"runs/*/{name}")
    return [json.loads(line) for line in file.read_text().splitlines()]


def sent(home: Path, seat: int) -> set[Reveals]:
    """The kinds of messages that have left a site."""
    lines = (line for file in (home / str(seat)).glob("runs/**/sent.jsonl") for line in file.read_text().splitlines())
    recorded = {json.loads(line)["what"] for line in lines}
    return {kind for kind in Reveals if kind.value in recorded}
