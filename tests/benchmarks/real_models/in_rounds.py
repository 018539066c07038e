"""Trains the real models with `group.rounds` among three members, and prints the price of narrow words and of overlap.

Each member trains in a plain torch loop, with the data, the optimizer and the steps of the course. `short` is overlap
with four times the rounds, each a quarter as long, so that a weight is averaged as often as without overlap.
`skip` passes `outliers="skip"`. The command exits with 1 if any member sits a round out.
"""

import argparse
import math
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from copy import deepcopy
from itertools import count, islice, product
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl import Trouble, run_virtual
from p2pfl.course.build import Setup
from p2pfl.peer_protocol.calls.outlier_news import RoundSatOut
from tests.benchmarks.real_models.comparison import WorkloadRuns
from tests.benchmarks.real_models.workloads import WORKLOADS
from tests.peer_protocol.members import Hosts

WAYS = {
    "32": {},
    "8": {"bits": 8},
    "4": {"bits": 4},
    "overlap": {"overlap": True},
    "short": {"overlap": True},
    "skip": {"outliers": "skip"},
}


def trained(setup: Setup, way: str, seed: int) -> tuple[nn.Module, list[Trouble]]:
    """The model with which all members end, and their warnings of outliers."""
    train = setup.config.train
    shards = list(setup.shards.values())
    parts = 4 if way == "short" else 1

    async def program(group, number):
        model = deepcopy(setup.model.module).train()
        x, y = setup.dataset.batch(shards[number].indices)
        weights = [weight for weight in model.parameters() if weight.requires_grad]
        optimizer = getattr(torch.optim, train.optimizer)(
            weights, lr=train.lr, weight_decay=train.weight_decay, **train.optimizer_parameters
        )
        batches = _batches(len(x), train.batch_size, seed * len(shards) + number)
        steps = train.steps or math.ceil(len(x) / train.batch_size)
        async for round in group.rounds(model, parts * setup.config.course.rounds, **WAYS[way]):
            for rows in islice(batches, steps * (round.number + 1) // parts - steps * round.number // parts):
                optimizer.zero_grad()
                functional.cross_entropy(model(x[rows]), y[rows]).backward()
                optimizer.step()
            await round.average(weight=len(x))
        return model

    torch.manual_seed(seed)
    hosts = Hosts(len(shards))
    first, *others = run_virtual(hosts.run(program))
    for other in others:
        assert all(map(torch.equal, first.state_dict().values(), other.state_dict().values(), strict=True)), (
            "all have one model"
        )
    return first, hosts.told(RoundSatOut)


def _batches(rows: int, size: int, seed: int) -> Iterator[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return (batch for _ in count() for batch in torch.randperm(rows, generator=generator).split(size))


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.real_models.in_rounds", description=__doc__)
    parser.add_argument("--names", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=list(WAYS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    options = parser.parse_args(arguments)
    print(f"| model | metric | seed | {' | '.join(options.ways)} | outliers | CPU seconds |")
    print(f"|---|---|---:|{'---:|' * len(options.ways)}---:|---:|")
    all_warnings = []
    for name, seed in product(options.names, options.seeds):
        began = time.process_time()
        with tempfile.TemporaryDirectory() as folder:
            runs = WorkloadRuns(WORKLOADS[name], Path(folder), lambda line: print(line, file=sys.stderr), seed)
            setup = runs.prepared({})
            scores, warnings = [], []
            for way in options.ways:
                model, told = trained(setup, way, seed)
                scores.append(f"{runs.score(model):.3f}")
                warnings += [f"{name}, {way}, seed {seed}: {each}" for each in told]
        all_warnings += warnings
        scores.append(str(len(warnings)))
        cells = (f"`{name}`", WORKLOADS[name].metric, str(seed), *scores, f"{time.process_time() - began:.0f}")
        print(f"| {' | '.join(cells)} |", flush=True)
    print(*all_warnings, sep="\n")
    return 1 if all_warnings else 0


if __name__ == "__main__":
    torch.set_num_threads(1)
    sys.exit(main())
