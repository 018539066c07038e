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
def test_such_a_model_trains_as_one_without_annotations():
    annotated = Net(64, 10)
    plain = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    plain[1].load_state_dict(annotated.state_dict())
    got, expected = (p2pfl.simulate(model=model, rounds=3).rounds for model in (annotated, plain))
    assert got[-1].metrics["loss"] == pytest.approx(expected[-1].metrics["loss"])
    assert got[-1].metrics["loss"] < got[0].metrics["loss"]
