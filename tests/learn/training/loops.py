"""Training functions as researchers write them. Tests name them by their import path."""

import copy
from dataclasses import replace

import torch
from torch.nn.functional import cross_entropy

from p2pfl.learn.tasks.calling import call
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, Training

SEEN = []  # by the functions that ran in this process: a client's examples, its count of trainings, and the round


def plain(module, x, y):
    optimizer = torch.optim.SGD(module.parameters(), lr=0.05)
    for rows in torch.arange(len(y)).split(16):
        optimizer.zero_grad()
        loss = cross_entropy(module(x[rows.to(x.device)]), y[rows.to(x.device)])
        loss.backward()
        optimizer.step()
    return loss


def remembering(module, x, y, state, round):
    """The weights depend on all earlier trainings of the client. It returns no loss."""
    previous = copy.deepcopy(module)
    if state:
        previous.load_state_dict(state["weights"])
    plain(module, x, y)
    state["count"] = state.get("count", 0) + 1
    with torch.no_grad():
        for weight, earlier in zip(module.parameters(), previous.parameters(), strict=True):
            if weight.requires_grad:
                weight.lerp_(earlier, 0.1 / state["count"])
    state["weights"] = module.state_dict()
    SEEN.append((float(x.sum()), state["count"], round))


def following_spec(module, x, y, state, round, spec):
    optimizer = torch.optim.SGD(module.parameters(), lr=spec.lr, weight_decay=spec.weight_decay)
    for _ in range(spec.steps or spec.epochs):
        optimizer.zero_grad()
        cross_entropy(module(x[: spec.batch_size]), y[: spec.batch_size]).backward()
        optimizer.step()
    state["count"] = state.get("count", 0) + 1
    SEEN.append((float(x.sum()), state["count"], round))


def on_a_graph(module, shard, state, round, spec):
    optimizer = torch.optim.SGD(module.parameters(), lr=spec.lr)
    batch = shard.batch(shard.indices[: spec.batch_size], 0)
    cross_entropy(call(module, batch)[batch.places], batch.targets).backward()
    optimizer.step()
    state["count"] = state.get("count", 0) + 1
    SEEN.append((len(shard), state["count"], round))


class Personal(Training):
    """A user's half that trains before each evaluation."""

    async def personal(self, learner, served):
        return (await learner.fit(served, 0)).params


class OwnRole:
    async def run(self, node):
        pass


PERSONAL = server_algorithm(
    "personal", FedAvgSettings, lambda learner, _: Strategy(learner.parts, learner.parts, Averaging, Personal)
)
OWN_ROLES = replace(PERSONAL, roles=(OwnRole,), play=lambda _: (OwnRole(),), others=lambda _: (), check=lambda _: None)
