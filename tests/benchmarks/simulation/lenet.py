"""A user's own model, which a course names by its import path."""

from torch import nn


def lenet() -> nn.Module:
    """LeNet for 28 x 28 and ten classes, as NIID-Bench has it: two convolutions and three linear layers."""
    features = [nn.Conv2d(1, 6, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
    head = [nn.Flatten(), nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)]
    return nn.Sequential(*features, nn.Sequential(*head))
