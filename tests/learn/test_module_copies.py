"""A copy of a module computes with its own layers, however the module reaches them."""

import threading
import weakref
from functools import partial, wraps
from types import MethodType

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pfl
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.module_copies import copy_of
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.client_state import packed_state, unpacked_state
from p2pfl.learn.training.module_function import fit_module
from p2pfl.learn.training.train import Fit

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*torch.jit")]
X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long()
DATA = Dataset("rows", X, Y, ("a", "b"), torch.arange(60), torch.arange(0))
COPIED = ("hook", "lambda", "default", "wrapped", "method", "partial", "tuple", "global", "scripted", "traced")
UNCOPIED = ("weak", "lock")
NOTEBOOK = "net.base.register_forward_hook(lambda layer, inputs, output: output + net.adapter(inputs[0]))"


class Net(nn.Module):
    def __init__(self, way):  # noqa: C901
        super().__init__()
        self.base, self.adapter = nn.Linear(4, 4), nn.Linear(4, 4)
        self.norm, self.head = nn.BatchNorm1d(4), nn.Linear(4, 2)
        self.steps, self.way = (), way
        inner = self.base.forward
        match way:
            case "hook":
                self.base.register_forward_hook(lambda layer, inputs, output: output + self.adapter(inputs[0]))
            case "lambda":
                self.steps = [lambda x: self.adapter(x)]
            case "default":
                self.steps = [lambda x, layer=self.adapter: layer(x)]
            case "wrapped":
                self.base.forward = wraps(inner)(lambda x: self.adapter(inner(x)))
            case "method":
                self.base.forward = MethodType(lambda layer, x: self.adapter(inner(x)), self.base)
            case "partial":
                self.steps = [partial(lambda scale, x: scale * self.adapter(x), 2)]
            case "tuple":
                self.steps = (lambda x: self.adapter(x).tanh(),)
            case "global":
                exec(NOTEBOOK, {"net": self})
            case "scripted":
                self.base, self.norm = torch.jit.script(nn.Sequential(self.base)), torch.jit.script(self.norm)
            case "traced":
                self.base = torch.jit.trace(self.base, X)
            case "weak":
                self.steps = [lambda x, layer=weakref.ref(self.adapter): layer()(x)]  # noqa: B008
            case "lock":
                self.lock = threading.Lock()

    def forward(self, x):
        x = self.base(x)
        for step in self.steps:
            x = step(x)
        return self.head(self.norm(x))


def built(way):
    if way in ("scripted", "traced") and not hasattr(torch.jit, "script"):
        pytest.skip("needs TorchScript, which the torch of `make test-pyg` has")
    torch.manual_seed(0)
    return Net(way)


def loop(module):
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for x, y in zip(X.split(20), Y.split(20), strict=True):
        cross_entropy(module(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    cross_entropy(module(X), Y).backward()  # these gradients must not reach the next client
    module.norm.eval()


@pytest.mark.parametrize("way", COPIED + UNCOPIED)
def test_a_function_trains_each_layer_as_a_plain_loop_does(way):
    model, plain = Model.of(built(way), cross_entropy, X[:4], Y[:4]), built(way)
    assert bool(model.copy_flaw) == (way in UNCOPIED), model.copy_flaw
    loop(plain)
    wanted = torch.cat([plain.state_dict()[entry.name].flatten() for entry in model.layout.entries])
    for _ in range(2):
        assert torch.equal(fit_module(Fit(model.initial, model, DATA.train, TrainSpec(), 1), loop).params, wanted)


@pytest.mark.parametrize("way", ["hook", "scripted", *UNCOPIED])
def test_the_module_of_an_outcome_scores_as_the_run_reports(way):
    instance = built(way)
    model = instance if way == "hook" else lambda: Net(way)
    outcome = p2pfl.simulate(model=model, data=(X, Y, X, Y), rounds=2, settings={"topology.n": 3})
    module = outcome.module()
    assert cross_entropy(module(X), Y).item() == pytest.approx(outcome.rounds[-1].metrics["loss"], abs=1e-5)
    if way == "hook":
        assert not torch.equal(module.adapter.weight, model.adapter.weight)


def test_a_copy_that_would_not_train_is_refused():
    with pytest.raises(ConfigError, match=r"adapter\.weight"):
        Model.of(built("weak"), cross_entropy, X[:4], Y[:4]).copy()


def test_an_object_whose_copy_would_not_train_is_refused():
    with pytest.raises(ConfigError, match=r"adapter\.weight"):
        p2pfl.simulate(model=built("weak"), data=(X, Y, X, Y), rounds=1, settings={"topology.n": 3})


def test_a_copied_hook_shares_the_variables_that_are_not_the_modules():
    module, calls = built("none"), 0

    def hook(layer, inputs, output):
        nonlocal calls
        calls += 1
        return module.adapter(output)

    module.base.register_forward_hook(hook)
    twin = copy_of(copy_of(module))
    twin(X).sum().backward()
    assert calls == 1
    assert module.adapter.weight.grad is None
    assert twin.adapter.weight.grad is not None


def test_a_buffer_keeps_requires_grad():
    module, seen = built("none"), []
    module.register_buffer("scale", torch.ones(1, requires_grad=True))
    model = Model.of(module, cross_entropy, X[:4], Y[:4])

    def look(module):
        seen.append(module.scale.requires_grad)
        loop(module)

    fit_module(Fit(model.initial, model, DATA.train, TrainSpec(), 1), look)
    assert seen == [True]


def test_tensors_in_state_come_back_as_they_were_left():
    left = [nn.Parameter(X), nn.Parameter(Y, requires_grad=False), X.clone().requires_grad_(), X]
    found = unpacked_state(packed_state({"all": left}, "own:function"))["all"]
    assert [(type(each), each.requires_grad) for each in found] == [(type(each), each.requires_grad) for each in left]
    assert all(map(torch.equal, found, left, strict=True))
    with pytest.raises(ConfigError, match="Marked"):
        packed_state({"own": type("Marked", (nn.Parameter,), {})(X)}, "own:function")
