"""Stand-ins for DeepSpeed's master weights. tests/stacks/ runs the real ones."""

import sys
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError
from p2pfl.group.loop.models import shared_model
from p2pfl.learn.own_module import OwnModule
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


def load_in_course(model):
    own = OwnModule(model)
    own.load({name: np.ones(tensor.shape, np.float32) for name, tensor in own.tensors().items()})


def load_in_group(model):
    shared = shared_model(model)
    shared.watch.close()  # the last load comes after the loop has ended
    ones = FlatTree.of({name: torch.ones_like(tensor) for name, tensor in shared.tree().items()})
    shared.load(ones, ones.content)


@pytest.mark.parametrize("load", [load_in_course, load_in_group])
@pytest.mark.parametrize("wrap", [Engine, lambda module: module])
@pytest.mark.parametrize("kind", [Zero, WithoutZero])
def test_a_load_reaches_the_masters_of_this_model_only(kind, wrap, load):
    model, other = nn.Linear(4, 2).bfloat16(), nn.Linear(4, 2).bfloat16()
    optimizer, others = kind(model.weight), kind(other.weight)
    others.master.fill_(7)
    load(wrap(model))
    assert optimizer.master.eq(1).all()
    assert others.master.eq(7).all()


@pytest.mark.parametrize("load", [load_in_course, load_in_group])
def test_zero_3_is_refused(load):
    model = nn.Linear(4, 2)
    model.weight.ds_id = 0
    with pytest.raises(ConfigError, match=r"zero_optimization\.stage"):
        load(model)


@pytest.mark.parametrize(("is_former", "name"), [(False, "weight"), (True, "module.weight")])
def test_only_a_run_of_an_earlier_release_has_the_engines_level(is_former, name):
    shared = shared_model(Engine(nn.Linear(4, 2, bias=False)))
    shared.is_former = is_former
    assert list(shared.tree()) == [name]
