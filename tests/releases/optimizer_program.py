"""A user's program with an optimizer, a scheduler and a scaler. `optimizers.tar.gz` has a copy, which the tests run.

As a script, it plays three rounds at one site, with the code and the test kit of a release.
"""

from pathlib import Path

import torch

import p2pfl
from tests.peer_protocol.members import Hosts


class Training:
    def __init__(self):
        self.model = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.ones_(self.model.weight)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.3)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.8)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=1)
        self.own = {"total": torch.zeros(())}

    def step(self):
        self.optimizer.zero_grad()
        loss = self.model(torch.tensor([1.0, 2.0])).square().sum()
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()
        self.own["total"] += loss.detach()

    def result(self):
        return [*self.model.weight[0].tolist(), self.scaler.get_scale(), self.own["total"].item()]


def one_site():
    hosts = Hosts(1, Path("state"), masked=False)
    Path("state/0").mkdir(parents=True, exist_ok=True)
    hosts.identities[0] = p2pfl.Identity.load_or_create(Path("state/0/identity.key"))
    return hosts


async def play(rounds):
    async def program(group, _):
        training = Training()
        async for round in group.rounds(training.model, rounds, local=[training.own]):
            training.step()
            await round.average()
        return training.result()

    (outcome,) = await one_site().run(program)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


if __name__ == "__main__":
    p2pfl.run_virtual(play(3))
