"""A user's annotations may name types that only type checkers import, without quotes."""

from typing import TYPE_CHECKING

import pytest
from torch import nn

import p2pfl
from p2pfl.system.declarations import annotated_names, signature_of

if TYPE_CHECKING:
    from torch import Tensor


class Net(nn.Linear):
    last: Tensor

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.flatten(1))


def test_names_are_read_without_their_types():
    assert list(signature_of(Net.forward).parameters) == ["self", "x"]
    assert list(annotated_names(Net)) == ["last"]


@pytest.mark.slow
def test_such_a_model_trains():
    assert p2pfl.simulate(model=Net(64, 10), rounds=3).rounds[-1].metrics["accuracy"] > 0.5
