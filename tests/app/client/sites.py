"""Runs a course whose sites all train with their own code, in this process. The code trains as p2pfl does."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

import p2pfl
from p2pfl.app.course.build import Setup, prepare
from p2pfl.app.course.config import from_mapping, to_mapping
from p2pfl.learn.specs import TrainSpec
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port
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


def network(setup: Setup) -> nn.Module:
    """The course's model as a script has it, with the course's first weights."""
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    first = setup.layout.views(setup.model.initial.numpy())
    module.load_state_dict({name: torch.tensor(array) for name, array in first.items()})
    return module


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


async def script(setup: Setup, peers: str, *, seat: int, arrays: bool = False, **options: Any) -> Weights:
    """One site. Returns the weights that its model ends with."""
    module = network(setup)
    weights = {name: tensor.numpy() for name, tensor in module.state_dict().items()}  # the same memory
    if seat:
        weights["1.bias"] += seat  # only the first weights of the hub count

    def evaluate(model: Any, round: int) -> tuple[int, dict[str, float]]:
        return 20, {"loss": 1 / round}

    async with p2pfl.join(peers, weights if arrays else module, evaluate=evaluate, seat=seat, **options) as rounds:
        async for round in rounds:
            x, y = examples(setup, seat)
            round.done(len(y), {"loss": train(module, x, y, round.settings), "mine": round.number})
    return weights


def written(setup: Setup, home: Path) -> Path:
    """The course as a file without a model and without data."""
    tables = {name: table for name, table in to_mapping(setup.config).items() if name not in ("model", "data")}
    (home / "course.json").write_text(json.dumps(tables))
    return home / "course.json"


async def federation(setup: Setup, home: Path, **options: Any) -> list[Weights]:
    """The same script in every seat. The first one starts the course."""
    hub, file = f"127.0.0.1:{free_port()}", written(setup, home)
    try:
        async with asyncio.timeout(40), asyncio.TaskGroup() as group:
            places = [{"listen": ":0"} if seat else {"listen": hub, "course": file} for seat in range(setup.topology.n)]
            sites = [
                group.create_task(script(setup, hub, **place, **files(home, seat), **options))
                for seat, place in enumerate(places)
            ]
    except* p2pfl.P2pflError as errors:
        raise errors.exceptions[0] from None
    return [site.result() for site in sites]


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
