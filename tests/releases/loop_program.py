"""A user's program with `group.rounds`. `loops.tar.gz` has a copy, which the tests run in the stored folders."""

import asyncio
from dataclasses import dataclass, field

import numpy as np

SHAPE = (32, 32)  # the smallest matrix that is quantized
LAST_ROUND = 2  # of a loop that ends early


def arrays():
    return {"w": np.zeros(SHAPE, np.float32)}


def module():
    """A model with a trained parameter, a frozen one, and a buffer."""
    import torch

    model = torch.nn.Module()
    model.w = torch.nn.Parameter(torch.zeros(SHAPE))
    model.base = torch.nn.Parameter(torch.ones(2), requires_grad=False)
    model.register_buffer("seen", torch.zeros(1))
    return model


def train(model, optimum):
    """Move a quarter of the way to the optimum, which differs from entry to entry."""
    if isinstance(model, dict):
        weights = model["w"]
    else:
        weights = model.w.detach().numpy()
        model.seen += 1
    weights += (optimum + np.linspace(0, 1, weights.size).reshape(SHAPE) - weights) / 4


@dataclass
class Training:
    run: str = ""
    options: dict = field(default_factory=dict)
    model: object = arrays
    end: str = "count"
    count: int = 6
    shift: float = 0  # of all optima, so that a round that is trained again gives another model

    async def __call__(self, group, member, before_mean=lambda number: None):
        """Returns the model, the rounds that this member has trained, and the sum after the loop."""
        model = self.model()
        trained = []
        async for round in group.rounds(model, self.count, **self.options):
            await asyncio.sleep(1)
            train(model, member + self.shift)
            trained.append(round.number)
            before_mean(round.number)
            await round.average(weight=1 + member)
            if round.number == LAST_ROUND and self.end == "break":
                break
            if round.number == LAST_ROUND and self.end == "finish" and member == 0:
                await group.finish()
        return model, trained, await group.sum(len(trained), name="trainings")


FINISHED = {
    "complete": Training(options={"momentum": 0.5}),
    "break": Training("left early", end="break"),
    "finish": Training("lr=3e-4", end="finish"),
}
KILLED = {
    "plain": Training(),
    "momentum": Training("momentum", {"momentum": 0.5}),
    "8-bits": Training("8 bits", {"bits": 8}),
    "overlap": Training("overlap", {"overlap": True, "momentum": 0.5}),
    "frozen": Training("frozen", {"momentum": 0.5}, module),
    "endorsed": Training("endorsed", {"momentum": 0.5}),
}
