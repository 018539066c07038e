"""The weights of the user's own model: read and written in place, under the names of the course."""

from __future__ import annotations

import copy
import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from p2pfl.errors import ConfigError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.own_module import OwnModule
from p2pfl.learn.own_weights import OwnArrays
from p2pfl.learn.params import Layout, flatten, frozen_hash, hash_of_named
from tests.sums.trees.test_update_covers import ROWS, share_read
from tests.sweeps import full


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


def wrapped(module: nn.Module, wrap: Callable[[nn.Module], Any], names: tuple[str, ...]) -> nn.Module:
    """A copy with wrappers around these layers, and around the whole for an empty name."""
    module = copy.deepcopy(module)
    for name in filter(None, names):
        setattr(module, name, wrap(module.get_submodule(name)))
    return wrap(module) if "" in names else module


WRAPPERS = [
    nn.DataParallel,
    checkpoint_wrapper,
    pytest.param(lambda module: torch.compile(module, backend="eager"), marks=pytest.mark.slow, id="compile"),
]
DEPTHS = [("",), ("conv",), ("conv", "norm", "last", "")]


@pytest.mark.slow
@pytest.mark.parametrize("names", DEPTHS)
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_a_wrapped_module_is_the_bare_one(wrap: Any, names: tuple[str, ...]) -> None:
    sent = network()
    sent.conv.requires_grad_(False)
    own = wrapped(sent, wrap, names)
    first, bare = OwnModule(own).first(), OwnModule(sent).first()
    assert (first.layout, first.frozen, first.state) == (bare.layout, bare.frozen, bare.state)
    sent(torch.randn(5, 3, 2, 2))  # changes the statistics
    vector, layout = arrays_of(sent)
    for mine in (own, Within(own)):
        weights = OwnModule(mine)
        weights.check(layout.shapes, frozen_hash(sent))
        weights.load(layout.views(vector))
    assert np.array_equal(flatten(own).numpy(), vector)


@pytest.mark.slow
@pytest.mark.parametrize("names", DEPTHS)
@pytest.mark.parametrize("wrap", WRAPPERS)
def test_a_course_of_a_release_has_the_levels_of_wrappers(wrap: Any, names: tuple[str, ...]) -> None:
    sent = network()
    sent.conv.requires_grad_(False)
    own = wrapped(sent, wrap, names)
    listed = {name: tensor for name, tensor in own.named_parameters() if tensor.requires_grad}
    listed |= {name: tensor for name, tensor in own.named_buffers() if "running" in name and name in own.state_dict()}
    frozen = hash_of_named([(name, each) for name, each in own.named_parameters() if not each.requires_grad])
    weights = OwnModule(own)
    weights.check({name: tuple(tensor.shape) for name, tensor in listed.items()}, frozen)
    weights.load({name: np.full(tensor.shape, 7, np.float32) for name, tensor in listed.items()})
    assert all((tensor == 7).all() for tensor in listed.values())


def test_gathered_tensors_are_dropped_one_by_one() -> None:
    own, alive, most = network().requires_grad_(False), weakref.WeakValueDictionary(), []
    own.last.requires_grad_()

    def whole(name: str, tensor: torch.Tensor) -> torch.Tensor:
        most.append(len(alive))
        alive[name] = gathered = tensor.detach().clone()
        return gathered

    weights = OwnModule(own)
    with weights.gathering(whole):
        assert weights.first().frozen == frozen_hash(own)
    assert max(most) <= 1


def test_the_module_is_read_as_it_is_now() -> None:
    sent, own = network(), network()
    vector, layout = arrays_of(sent)
    weights = OwnModule(own)
    weights.check(layout.shapes, "")
    own.last = nn.DataParallel(nn.Linear(4, 2))
    own.conv.bias = nn.Parameter(torch.zeros(4))
    weights.load(layout.views(vector))
    assert np.array_equal(flatten(own).numpy(), vector)
    own.last = nn.Linear(4, 3)
    with pytest.raises(ConfigError, match=r"last\.weight"):
        weights.load(layout.views(vector))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_untouched_weights_keep_their_bits_and_are_no_training(dtype: torch.dtype) -> None:
    vector, layout = arrays_of(network())
    vector[0] = -0.0
    own, before = network().to(dtype), vector.tobytes()
    weights = OwnModule(own)
    weights.load(layout.views(vector))
    assert not weights.save(layout.views(vector))
    own.float()
    assert not weights.save(layout.views(vector))
    assert vector.tobytes() == before
    own.norm.running_mean += 1
    assert not weights.save(layout.views(vector))
    own.last.bias.data += 1
    assert weights.save(layout.views(vector))


def test_a_variance_in_bfloat16_stays_positive() -> None:
    own = network().bfloat16()
    vector, layout = arrays_of(network())
    arrays, weights = layout.views(vector), OwnModule(own)
    arrays["norm.running_var"][...] = 1.005  # is rounded up
    weights.load(arrays)
    own.norm.running_var.fill_(0.001)
    weights.save(arrays)
    assert arrays["norm.running_var"] == pytest.approx(0.001, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bfloat16", "float16", "arrays"])
def test_half_weights_keep_their_progress(kind: str) -> None:
    """One of eight sites has a gradient, so the mean of a round is less than the half type can hold."""
    step = 2**-7 if kind == "bfloat16" else 2**-10

    def fedavg(model: Any) -> float:
        is_dict = isinstance(model, dict)
        weights = OwnArrays(model) if is_dict else OwnModule(model)
        common = np.ones((1, 1), np.float32)
        for _ in range(20):
            updates = [{"weight": common.copy()} for _ in range(8)]
            for site, update in enumerate(updates):
                weights.load(update)
                weight = model["weight"] if is_dict else model.weight.data
                weight += step * (site == 0)
                weights.save(update)
            common = np.mean([update["weight"] for update in updates], 0)
        return common.item()

    half = {"weight": np.ones((1, 1), np.float16)}
    if kind != "arrays":
        half = nn.Linear(1, 1, bias=False, dtype=getattr(torch, kind))
    assert fedavg(half) == fedavg(nn.Linear(1, 1, bias=False)) == 1 + 20 * step / 8


@pytest.mark.costly
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bfloat16", full("float16"), "arrays"])
def test_a_masked_total_of_half_weights_does_not_show_each_sites_change(kind: str) -> None:
    """Without noise, the weighted total of three sites' moves tells them all. With it, the mean stays right."""
    dtype = torch.bfloat16 if kind == "bfloat16" else torch.float16
    unit = torch.finfo(dtype).eps
    rng = np.random.default_rng(0)
    common = np.float32(rng.uniform(1.2, 1.8, (1, 40_000)))
    moves = rng.integers(-4, 5, (3, common.size))

    def total(is_masked: bool) -> np.ndarray:
        found = np.zeros(common.size)
        for rows, move in zip(ROWS, moves, strict=False):
            model = nn.Linear(common.size, 1, bias=False, dtype=dtype)
            weights = OwnArrays({"weight": model.weight.data.numpy()}) if kind == "arrays" else OwnModule(model)
            weights.load(update := {"weight": common.copy()})
            model.weight.data += torch.tensor(move * unit).to(dtype)
            weights.save(update, is_masked=is_masked)
            assert (update["weight"] == common)[0, move == 0].all()
            found += rows * (update["weight"] - common)[0] / unit
        return found

    exact, covered = total(is_masked=False), total(is_masked=True)
    assert share_read(exact, moves) > 0.9 and share_read(covered, moves) < 0.1
    assert abs(np.mean(covered - exact)) < 0.01 * sum(ROWS[:3])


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
