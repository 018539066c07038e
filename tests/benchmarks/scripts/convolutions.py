"""A script whose members spend most of their time on training, and all the same amount."""

import torch
from torch import nn

import p2pfl

if __name__ == "__main__":
    layers = nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 32, 3), nn.AdaptiveAvgPool2d(1), nn.Flatten()
    model = nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    images, labels = torch.randn(32, 3, 32, 32), torch.arange(32)
    with p2pfl.Group() as group:
        for round in group.rounds(model, 4):
            for _ in range(60):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(images), labels).backward()
                optimizer.step()
            round.average(weight=60 * len(labels))
