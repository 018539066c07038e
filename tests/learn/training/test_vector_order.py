"""Training functions that use the flat vector and the shared module."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import p2pfl
from p2pfl.errors import ConfigError

pytestmark = pytest.mark.slow

X = torch.randn(60, 3, 5, 5, generator=torch.Generator().manual_seed(0))


def make() -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 4, 3), nn.Flatten(), nn.Linear(36, 2))


def simulated(function: Callable[..., Any], algorithm: str = "fedavg") -> Any:
    settings = {"topology.n": 3, "train.function": function, "course.name": algorithm}
    return p2pfl.simulate(model=make, data=(X, (X[:, 0, 2, 2] > 0).long()), rounds=3, settings=settings)


def step(net, x, y) -> float:
    loss = nn.functional.cross_entropy(net(torch.tensor(x)), torch.tensor(y))
    with torch.no_grad():
        for weight, slope in zip(net.parameters(), torch.autograd.grad(loss, [*net.parameters()]), strict=True):
            weight -= 0.1 * slope
    return loss.item()


def proper(params, model, x, y):
    with model.using(params, training=True):
        return params, len(y), step(model.module, x, y)


def reads_a_copy(params, y):
    vector_to_parameters(params.clone(), make().parameters())
    return params, len(y), 1.0


def cuts_the_drift(params, model, drift, x, y):
    if drift is not None:
        (0.1 * drift)[:108].reshape(4, 3, 3, 3)
    return proper(params, model, x, y)


def returns_torchs_order(weights, x, y):
    net = make()
    net.load_state_dict({name: torch.tensor(each) for name, each in weights.items()})
    loss = step(net, x, y)
    return parameters_to_vector(net.parameters()).detach(), len(y), loss


@pytest.mark.parametrize(
    ("function", "algorithm", "words"),
    [
        (reads_a_copy, "fedavg", "reads params"),
        (cuts_the_drift, "scaffold", "reads drift"),
        (returns_torchs_order, "fedavg", "returns a vector"),
    ],
)
def test_code_that_would_scramble_convolutions_is_refused(function, algorithm: str, words: str) -> None:
    with pytest.raises(ConfigError, match=f"{words} in torch's order.*model.layout.views"):
        simulated(function, algorithm)


def test_a_function_may_flatten_the_weights_for_its_own_use() -> None:
    def flattens(params, model, x, y):
        own = torch.cat([view.reshape(-1) for view in model.layout.views(params)])
        vector_to_parameters(own, make().parameters())
        return proper(params, model, x, y)

    assert torch.equal(simulated(flattens).params, simulated(proper).params)


def test_writing_to_the_module_outside_of_using_reaches_no_other_client() -> None:
    def writes(weights, model, x, y):
        model.module.load_state_dict({name: torch.tensor(each) for name, each in weights.items()})
        loss = step(model.module, x, y)
        return {name: each.numpy().copy() for name, each in model.module.state_dict().items()}, len(y), loss

    torch.testing.assert_close(simulated(writes).params, simulated(proper).params)


def test_a_nested_use_is_refused_and_its_cure_works() -> None:
    def nested(params, model, x, y):
        with model.using(params.clone(), training=False):
            return proper(params, model, x, y)

    def cured(params, model, x, y):
        other = model.copy()
        with other.using(params.clone(), training=False):
            return proper(params, model, x, y)

    with pytest.raises(ConfigError, match=r"model\.using is active already"):
        simulated(nested)
    assert torch.equal(simulated(cured).params, simulated(proper).params)
