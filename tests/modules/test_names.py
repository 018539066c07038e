"""The adapter's names, against those of the bare module."""

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from p2pfl.modules.names import bare, named_tensors, plain_state
from tests.modules.wrappers import WRAPPERS, compiled, inside

pytestmark = pytest.mark.slow  # torch's compiler takes seconds to import

CHECKPOINTED = {"checkpointed": checkpoint_wrapper, "nested": inside(lambda layer: checkpoint_wrapper(compiled(layer)))}


def network():
    """Its own levels have the names of wrappers' levels."""
    own = nn.ModuleDict({"module": nn.Linear(2, 2), "_orig_mod": nn.BatchNorm1d(2)})
    own.register_buffer("cache", torch.zeros(1), persistent=False)
    tied = nn.Linear(2, 2)
    tied.weight = own["module"].weight
    return nn.Sequential(own, nn.BatchNorm1d(2), tied)


@pytest.mark.parametrize("name", [*WRAPPERS, *CHECKPOINTED])
def test_a_wrapped_module_has_the_names_and_tensors_of_the_bare_one(name):
    model = network()
    state = model.state_dict(keep_vars=True)
    tensors = [*model.named_parameters(), *model.named_buffers()]
    wrapped = (WRAPPERS | CHECKPOINTED)[name](model)
    assert [(key, id(value)) for key, value in plain_state(wrapped).items()] == [(k, id(v)) for k, v in state.items()]
    found = [(each.name, id(getattr(each.layer, each.key)), each.is_saved) for each in named_tensors(wrapped)]
    assert found == [(key, id(tensor), key in state) for key, tensor in tensors]


def test_the_bare_module_is_within_all_outer_wrappers():
    model = network()
    assert bare(compiled(nn.DataParallel(checkpoint_wrapper(model)))) is model


def test_a_private_wrapper_that_torch_has_renamed_is_still_found(monkeypatch):
    wrapped = checkpoint_wrapper(nn.Linear(1, 1))
    monkeypatch.delattr(f"{checkpoint_wrapper.__module__}.ActivationWrapper")
    assert type(bare(wrapped)) is nn.Linear
