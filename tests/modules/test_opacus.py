"""The names of tensors within Opacus' wrappers."""

import pytest
import torch
from torch import nn

from p2pfl.learn.bare_model import first_of
from p2pfl.modules.names import bare, plain_state
from p2pfl.modules.paths import plain_keys
from p2pfl.script.backend.models import shared_model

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


def test_a_file_that_was_saved_from_a_wrapped_layer_fits_the_plain_names(opacus):
    critic = opacus.GradSampleModule(nn.DataParallel(nn.Linear(1, 1, bias=False)))
    gan = nn.ModuleDict({"critic": critic, "generator": nn.Linear(1, 1, bias=False)})
    saved = ["critic._module.weight", "generator.weight"]
    assert plain_keys(saved, plain_state(gan)) == {"critic.weight": saved[0], "generator.weight": saved[1]}
