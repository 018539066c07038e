"""A stand-in for an adapter on a frozen layer of GPTQ, whose state is in buffers."""

import torch
from torch import nn


def adapted(scale=2):
    model = nn.Module()
    model.adapter = nn.Parameter(torch.zeros(4))
    model.base = nn.Module()
    model.base.register_buffer("qweight", torch.arange(16, dtype=torch.int32).view(4, 4))
    model.base.register_buffer("scales", torch.full((4,), float(scale)))
    return model
