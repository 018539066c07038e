"""The names of tensors within Opacus' wrappers."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from p2pfl.group.loop.models import shared_model
from p2pfl.learn.bare_model import first_of
from p2pfl.modules.names import bare, plain_state

pytestmark = pytest.mark.slow


@pytest.fixture
def opacus():
    return pytest.importorskip("opacus")


@pytest.mark.parametrize("mode", ["hooks", "ghost", "ew", "no_op"])
def test_the_names_are_those_of_the_bare_module(opacus, mode, monkeypatch):
    monkeypatch.setattr(torch.distributed, "broadcast", lambda *_: None)  # there is no process group
    model = nn.Linear(2, 1)
    distributed = pytest.importorskip("opacus.distributed").DifferentiallyPrivateDistributedDataParallel(model)
    wrapped = opacus.grad_sample.utils.get_gsm_class(mode)(distributed)
    assert bare(wrapped) is model
    assert list(plain_state(wrapped)) == list(shared_model(wrapped).tree()) == ["weight", "bias"]
    assert [name for name, *_ in first_of(wrapped).layout] == ["weight", "bias"]
