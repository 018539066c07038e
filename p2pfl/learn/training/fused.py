"""Trains one client and updates large linear layers without storing their gradients, for any module.

The gradient of a large linear layer is as large as its weight. It is written once and read once, which costs more than
the product that makes it. Here the backward pass only records the two factors of that product. After the pass, one
operation adds the product to the weight: `W.addmm_(d', x, alpha=-lr)`. A layer that is not linear, or that is also used
in another way, gets its gradient from torch as usual.
"""

import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad

from p2pfl.data.dataset import Batch
from p2pfl.learn.gradients import gradients_of, uses_of
from p2pfl.learn.model_lock import ModelLock
from p2pfl.learn.training.batches import batches, repeated
from p2pfl.learn.training.progress import TrainingProgress
from p2pfl.learn.training.sgd_step import Part, StepCoefficients, parts_of
from p2pfl.learn.training.train import Fit, FitResult, mean_loss, require_company, training_task
from p2pfl.modules.internals import call_internal, internal

__all__ = ["fit_fused", "large_layers"]

_LARGE = 2**15  # elements of a weight: below this size, a custom backward pass costs more than the gradient


def large_layers(module: nn.Module, lock: ModelLock | None = None) -> tuple[str, ...]:
    """The names of the linear layers for which fused updates are possible and worthwhile.

    Found once for each module. `lock`: that of its `Model`, because a training may change the layers for a while.
    """
    return _found(ref(module), lock)


@lru_cache(maxsize=256)
def _found(module: ref[nn.Module], lock: ModelLock | None) -> tuple[str, ...]:
    original = module()
    assert original is not None, "the caller keeps it alive"
    with lock or contextlib.nullcontext():
        owners = Counter(id(parameter) for _, parameter in original.named_parameters(remove_duplicate=False))
        return tuple(
            name
            for name, layer in original.named_modules()
            if type(layer) is nn.Linear
            and "forward" not in vars(layer)
            and layer.weight.requires_grad
            and layer.weight.numel() >= _LARGE
            and owners[id(layer.weight)] == 1
        )


def fit_fused(work: Fit) -> FitResult:
    """Train one client. The result equals that of `p2pfl.learn.training.train.fit`, up to rounding."""
    require_company(work)
    spec, flat = work.spec, work.begin()
    large = [*map(work.model.module.get_submodule, large_layers(work.model.module, work.model.lock))]
    start = work.anchor()
    descent, task = StepCoefficients.of(work), training_task(work.task or work.model.task, work.spec)

    def trainable(vector: Tensor) -> list[Tensor]:
        return [view.unsqueeze(0) for view in work.model.layout.views(vector)[: work.model.layout.trainable]]

    with work.model.using(flat, training=True, seed=work.seed) as weights:
        velocity = torch.zeros_like(flat) if spec.momentum else None
        parts = parts_of(trainable, flat, velocity, start if spec.proximal else None, work.drift)
        changing = {"weights": flat, "velocity": velocity, "start": start if spec.follow else None}
        done = TrainingProgress(work, {name: tensor for name, tensor in changing.items() if tensor is not None})
        with _called(large, dict(zip(map(id, weights), parts, strict=True)), descent) as layers:
            steps = repeated(batches(work.shard, spec, work.seed, work.model.least), spec.repeat)
            for x, y in islice(steps, done.steps, None):
                batch = Batch(x, y, len(y))
                loss = task.loss(task.outputs(work.model.module, batch), batch)
                uses = uses_of(loss)
                for layer in layers:  # the factors are the whole gradient only if the weight is used once
                    layer.noting = uses[id(layer.weight)] == 1
                gradients = gradients_of(loss, weights)
                work.model.gather()
                by_factors = {id(layer.part) for layer in layers if layer.factors is not None}
                for part, gradient in zip(parts, gradients, strict=True):
                    if gradient is not None:
                        descent.by_gradient(part, gradient.unsqueeze(0))
                    elif work.is_corrected and id(part) not in by_factors:
                        descent.by_gradient(part, torch.zeros_like(part.weight))
                del gradients  # or they would take memory during the next backward pass
                for layer in layers:
                    layer.update()
                if spec.follow and (done.steps + 1) % spec.repeat == 0:
                    start.lerp_(flat, spec.follow)
                done.add([loss.detach()], [len(y)])
    memory = None if work.memory is None else start
    return FitResult(flat, len(work.shard), mean_loss(done.losses, done.sizes), done.steps, memory)


@dataclass(slots=True, eq=False)
class _Layer:
    """A linear layer whose backward pass records the factors of its gradient while `noting` is true."""

    weight: Tensor
    bias: Tensor | None
    part: Part
    descent: StepCoefficients
    noting: bool = False
    factors: tuple[Tensor, Tensor] | None = None  # gradients of the outputs, and inputs, both by rows

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002 - nn.Linear has this name
        if _transformed(input.device.type):
            return nn.functional.linear(input, self.weight, self.bias)
        outputs: Tensor = _Linear.apply(input, self.weight, self.bias, self)
        return outputs

    def update(self) -> None:
        self.noting = False
        if self.factors is not None:
            d, x = self.factors
            self.descent.by_product(self.part, d.t().unsqueeze(0), x.unsqueeze(0))
            self.factors = None


def _transformed(device: str) -> bool:
    """Whether torch transforms operations here in other ways than by differentiation: vmap, autocast, forward mode."""
    functional = call_internal(torch, "_C._functorch.peek_interpreter_stack") is not None
    return functional or torch.is_autocast_enabled(device) or internal(forward_ad, "_current_level") >= 0


@contextlib.contextmanager
def _called(large: Sequence[nn.Module], parts: dict[int, Part], descent: StepCoefficients) -> Iterator[list[_Layer]]:
    """Make these large linear layers call `_Linear` for the length of the block."""
    layers: list[_Layer] = []
    with contextlib.ExitStack() as lent:
        for linear in large:
            assert isinstance(linear, nn.Linear)
            layer = _Layer(linear.weight, linear.bias, parts[id(linear.weight)], descent)
            linear.forward = layer.forward  # type: ignore[method-assign]  # until the block ends
            lent.callback(delattr, linear, "forward")
            layers.append(layer)
        yield layers


class _Linear(torch.autograd.Function):
    """x W' + b. If its layer says so, the backward pass records the factors of W's gradient instead of returning it.

    The backward pass can itself be differentiated. Then nothing is recorded, and each use of W is in the graph.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, layer: _Layer) -> Tensor:
        ctx.save_for_backward(x)
        ctx.layer = layer
        return nn.functional.linear(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, d: Tensor) -> tuple[Tensor | None, ...]:
        (x,) = ctx.saved_tensors
        layer: _Layer = ctx.layer
        of_input, of_weight, of_bias, _ = ctx.needs_input_grad
        below = d @ layer.weight if of_input else None
        rows, x = d.reshape(-1, d.shape[-1]), x.reshape(-1, x.shape[-1])
        gradient = None
        if layer.noting:
            layer.factors = rows.detach(), x.detach()
        elif of_weight:
            gradient = rows.t() @ x
        return below, gradient, rows.sum(0) if of_bias else None, None
