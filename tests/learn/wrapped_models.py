"""One small network in each of torch's wrappers, and in half types."""

from collections import OrderedDict
from functools import partial

import torch
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

WRAPPERS = {
    "none": lambda layer: layer,
    "compile": partial(torch.compile, backend="eager"),
    "parallel": nn.DataParallel,
    "checkpoint": checkpoint_wrapper,
}


def net(outer: str = "none", inner: str = "none", norm: str = "BatchNorm1d", frozen: bool = False) -> nn.Module:
    block = nn.Sequential(nn.Linear(64, 16), getattr(nn, norm)(16), nn.ReLU())
    block[0].bias.requires_grad_(not frozen)
    wrap = WRAPPERS[inner]
    layers = OrderedDict(flat=nn.Flatten(), block=wrap(block), head=wrap(nn.Linear(16, 10)))
    return WRAPPERS[outer](nn.Sequential(layers))


class Half(nn.Module):
    """`form`: whole, casts (its inputs), base (which is frozen), or adapter (as a product in its own code)."""

    def __init__(self, form: str, dtype: str, twin: bool = False, norm: str = "LayerNorm") -> None:
        """`twin`: the same first weights in float32."""
        super().__init__()
        self.base, self.norm, self.head = nn.Linear(64, 16), getattr(nn, norm)(16), nn.Linear(16, 10)
        if form == "adapter":
            self.down, self.up = nn.Parameter(torch.randn(64, 4) / 8), nn.Parameter(torch.zeros(4, 16))
        if form in ("base", "adapter"):
            self.base.requires_grad_(False)
            self.norm.requires_grad_(False)
        self.form, self.dtype = form, torch.float32 if twin else getattr(torch, dtype)
        self.to(getattr(torch, dtype)).to(self.dtype)

    def forward(self, x: Tensor) -> Tensor:
        x = x.flatten(1)
        if self.form in ("casts", "adapter"):
            x = x.to(self.dtype)
        hidden = self.base(x)
        if self.form == "adapter":
            hidden = hidden + x @ self.down @ self.up
        return self.head(self.norm(hidden).relu())
