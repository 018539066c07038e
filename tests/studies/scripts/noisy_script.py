"""A site's script with `RecordNoise`. A round has two steps, each on half of the rows."""

import torch
from opacus import PrivacyEngine
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

bare = torch.nn.Linear(2, 1)
model, optimizer, loader = PrivacyEngine().make_private(
    module=bare,
    optimizer=torch.optim.SGD(bare.parameters(), lr=0.1),
    data_loader=DataLoader(TensorDataset(torch.ones(64, 2)), 32),
    noise_multiplier=2.0,
    max_grad_norm=1.0,
)
noise = p2pfl.RecordNoise(optimizer, loader, epsilon=10, delta=1e-5)
with p2pfl.Group() as group:
    for round in group.rounds(model, 2, noise=noise):
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
        round.average()
