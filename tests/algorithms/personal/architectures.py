"""Courses whose three clients have different MLPs, and the steps of plain torch that tests compare them with."""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.model import Model
from p2pfl.sim.loop import run_virtual
from tests.course.hosting.kit import Sites, played

LR, SEATS = 0.3, (1, 2, 3)


def different(name: str, **tables: dict[str, Any]) -> Config[Any]:
    """Seat 3 has another MLP than the others. A pass is one step, so that its order does not matter."""
    usual: dict[str, Any] = {
        "course": {"name": name, "rounds": 3},
        "topology": {"n": 4},
        "data": {"subsample": 0.1, "public": 0.25},
        "partition": {"scheme": "lognormal"},
        "model": {"hidden": [6]},
        "train": {"lr": LR, "batch_size": 500},
        "nodes": {"3": {"model": {"hidden": [9, 6]}}},
    }
    return from_mapping({table: usual.get(table, {}) | tables.get(table, {}) for table in usual | tables})


def forward(model: Model, flat: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
    """The logits of an MLP, and the inputs of its last layer."""
    views, x = model.layout.views(flat), x.flatten(1)
    for weight, bias in zip(views[:-2:2], views[1:-2:2], strict=True):
        x = functional.linear(x, weight, bias).relu()
    return functional.linear(x, *views[-2:]), x


def step(model: Model, flat: Tensor, x: Tensor, wanted: Tensor, lr: float = LR) -> Tensor:
    """One step towards classes, or towards probabilities by the KL divergence."""
    flat = flat.detach().requires_grad_()
    logs = forward(model, flat, x)[0].log_softmax(1)
    soft = wanted.is_floating_point()
    loss = functional.kl_div(logs, wanted, reduction="batchmean") if soft else functional.nll_loss(logs, wanted)
    return (flat - lr * torch.autograd.grad(loss, flat)[0]).detach()


def examples(setup: Setup, seat: int) -> tuple[Tensor, Tensor]:
    """All examples of a seat."""
    return setup.dataset.batch(setup.shards[seat].indices)


def check_hosts_and_restarts(config: Config[Any], home: Path) -> None:
    """Hosts, and a simulation that is rebuilt from its state after each round, end with the models of a simulation."""
    outcome = simulate(prepare(config))
    models = {seat: outcome.own.get(seat, outcome.params) for seat in SEATS}
    again = simulate(prepare(config), start=Checkpoint(RunTotals(every=1)))
    on_hosts = run_virtual(played(Sites(home, config, min_rows=1), dict.fromkeys(SEATS, "")))
    for seat in SEATS:
        assert again.own.get(seat, again.params).equal(models[seat])
        assert on_hosts[seat].equal(models[seat])
