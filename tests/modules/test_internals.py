"""A private member of torch that has changed gives an error with its name, torch's version and the cure."""

from pathlib import Path

import pytest
import torch

from p2pfl.errors import UserError
from p2pfl.learn.gradients import hooked
from p2pfl.modules.internals import call_internal, internal

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("owner", "member"),
    [
        (torch, "_C._gone"),
        ("torch._gone", "member"),
        (torch.zeros(1), "_is_view"),  # takes no argument, in C
        (torch.nn.ReLU(), "_get_name"),  # and in Python
    ],
)
def test_a_missing_or_changed_member_is_named(owner, member):
    with pytest.raises(UserError, match=member) as caught:
        call_internal(owner, member, 1)
    assert torch.__version__ in caught.value.problem
    assert caught.value.remedy.split()[-1] in (ROOT / "constraints.txt").read_text().splitlines()


def test_torch_is_not_blamed_for_a_later_failure():
    assert internal("torch.utils._pytree", "tree_map")(len, ["ab"]) == [2]
    with pytest.raises(TypeError):
        call_internal("torch.utils._pytree", "tree_map", len, [1])


def test_training_names_the_member_that_it_misses(monkeypatch):
    monkeypatch.delattr(torch.nn.modules.module, "_global_backward_hooks")
    with pytest.raises(UserError, match="_global_backward_hooks"):
        hooked(torch.nn.ReLU())
