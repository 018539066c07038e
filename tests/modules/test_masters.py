"""Stand-ins for DeepSpeed's master weights. tests/stacks/ runs the real ones."""

import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError
from p2pfl.script.backend.models import shared_model
from p2pfl.sums.trees.flat import FlatTree


class Engine(nn.Module):
    def __init__(self, module):
        super().__init__()
        self.module = module


class Zero:
    def __init__(self, weight):
        self.master = weight.detach().float()
        weight.set_full_hp_param = self.master.copy_


class WithoutZero:
    def __init__(self, weight):
        self.master = weight.detach().float()
        self.fp16_groups = [[weight]]

    def refresh_fp32_params(self):
        self.master.copy_(self.fp16_groups[0][0].detach())


@pytest.fixture(autouse=True)
def deepspeed(monkeypatch):
    package = ModuleType("deepspeed")
    package.comm = SimpleNamespace(is_initialized=lambda: True)
    package.DeepSpeedEngine = Engine
    package.FP16_UnfusedOptimizer = WithoutZero
    for name in ("deepspeed", "deepspeed.runtime.fp16.unfused_optimizer"):
        monkeypatch.setitem(sys.modules, name, package)


def load(model):
    shared = shared_model(model)
    shared.watch.close()  # the last load comes after the loop has ended
    ones = FlatTree.of({name: torch.ones_like(tensor) for name, tensor in shared.tree().items()})
    shared.load(ones, ones.content)


@pytest.mark.parametrize("wrap", [Engine, lambda module: module])
@pytest.mark.parametrize("kind", [Zero, WithoutZero])
def test_a_load_reaches_the_masters_of_this_model_only(kind, wrap):
    model, other = nn.Linear(4, 2).bfloat16(), nn.Linear(4, 2).bfloat16()
    optimizer, others = kind(model.weight), kind(other.weight)
    others.master.fill_(7)
    load(wrap(model))
    assert optimizer.master.eq(1).all()
    assert others.master.eq(7).all()


def test_zero_3_is_refused():
    model = nn.Linear(4, 2)
    model.weight.ds_id = 0
    with pytest.raises(ConfigError, match=r"zero_optimization\.stage"):
        load(model)


def test_the_names_lack_the_engines_level():
    assert list(shared_model(Engine(nn.Linear(4, 2, bias=False))).tree()) == ["weight"]
