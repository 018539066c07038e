"""The script of each rank in test_ranked_site.py, and the training that the test's own sites share with it."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import p2pfl
from p2pfl.app.client.training_loop import Round

ROWS = 8


def network(dtype: torch.dtype = torch.float32) -> nn.Module:
    """Two ranks get unequal parts of its layers, and one gets nothing of the last. The first layer is frozen."""
    module = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3), nn.Tanh(), nn.Linear(3, 1))
    generator = torch.Generator().manual_seed(0)
    for weight in module.parameters():
        nn.init.uniform_(weight, -1, 1, generator)
    module[0].requires_grad_(False)
    module.register_buffer("scale", torch.tensor(1.0))
    return module.to(dtype)


def train(module: nn.Module, round: Round, site: int, rank: int = 0, size: int = 1) -> float:
    rows = torch.randn(ROWS, 5, generator=torch.Generator().manual_seed(site))[rank::size]
    rows = rows.to(next(module.parameters()).dtype)
    optimizer = torch.optim.SGD(module.parameters(), round.settings.lr)
    for _ in range(2):
        optimizer.zero_grad()
        loss = (module(rows[:, :4]) - rows[:, 4:]).square().mean()
        loss.backward()
        optimizer.step()
    return loss.item()


def values(module: nn.Module) -> list[float]:
    wholes = (each.full_tensor() if hasattr(each, "full_tensor") else each for each in module.parameters())
    return torch.cat([each.detach().float().flatten() for each in wholes]).tolist()


def shard(module: Any) -> nn.Module:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(module[2], mesh=mesh)
    return fully_shard(module, mesh=mesh)


def trained(module: nn.Module, round: Round) -> None:
    round.done(ROWS, {"loss": train(module, round, 0, dist.get_rank(), dist.get_world_size())})


def sharded(options: dict[str, Any], dtype: torch.dtype = torch.float32) -> dict[str, Any]:
    module, rated, seen = shard(network(dtype)), [], []
    torch.manual_seed(0)
    random.seed(dist.get_rank())

    def evaluate(model: nn.Module, round: int) -> tuple[int, dict[str, float]] | None:
        model(torch.zeros(1, 4, dtype=dtype))  # leaves the outer layers whole
        rated.append(round)
        return None if dist.get_rank() else (1, {"loss": 0.5})

    with p2pfl.join(model=module, evaluate=evaluate, **options) as rounds:
        for round in rounds:
            seen.append([round.number, round.seed, round.settings.lr, torch.rand(1).item()])
            own = random.random()
            trained(module, round)
    same = {"seen": seen, "rated": rated, "folder": str(rounds.folder), "seat": rounds.seat, "over": rounds.is_over}
    return {"values": values(module), "same": same, "own": own}


def sharded_late(options: dict[str, Any]) -> dict[str, Any]:
    async def play() -> None:
        async with p2pfl.join(model=module, **options) as rounds:
            async for round in rounds:
                if round.number == 1:
                    shard(module)
                trained(module, round)

    module = network()
    asyncio.run(play())
    return {"values": values(module)}


def replicated(options: dict[str, Any]) -> dict[str, Any]:
    module = nn.parallel.DistributedDataParallel(network())
    for round in p2pfl.join(model=module, **options):
        round.done(ROWS + dist.get_rank(), {"loss": train(module, round, 0, dist.get_rank(), 2)})
    return {"values": values(module)}


def apart(options: dict[str, Any]) -> dict[str, Any]:
    """The program has forgotten to wrap its module."""
    module = network()
    for round in p2pfl.join(model=module, **options):
        round.done(ROWS, {"loss": train(module, round, 0, dist.get_rank(), 2)})
    return {"values": values(module)}


def unseeded(options: dict[str, Any], *, wraps: bool = True) -> dict[str, Any]:
    """The ranks differ when they join. DDP makes them equal before the first round."""
    module = network()
    module[2].weight.detach().add_(dist.get_rank())
    with p2pfl.join(model=module, **options) as rounds:
        wrapped = nn.parallel.DistributedDataParallel(module) if wraps else module
        for round in rounds:
            round.done(ROWS, {"loss": train(wrapped, round, 0)})
    return {"values": values(module)}


def plain_shards(options: dict[str, Any]) -> dict[str, Any]:
    module: Any = network()
    module.tp_size = 2
    module[2].weight.detach().add_(dist.get_rank())
    with p2pfl.join(model=module, **options):
        return {}


def interleaved(options: dict[str, Any]) -> dict[str, Any]:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import distribute_tensor
    from torch.distributed.tensor.placement_types import _StridedShard

    mesh = init_device_mesh("cpu", (2,))

    def packed(weight: Any) -> Any:
        return distribute_tensor(weight.detach(), mesh, [_StridedShard(1, split_factor=2)], src_data_rank=None)

    module = network()
    module[0].weight = nn.Parameter(packed(module[0].weight), requires_grad=False)
    module[2].weight = nn.Parameter(packed(module[2].weight))
    for round in p2pfl.join(model=module, **options):
        plain = network()
        nn.utils.vector_to_parameters(torch.tensor(values(module)), plain.parameters())
        train(plain, round, 0)
        shards = {f"{layer}.weight": packed(plain[layer].weight) for layer in (0, 2)}
        module.load_state_dict(plain.state_dict() | shards)
        round.done(ROWS)
    return {"values": values(module)}


def leaving(options: dict[str, Any]) -> dict[str, Any]:
    """The first rank leaves while the second waits for it in a collective of the program."""
    module = shard(network())
    for round in p2pfl.join(model=module, **options):
        begun = values(module)
        trained(module, round)
        if round.number == 2:
            if dist.get_rank() == 1:
                dist.barrier()
            break
    if dist.get_rank() == 0:
        dist.barrier()
    return {"values": values(module), "begun": begun}


def diverging(options: dict[str, Any]) -> dict[str, Any]:
    """Only the second rank has the broken entry. After the error, the program mends it."""
    module, errors = shard(network()), []
    for round in p2pfl.join(model=module, **options):
        train(module, round, 0, dist.get_rank(), 2)
        part = module[2].bias.detach().to_local()
        sound = part.clone()
        if dist.get_rank() == 1:
            part.fill_(torch.nan)
        try:
            round.done(ROWS)
        except p2pfl.ConfigError as error:
            errors.append(str(error))
        part.copy_(sound)
        round.done(ROWS)
    return {"values": values(module), "errors": errors}


def misfit(options: dict[str, Any]) -> dict[str, Any]:
    module = network()
    module[0].bias[-1] += 1  # in the part of the second rank
    with p2pfl.join(model=shard(module), **options):
        return {}


def in_background(options: dict[str, Any]) -> dict[str, Any]:
    def train_round(model: nn.Module, round: Round) -> tuple[int, dict[str, float]]:
        return ROWS, {"loss": train(model, round, 0, dist.get_rank(), 2)}

    async def play() -> dict[str, Any]:
        module = nn.parallel.DistributedDataParallel(network())
        async with p2pfl.TrainingNode(model=module, train=train_round, folder=options["runs"], **options) as node:
            await node.finished()
        return {"values": values(node.model)}

    return asyncio.run(play())


def failing(options: dict[str, Any]) -> dict[str, Any]:
    """The second rank fails in a round, while the first waits for it in a collective of the program."""
    module, begun = shard(network()), []
    with suppress(ZeroDivisionError), p2pfl.join(model=module, **options) as rounds:
        for round in rounds:
            begun = values(module)
            train(module, round, 0, dist.get_rank(), 2)
            if dist.get_rank() == 1:
                raise ZeroDivisionError
            dist.barrier()
            round.done(ROWS)
    dist.barrier()
    return {"went_back": module[2].bias.to_local().item() == begun[42]}


def interrupted(options: dict[str, Any]) -> dict[str, Any]:
    """An error within a forward leaves the outer layers whole."""
    module = shard(network())
    with suppress(RuntimeError), p2pfl.join(model=module, **options) as rounds:
        for _ in rounds:
            module(torch.zeros(1, 99))
    return {}


def impatient(options: dict[str, Any]) -> dict[str, Any]:
    """The second rank gives up the wait for a hub."""

    async def play() -> None:
        async with asyncio.timeout(1 if dist.get_rank() else None), p2pfl.join(model=network(), **options):
            pass

    with suppress(TimeoutError):
        asyncio.run(play())
    return {}


def killed(options: dict[str, Any]) -> dict[str, Any]:
    module = network()
    for round in p2pfl.join(model=module, **options):
        trained(module, round)
        if dist.get_rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
    return {}


PLAYS: dict[str, Callable[[dict[str, Any]], dict[str, Any]]] = {
    "sharded": sharded,
    "apart": apart,
    "unseeded": unseeded,
    "unequal": lambda options: unseeded(options, wraps=False),
    "plain_shards": plain_shards,
    "interleaved": interleaved,
    "half": lambda options: sharded(options, torch.bfloat16),
    "sharded_late": sharded_late,
    "replicated": replicated,
    "in_background": in_background,
    "failing": failing,
    "impatient": impatient,
    "interrupted": interrupted,
    "leaving": leaving,
    "diverging": diverging,
    "misfit": misfit,
    "killed": killed,
}


def main(home: Path, rank: int) -> None:
    """Play what each line of the input names, and print the result or the error."""
    dist.init_process_group("gloo", init_method=(home / "store").as_uri(), rank=rank, world_size=2)
    for line in sys.stdin:
        play, options = json.loads(line)
        try:
            found = PLAYS[play](options)
        except p2pfl.P2pflError as error:
            found = {"error": type(error).__name__, "sentence": str(error)}
        sys.stdout.write(f"RESULT {json.dumps(found)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
