"""The names of tensors within Opacus' wrappers, now and in the stored runs of 0.6.0."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from p2pfl.app.client.training_node import _load
from p2pfl.group.loop.models import shared_model
from p2pfl.learn.own_module import OwnModule
from p2pfl.learn.params import hash_of_named
from p2pfl.modules.names import bare, plain_state
from p2pfl.modules.paths import plain_keys

pytestmark = pytest.mark.slow

FORMER = ["critic._module.1.weight", "generator.weight"]


@pytest.fixture
def opacus():
    return pytest.importorskip("opacus")


@pytest.fixture
def gan(opacus):
    """0.6.0 left only the level of DataParallel out of its names."""
    critic = nn.Sequential(nn.Linear(1, 1, bias=False).requires_grad_(False), nn.Linear(1, 1, bias=False))
    wrapped = opacus.GradSampleModule(nn.DataParallel(critic))
    return nn.ModuleDict({"critic": wrapped, "generator": nn.Linear(1, 1, bias=False)})


@pytest.mark.parametrize("mode", ["hooks", "ghost", "ew", "no_op"])
def test_the_names_are_those_of_the_bare_module(opacus, mode, monkeypatch):
    monkeypatch.setattr(torch.distributed, "broadcast", lambda *_: None)  # there is no process group
    model = nn.Linear(2, 1)
    distributed = pytest.importorskip("opacus.distributed").DifferentiallyPrivateDistributedDataParallel(model)
    wrapped = opacus.grad_sample.utils.get_gsm_class(mode)(distributed)
    assert bare(wrapped) is model
    assert list(plain_state(wrapped)) == list(shared_model(wrapped).tree()) == ["weight", "bias"]
    assert [name for name, *_ in OwnModule(wrapped).first().layout] == ["weight", "bias"]


def test_a_loop_of_an_earlier_release_keeps_the_level(gan):
    shared = shared_model(gan)
    shared.is_former = True
    assert list(shared.tree()) == FORMER
    assert list(shared.frozen()) == ["critic._module.0.weight"]


def test_a_course_of_an_earlier_release_keeps_the_level(gan):
    own = OwnModule(gan)
    frozen = hash_of_named([("critic._module.0.weight", bare(gan["critic"])[0].weight)])
    own.check(dict.fromkeys(FORMER, (1, 1)), frozen)
    assert list(own.tensors()) == FORMER


def test_files_of_an_earlier_release_are_loaded(gan):
    assert plain_keys(FORMER, plain_state(gan)) == {"critic.1.weight": FORMER[0], "generator.weight": FORMER[1]}
    _load(gan, {name: torch.full((1, 1), 7.0) for name in [*FORMER, "critic._module.0.weight"]})
    assert [each.item() for each in gan.parameters()] == [7.0] * 3
