"""The weights of the user's own model: read and written in place, under the names of the course."""

from __future__ import annotations

from collections import OrderedDict

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.own_module import OwnModule
from p2pfl.learn.own_weights import OwnArrays
from p2pfl.learn.params import Layout, flatten, frozen_hash


def network() -> nn.Sequential:
    layers = {"conv": nn.Conv2d(3, 4, 2), "norm": nn.BatchNorm2d(4), "flat": nn.Flatten(), "last": nn.Linear(4, 2)}
    return nn.Sequential(OrderedDict(layers))


class Within(nn.Module):
    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net


def arrays_of(module: nn.Module) -> tuple[np.ndarray, ArrayLayout]:
    """The model as a server sends it."""
    return flatten(module).numpy(), ArrayLayout(Layout.of(module).schema)


def test_weights_are_written_in_place_and_read_back() -> None:
    """Parameters and running statistics, in the order of a convolution's elements that p2pfl uses."""
    sent, own = network(), network()
    vector, layout = arrays_of(sent)
    first, optimizer = own.conv.weight, torch.optim.SGD(own.parameters(), lr=0.1)
    weights = OwnModule(own)
    weights.check(layout.shapes, "")
    weights.load(layout.views(vector))
    assert own.conv.weight is first is optimizer.param_groups[0]["params"][0]
    for mine, theirs in zip(own.state_dict().values(), sent.state_dict().values(), strict=True):
        assert torch.equal(mine, theirs)
    own(torch.randn(5, 3, 2, 2)).sum().backward()
    optimizer.step()
    weights.save(layout.views(vector))
    assert np.array_equal(vector, flatten(own).numpy())
    assert not torch.equal(own.norm.running_mean, sent.norm.running_mean)


def test_a_model_may_lie_in_another_one() -> None:
    """As in DistributedDataParallel and LightningModule; or the course's model has one around it."""
    sent = network()
    sent.conv.requires_grad_(False)
    own = network()
    own.load_state_dict(sent.state_dict())
    own.conv.requires_grad_(False)
    for theirs, mine in ((sent, Within(Within(own))), (Within(Within(sent)), own), (Within(sent), Within(own))):
        vector, layout = arrays_of(theirs)
        weights = OwnModule(mine)
        for _ in range(2):  # again at the end of a course
            weights.check(layout.shapes, frozen_hash(theirs))
        with torch.no_grad():
            own.last.bias.add_(1)
        weights.load(layout.views(vector))
        assert torch.equal(own.last.bias, sent.last.bias)


def wider() -> nn.Module:
    module = network()
    module.last = nn.Linear(4, 3)
    return module


def longer() -> nn.Module:
    return network().append(nn.Linear(2, 2))


@pytest.mark.parametrize(
    ("own", "said"),
    [
        (wider(), r"the course's model has last.weight \(2, 4\), yours has last.weight \(3, 4\); build both"),
        (longer(), r"your model has 4.weight \(2, 2\), 4.bias \(2,\), which the course does not train"),
        (
            nn.Sequential(nn.Linear(4, 2)),
            r"the course's model has conv.weight \(4, 3, 2, 2\), .* and 5 more, which your model lacks \(it has 0",
        ),
    ],
    ids=["wider", "longer", "other"],
)
def test_another_model_is_refused(own: nn.Module, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        OwnModule(own).check(arrays_of(network())[1].shapes, "")


def test_other_frozen_weights_are_refused() -> None:
    theirs, mine = network(), network()
    theirs.conv.requires_grad_(False)
    mine.conv.requires_grad_(False)
    with pytest.raises(ConfigError, match="start from the same pretrained weights, and freeze the same layers"):
        OwnModule(mine).check(arrays_of(theirs)[1].shapes, frozen_hash(theirs))


def test_a_dict_of_arrays() -> None:
    model = {"w": np.zeros((2, 3)), "b": np.zeros(2, np.float32)}
    layout = ArrayLayout.of({"w": (2, 3), "b": (2,)})
    weights, vector, first = OwnArrays(model), np.arange(8, dtype=np.float32), model["w"]
    weights.check(layout.shapes, "")
    weights.load(layout.views(vector))
    assert model["w"] is first
    assert model["b"].tolist() == [6, 7]
    model["b"] += 1
    weights.save(layout.views(vector))
    assert vector.tolist() == [0, 1, 2, 3, 4, 5, 7, 8]
    with pytest.raises(ConfigError, match=r"has w \(2, 4\), yours has w \(2, 3\)"):
        weights.check({"w": (2, 4), "b": (2,)}, "")
    with pytest.raises(ConfigError, match=r"model\['w'\] is int64; it must be a numpy array of floats"):
        OwnArrays({"w": np.zeros(2, int)})
    with pytest.raises(ConfigError, match=r"model\['w'\] is list; it must be"):
        OwnArrays({"w": [0.0]})
