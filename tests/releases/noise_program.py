"""A user's program with `RecordNoise`, among four members. `noise.tar.gz` has a copy, which the tests run.

As a script, it plays two rounds on virtual time, with the code and the test kit of a release.
"""

from functools import partial
from pathlib import Path

import torch
from opacus import PrivacyEngine
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from tests.peer_protocol.members import Hosts

CARELESS = 1  # this member changes its model outside of the optimizer, in the first round
DEMANDER = 3  # only this member's policy requires all sites


async def train(rounds, ledgers, group, member):
    """Returns the rounds that this member has trained, and its epsilon. A round has two steps, on half of the rows."""
    bare = torch.nn.Linear(2, 1)
    model, optimizer, loader = PrivacyEngine().make_private(
        module=bare,
        optimizer=torch.optim.SGD(bare.parameters(), lr=0.1),
        data_loader=DataLoader(TensorDataset(torch.ones(64, 2)), 32),
        noise_multiplier=2.0,
        max_grad_norm=1.0,
    )
    noise = p2pfl.RecordNoise(optimizer, loader, epsilon=10, privacy_ledgers=f"{ledgers}/{member}")
    trained = []
    async for round in group.rounds(model, rounds, noise=noise):
        if member == CARELESS and round.number == 0:
            bare.bias.data += 1
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
        trained.append(round.number)
        await round.average()
    return trained, noise.spent


def start(rounds, ledgers="ledgers", members=range(4)):
    hosts = Hosts(4, Path("state"), latency=0.01, patience=5)
    for member in members:
        home = Path("state", str(member))
        home.mkdir(parents=True, exist_ok=True)
        hosts.identities[member] = p2pfl.Identity.load_or_create(home / "identity.key")
        policy = p2pfl.Policy(require="all-sites" if member == DEMANDER else None, accept=("no_epsilon",))
        hosts.start(member, partial(train, rounds, ledgers), policy=policy)
    return hosts


async def main():
    for outcome in await start(2).outcomes():
        if isinstance(outcome, Exception):
            raise outcome


if __name__ == "__main__":
    p2pfl.run_virtual(main())
