"""Each training backend against torch's own training, with modules that do unusual things to their gradients."""

from collections.abc import Callable, Iterator
from functools import cache
from random import Random

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training import fused as fused
from p2pfl.learn.training.backends import fit_all, tier_of
from p2pfl.learn.training.batches import batches
from p2pfl.learn.training.train import Fit
from tests.sweeps import sweep

pytestmark = pytest.mark.slow

WIDTH, CLASSES, ROWS = 6, 3, 23


class Reversed(torch.autograd.Function):
    """Returns its input, but reverses the gradient."""

    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, d):
        return -0.5 * d


class Untouched(torch.autograd.Function):
    """Returns its input object, and a part of the gradient."""

    @staticmethod
    def forward(ctx, x):
        return x

    @staticmethod
    def backward(ctx, d):
        return 0.3 * d


class Rounded(torch.autograd.Function):
    """A step function with the gradient of the identity."""

    @staticmethod
    def forward(ctx, x):
        return torch.relu(x)

    @staticmethod
    def backward(ctx, d):
        return d


def without_gradients(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    with torch.no_grad():
        return layer(x)


def in_half_precision(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    with torch.autocast("cpu", torch.bfloat16):
        return layer(x).float()


def only_for_tensors(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    return layer(x) * 0.1 if isinstance(x, Tensor) else layer(x)


def hooked_on_the_way(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    h = layer(x)
    if isinstance(h, Tensor) and h.requires_grad:
        h.register_hook(lambda d: d.clamp(-0.01, 0.01))
    return h


def with_its_slope(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    with torch.enable_grad():
        x = x if x.requires_grad else x.clone().requires_grad_()
        h = layer(x).tanh()
        (slope,) = torch.autograd.grad(h.sum(), x, create_graph=True)
    return h + slope.square().mean(1, keepdim=True)


def with_its_slope_by_function(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    return layer(x) + torch.func.grad(lambda z: layer(z).tanh().sum())(x).mean(1, keepdim=True)


def freezing_in_time(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    if torch.is_grad_enabled() or not isinstance(x, Tensor):
        m.calls += 1
    return layer(x)


def bounded(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    layer.weight.data.clamp_(-0.2, 0.2)
    return layer(x)


def by_shape(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    return layer(x) if x.shape == (5, WIDTH) else x


def by_description(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    return layer(x) if f"{x.shape}".endswith(f"[5, {WIDTH}])") else x


def catching(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    try:
        return layer(x) * 0.3
    except Exception:
        return layer(x)


def less_each_time(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    m.calls += 1
    return layer(x) / m.calls


def centred(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    m.mean = 0.5 * m.mean + 0.5 * x.detach().mean(0)
    return layer(x - m.mean)


def with_the_last_state(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    h = layer(x) if m.state is None else layer(x) + m.state.detach().mean(0)
    m.state = h
    return h


def by_exact_type(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    return layer(x) * 0.2 if type(x) is Tensor else layer(x)


def frozen_in_time(m: Unusual, layer: nn.Module, x: Tensor) -> Tensor:
    m.calls += 1
    layer.requires_grad_(m.calls < 3)
    return layer(x)


WAYS: dict[str, Callable[[Unusual, nn.Module, Tensor], Tensor]] = {
    "plain": lambda m, layer, x: layer(x),
    "no_grad": without_gradients,
    "detached": lambda m, layer, x: layer(x).detach() + x,
    "detached weight": lambda m, layer, x: functional.linear(layer(x), layer.weight.detach()),
    "weight data": lambda m, layer, x: layer(x) @ layer.weight.data,
    "reversed": lambda m, layer, x: Reversed.apply(layer(x)),
    "untouched": lambda m, layer, x: Untouched.apply(layer(x)),
    "rounded": lambda m, layer, x: Rounded.apply(layer(x)),
    "half": in_half_precision,
    "tensors only": only_for_tensors,
    "hook on the way": hooked_on_the_way,
    "slope": with_its_slope,
    "slope by function": with_its_slope_by_function,
    "counting": freezing_in_time,
    "bounded": bounded,
    "exact type": by_exact_type,
    "frozen in time": frozen_in_time,
    "by shape": by_shape,
    "by description": by_description,
    "catching": catching,
    "less each time": less_each_time,
    "centred": centred,
    "last state": with_the_last_state,
    "twice": lambda m, layer, x: layer(torch.relu(layer(x))),
    "idle": lambda m, layer, x: x,
    "checkpoint": lambda m, layer, x: checkpoint(layer, x, use_reentrant=False),
    "checkpoint within": lambda m, layer, x: checkpoint(layer, x, use_reentrant=True) if x.requires_grad else layer(x),
}


def hook_on_weight(layer: nn.Linear) -> None:
    layer.weight.register_hook(lambda d: d * (torch.arange(d.numel()).view_as(d) % 2))


def quarter(weight: Tensor) -> None:
    weight.grad.mul_(0.25)


def hook_on_complete_gradient(layer: nn.Linear) -> None:
    layer.weight.register_post_accumulate_grad_hook(quarter)


def hook_on_module(layer: nn.Linear) -> None:
    layer.register_full_backward_hook(lambda module, below, above: tuple(d if d is None else 0.5 * d for d in below))


def hook_before_module(layer: nn.Linear) -> None:
    layer.register_full_backward_pre_hook(lambda module, above: tuple(0.5 * d for d in above))


def bound(layer: nn.Linear) -> None:
    with torch.no_grad():
        layer.weight.clamp_(-0.2, 0.2)


HOOKS: dict[str, Callable[[nn.Linear], object]] = {
    "none": lambda layer: None,
    "weight": hook_on_weight,
    "complete gradient": hook_on_complete_gradient,
    "module": hook_on_module,
    "before module": hook_before_module,
    "forward": lambda layer: layer.register_forward_hook(lambda module, inputs, output: 0.5 * output),
    "frozen": lambda layer: layer.requires_grad_(False),
    "frozen bias": lambda layer: layer.bias.requires_grad_(False),
    "weight norm": nn.utils.parametrizations.weight_norm,
    "old weight norm": nn.utils.weight_norm,
    "spectral norm": nn.utils.parametrizations.spectral_norm,
    "pruned": lambda layer: prune.l1_unstructured(layer, "weight", 0.4),
    "bounded": lambda layer: layer.register_forward_pre_hook(lambda module, _: bound(module)),
}


class Unusual(nn.Module):
    """Three layers, each of which is called in another way."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        rng = Random(seed)
        torch.manual_seed(seed)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))
        self.head = nn.Linear(WIDTH, CLASSES)
        self.calls = 0
        self.state = None
        self.ways = [rng.choice([*WAYS]) if rng.random() < 0.45 else "plain" for _ in self.layers]
        if "centred" in self.ways:
            self.register_buffer("mean", torch.zeros(WIDTH))
        hooks = [rng.choice([*HOOKS]) if rng.random() < 0.25 else "none" for _ in self.layers]
        for layer, hook in zip(self.layers, hooks, strict=True):
            HOOKS[hook](layer)
        self.made_of = f"{self.ways} {hooks}"

    def forward(self, x: Tensor) -> Tensor:
        for layer, way in zip(self.layers, self.ways, strict=True):
            x = torch.relu(WAYS[way](self, layer, x))
        return self.head(x)


def own_training(module: nn.Module, shard: Shard, spec: TrainSpec, seed: int) -> dict[str, Tensor]:
    """A training loop as in torch's tutorials."""
    optimizer = torch.optim.SGD(module.parameters(), spec.lr, spec.momentum, weight_decay=spec.weight_decay)
    for x, y in batches(shard, spec, seed):
        optimizer.zero_grad()
        functional.cross_entropy(module(x), y).backward()
        optimizer.step()
    return {name: tensor.detach() for name, tensor in (*module.named_parameters(), *module.named_buffers())}


def examples() -> Dataset:
    x = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(1))
    return Dataset("some", x, torch.arange(ROWS) % CLASSES, (), torch.arange(ROWS), torch.arange(0))


def spec_of(seed: int, tier: str = "auto") -> TrainSpec:
    decay, momentum = ((0.0, 0.0), (0.1, 0.0), (0.1, 0.8))[seed % 3]
    return TrainSpec(batch_size=5, lr=0.1, momentum=momentum, weight_decay=decay, tier=tier)


def shards_of(dataset: Dataset) -> list[Shard]:
    return [Shard(dataset, dataset.train_indices[:size]) for size in (23, 14)]


@cache
def trained_by_torch(seed: int) -> list[dict[str, Tensor]]:
    return [own_training(Unusual(seed), shard, spec_of(seed), 3) for shard in shards_of(examples())]


@pytest.fixture(params=[2**15, 1], ids=["small", "large"])
def large(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(fused, "_LARGE", request.param)
    fused._found.cache_clear()
    yield
    fused._found.cache_clear()


@pytest.mark.pairings("large-0-auto")
@pytest.mark.parametrize("tier", ["auto", "plain", "functional"])
@pytest.mark.parametrize("group", sweep(range(4), [0]))
@pytest.mark.usefixtures("large")
@pytest.mark.filterwarnings("ignore:Full backward hook", "ignore:There is a performance drop", "ignore:.*weight_norm")
def test_every_backend_trains_as_torch_does(tier: str, group: int) -> None:
    dataset, tiers = examples(), set[str]()
    for seed in range(group * 16, group * 16 + 16):
        spec, module, shards = spec_of(seed, tier), Unusual(seed), shards_of(dataset)
        try:
            trained = trained_by_torch(seed)
        except RuntimeError:  # torch itself cannot train it
            continue
        model = Model.of(module, functional.cross_entropy, *dataset.batch(torch.arange(2)))
        try:
            used = tier_of(model, spec)
        except ConfigError:
            assert tier == "functional"
            continue
        tiers.add(used.name)
        fits = [Fit(model.initial, model.copy() if seed % 2 else model, shard, spec, 3) for shard in shards]
        precise = {"rtol": 1e-3, "atol": 1e-5} if "half" not in module.ways else {"atol": 5e-3}
        for right, found in zip(trained, fit_all(fits), strict=True):
            what = f"{seed}: {module.made_of} {used}"
            assert not isinstance(found, Exception), f"{what}: {found!r}"
            for entry, view in zip(model.layout.entries, model.layout.views(found.params), strict=True):
                assert torch.allclose(view, right[entry.name], **precise), f"{what}: {entry.name}"
    assert tier != "auto" or len(tiers) > 1, "too few modules are drawn that a fast backend can train"
