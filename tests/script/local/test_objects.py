"""The objects in `local` return from a file as they were."""

import copy
import math
import random
from collections import Counter, OrderedDict, defaultdict, deque

import numpy as np
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from torch import nn, optim
from torch.optim import lr_scheduler, swa_utils

from p2pfl import ConfigError
from p2pfl.journal.state import parse
from p2pfl.script.local.objects import LocalObjects


def saved(*objects):
    return b"".join(LocalObjects(objects).file({}))


def load(content, *objects):
    LocalObjects(objects).load(*parse(content), tensors=(), cure="delete it")


KEYS = st.one_of(st.text(), st.integers(), st.tuples(st.integers(), st.booleans()), st.none())
LEAVES = st.one_of(
    KEYS,
    st.floats(),
    st.binary(),
    st.frozensets(st.integers(0, 7)).map(lambda found: set(sorted(found))),  # noqa: C414 - fixes the order of `repr`
    arrays.arrays(arrays.scalar_dtypes(), arrays.array_shapes(min_dims=0, min_side=0, max_side=3)),
    st.floats(width=32).map(np.float32),
    st.floats().map(np.float64),
)
VALUES = st.recursive(
    LEAVES,
    lambda children: st.one_of(
        st.lists(children),
        st.lists(children).map(tuple),
        st.lists(children, max_size=3).map(lambda found: deque(found, 3)),
        st.dictionaries(KEYS, children),
        st.dictionaries(KEYS, children).map(OrderedDict),
        st.lists(KEYS).map(Counter),
    ),
    max_leaves=8,
)


@pytest.mark.smoke
@given(VALUES)
@example({"a new dict": 1})
def test_any_plain_value_returns_with_its_types(value):
    restored = {"other": 1}
    load(saved({"value": value}), restored)
    with np.printoptions(floatmode="unique"):
        assert repr(restored) == repr({"value": value})


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.bool, torch.complex64, torch.float8_e5m2, torch.int64])
def test_a_tensor_keeps_its_bits_and_strides(dtype):
    images = torch.rand(2, 3, 4, 5).mul(9).to(dtype).contiguous(memory_format=torch.channels_last)
    tensors = {"images": images, "number": images[0, 0, 0, 0], "empty": images[:0]}
    restored = {}
    load(saved(tensors), restored)
    assert restored["images"].stride() == images.stride()
    for name, tensor in tensors.items():
        assert (restored[name].dtype, restored[name].tolist()) == (dtype, tensor.tolist())


SCHEDULES = {
    "plateau": lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5),
    "steps": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [2, 5]),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=9, cycle_momentum=False),
    "function": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step),
    "averaging": lambda optimizer: swa_utils.SWALR(optimizer, 0.001),
    "sequence": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 5)], [4]
    ),
}
OPTIMIZERS = {
    "AdamW": lambda parameters: optim.AdamW(parameters, 0.01, amsgrad=True),
    "momentum": lambda parameters: optim.SGD(parameters, 0.01, momentum=0.9),
    "Adafactor": optim.Adafactor,
    "LBFGS": lambda parameters: optim.LBFGS(parameters, 0.01, max_iter=2),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer_name", "schedule"),
    [*(("AdamW", each) for each in SCHEDULES), *zip(OPTIMIZERS, SCHEDULES, strict=False)],
)
def test_a_restored_training_goes_on_bit_for_bit(optimizer_name, schedule):
    def build():
        model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))
        optimizer = OPTIMIZERS[optimizer_name](model.parameters())
        return model, optimizer, SCHEDULES[schedule](optimizer)

    def train(model, optimizer, scheduler):
        def loss():
            optimizer.zero_grad()
            found = model(torch.randn(8, 3) + np.random.rand() + random.random()).square().mean()
            found.backward()
            return found.detach()

        for _ in range(3):
            last = optimizer.step(loss)
            scheduler.step(*[last] * (schedule == "plateau"))
        return copy.deepcopy(model.state_dict()), float(optimizer.param_groups[0]["lr"])

    first = build()
    train(*first)
    content = saved(*first)
    expected = train(*first)
    second = build()
    load(content, *second)
    torch.testing.assert_close(train(*second), expected, atol=0, rtol=0)


def test_generators_and_parameters_in_a_dict_are_loaded_in_place():
    def build():
        return {
            "generators": [torch.Generator(), np.random.default_rng(), np.random.RandomState(), random.Random()],
            "temperature": nn.Parameter(torch.rand(2)),
            "losses": defaultdict(list),
        }

    def draws(generators):
        return [torch.rand(1, generator=generators[0]).item(), *(each.random() for each in generators[1:])]

    first = build()
    draws(first["generators"])
    first["losses"]["train"].append(math.inf)
    second = build()
    generators, temperature, losses = second.values()
    load(saved(first), second)
    assert draws(generators) == draws(first["generators"])
    assert torch.equal(temperature, first["temperature"]) and second["temperature"] is temperature
    assert losses == {"train": [math.inf]} and second["losses"] is losses


def test_a_saved_copy_does_not_go_into_the_tensors_that_its_first_value_aliases():
    model = nn.Linear(1, 1)
    before = model.weight.item()
    best = {"weights": model.state_dict()}
    former = {"weights": nn.Linear(1, 1).state_dict()}
    objects = LocalObjects([former])
    former["weights"] = {"weight": torch.full((1, 1), 7.0)}
    load(b"".join(objects.file({})), best)
    assert (best["weights"]["weight"].item(), model.weight.item()) == (7, before)


def test_an_array_that_the_script_changes_in_place_is_restored_in_place():
    rate, pair, constant = torch.zeros(()), (np.zeros(2), 1), np.broadcast_to(3.0, 2)
    own = {"rate": rate, "more": [pair, constant]}
    load(saved({"rate": torch.tensor(0.5), "more": [(np.ones(2), 2), constant]}), own)
    assert own["rate"] is rate and own["more"][0][0] is pair[0] and own["more"][1] is constant
    assert (rate.item(), pair[0].tolist(), own["more"][0][1]) == (0.5, [1, 1], 2)


def test_a_sparse_momentum_stays_sparse():
    restored = {}
    load(saved({"momentum": torch.eye(3).to_sparse(1)}), restored)
    assert restored["momentum"].sparse_dim() == 1 and torch.equal(restored["momentum"].to_dense(), torch.eye(3))


def test_what_cannot_be_saved_or_restored_is_named():
    with pytest.raises(ConfigError, match=r"local\[1\] is a int.*dict"):
        LocalObjects([{}, 3])
    with pytest.raises(ConfigError, match=r"local\[0\]\['log'\]\[0\] is a object"):
        saved({"log": [object()]})
    endless = {}
    endless["self"] = endless
    with pytest.raises(ConfigError, match="contains itself"):
        saved(endless)
    content = saved(nn.Linear(2, 2), np.zeros(2))
    with pytest.raises(ConfigError, match=r"local has ndarray and Linear, but .* has Linear and ndarray.*delete it"):
        load(content, np.zeros(2), nn.Linear(2, 2))
    with pytest.raises(ConfigError, match=r"local\[0\], a Linear, does not fit .*size mismatch.*delete it"):
        load(content, nn.Linear(2, 3), np.zeros(2))
    with pytest.raises(ConfigError, match=r"local\[1\].*shape"):
        load(content, nn.Linear(2, 2), np.zeros((4, 2)))
