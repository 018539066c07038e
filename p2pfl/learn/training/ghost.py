"""Clips the gradients of single examples after one backward pass over their batch ("ghost clipping").

In a linear layer, an example's gradient is G'A, for its inputs A and the gradients G at its outputs, with a row for
each place. Its squared norm is the sum over the elementwise product of AA' and GG' (X. Li and others: "Large Language
Models Can Be Strong Differentially Private Learners", ICLR 2022, https://arxiv.org/abs/2110.05679). Unlike the paper,
this needs no second backward pass: the rows of G are scaled, and multiplied with A once. A convolution is a linear
layer on patches. Gradients that are smaller than their two Gram matrices are formed for each example.

A unit is what is clipped as a whole: an example, or the rows of one person. Units must not influence each other. That
is certain for a module of known layers. Any other forward runs under `torch.vmap`, and so sees one unit only.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.nn import functional
from torch.nn.modules import module as global_hooks

from p2pfl.learn.gradients import uses_of
from p2pfl.learn.models.resnet import ResidualBlock, ResNet
from p2pfl.modules.internals import call_internal, internal

__all__ = ["Formed", "Shares", "is_row_by_row", "known_layers", "only", "shares_of", "unit_by_unit", "zeroed"]

_ROW_BY_ROW = frozenset({
    nn.Sequential, nn.Linear, nn.Conv1d, nn.Conv2d, nn.Embedding, nn.GroupNorm, nn.LayerNorm, nn.Identity, nn.Dropout,
    nn.ReLU, nn.Tanh, nn.Sigmoid, nn.GELU, nn.SiLU, nn.ELU, nn.LeakyReLU, nn.MaxPool2d, nn.AvgPool2d, ResNet,
    ResidualBlock,
})  # fmt: skip
_CANCELS, _ROUNDING = 1e-3, 1e-5  # of a squared norm, relative to the one that it would have if nothing cancelled


@dataclass(frozen=True, slots=True)
class Formed:
    """The gradient of one weight for each unit: (units, *weight.shape)."""

    gradients: Tensor

    def squares(self) -> Tensor:
        """The squared norm for each unit."""
        return _squares(self.gradients)

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        """Add the gradients to `total`, each times its factor."""
        total.add_((factors @ self.gradients.reshape(len(factors), -1)).view(total.shape))


@dataclass(frozen=True, slots=True)
class _Product:
    """The gradients of a linear layer or a convolution, as their two factors."""

    inputs: Tensor  # (units, places, inputs); of a convolution, with the channels last
    slopes: Tensor  # (units, places, outputs)
    formed: Tensor | None  # (units, outputs, inputs), if that is cheaper than the Gram matrices

    @classmethod
    def of(cls, inputs: Tensor, slopes: Tensor) -> _Product:
        places, width, height = *inputs.shape[1:], slopes.shape[2]
        small = places > 1 and places * (width + height) > width * height
        return cls(inputs, slopes, slopes.mT @ inputs if small else None)

    def squares(self) -> Tensor:
        if self.formed is not None:
            return _squares(self.formed)
        if self.inputs.shape[1] == 1:
            return _squares(self.inputs) * _squares(self.slopes)
        return _summed((self.inputs @ self.inputs.mT) * (self.slopes @ self.slopes.mT))

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        if self.formed is None:
            left, right = (self.slopes * factors[:, None, None]).flatten(0, 1).T, self.inputs.flatten(0, 1)
            if total.dim() == 2:
                total.addmm_(left, right)
                return
            found = left @ right
        else:
            found = factors @ self.formed.flatten(1)
        last = total.movedim(1, -1)
        last.add_(found.view(last.shape))


@dataclass(frozen=True, slots=True)
class _Lookup:
    """The gradients of an embedding: the rows that were read, and the gradient of each."""

    codes: Tensor  # (units, places)
    slopes: Tensor  # (units, places, width)

    def squares(self) -> Tensor:
        same = self.codes[:, :, None] == self.codes[:, None, :]
        return _summed((self.slopes @ self.slopes.mT) * same)

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        total.index_add_(0, self.codes.flatten(), (self.slopes * factors[:, None, None]).flatten(0, 1))


Shares = dict[int, Formed | _Product | _Lookup]
"""The gradients of all units, by the place of their weight in the model. Weights without a gradient are missing."""
_Found = Iterator[tuple[Tensor | None, Formed | _Product | _Lookup]]


def only(shares: Shares, units: Tensor) -> Shares:
    """The gradients of those units that a mask selects."""
    kept: Shares = {}
    for at, share in shares.items():
        parts = {name: getattr(share, name) for name in share.__match_args__}
        kept[at] = replace(share, **{name: part[units] for name, part in parts.items() if part is not None})
    return kept


def zeroed(share: Formed | _Product | _Lookup, kept: Tensor) -> Formed | _Product | _Lookup:
    """The same gradients, with zeros for the units that a mask does not select. Unlike `only`, it reads no value."""
    parts = {name: getattr(share, name) for name in share.__match_args__}
    changed = {}
    for name, part in parts.items():
        if part is not None and part.is_floating_point():
            changed[name] = part.where(kept.view(-1, *[1] * (part.dim() - 1)), 0.0)
    return replace(share, **changed)


def _summed(products: Tensor) -> Tensor:
    """The squared norm of each unit's sum, from the inner products of its terms.

    Where large terms cancel, rounding could hide most of the norm, so the result is raised by a bound on that error.
    """
    squares, most = products.sum((1, 2)).clamp(min=0), products.diagonal(0, 1, 2).sqrt().sum(1).square()
    return torch.where(squares < _CANCELS * most, squares + _ROUNDING * most, squares)


def _squares(each: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(each.reshape(each.shape[0], -1), dim=1)
    return norms.square()


def _linear(layer: Any, inputs: Tensor, slopes: Tensor, units: int) -> _Found:
    slopes = slopes.reshape(units, -1, slopes.shape[-1])
    if layer.weight.requires_grad:
        yield layer.weight, _Product.of(inputs.reshape(units, slopes.shape[1], -1), slopes)
    yield layer.bias, Formed(slopes.sum(1))


def _convolution(layer: Any, inputs: Tensor, slopes: Tensor, units: int) -> _Found:
    sides = [side for side in reversed(layer.padding) for _ in range(2)]
    patches = functional.pad(inputs.movedim(1, -1), (0, 0, *sides)).contiguous()
    for axis, (size, stride, gap) in enumerate(zip(layer.kernel_size, layer.stride, layer.dilation, strict=True)):
        patches = patches.unfold(1 + axis, (size - 1) * gap + 1, stride)[..., ::gap]
    return _linear(layer, patches.movedim(inputs.dim() - 1, -1), slopes.movedim(1, -1), units)


def _embedding(layer: Any, codes: Tensor, slopes: Tensor, units: int) -> _Found:
    codes, slopes = codes.reshape(units, -1), slopes.reshape(units, -1, slopes.shape[-1])
    if layer.padding_idx is not None:
        slopes = slopes * (codes != layer.padding_idx)[..., None]
    yield layer.weight, _Lookup(codes, slopes)


def _layer_norm(layer: Any, inputs: Tensor, slopes: Tensor, units: int) -> _Found:
    shape = layer.normalized_shape
    scaled = functional.layer_norm(inputs, shape, eps=layer.eps) * slopes
    for weight, each in (layer.weight, scaled), (layer.bias, slopes):
        yield weight, Formed(each.reshape(units, -1, *shape).sum(1))


def _group_norm(layer: Any, inputs: Tensor, slopes: Tensor, units: int) -> _Found:
    scaled = functional.group_norm(inputs, layer.num_groups, eps=layer.eps) * slopes
    for weight, each in (layer.weight, scaled), (layer.bias, slopes):
        yield weight, Formed(each.reshape(units, len(each) // units, layer.num_channels, -1).sum((1, 3)))


_RULES: Mapping[type, Callable[[Any, Tensor, Tensor, int], _Found]] = {
    nn.Linear: _linear,
    nn.Conv1d: _convolution,
    nn.Conv2d: _convolution,
    nn.Embedding: _embedding,
    nn.LayerNorm: _layer_norm,
    nn.GroupNorm: _group_norm,
}


def _is_altered(layer: nn.Module) -> bool:
    everywhere = internal(global_hooks, "_global_forward_hooks") or internal(global_hooks, "_global_forward_pre_hooks")
    own = internal(layer, "_forward_hooks") or internal(layer, "_forward_pre_hooks")
    return bool(everywhere or own or "forward" in vars(layer))


def is_row_by_row(module: nn.Module) -> bool:
    """Whether a module consists of layers that are known to treat each row by itself, and to keep nothing."""
    return all(
        (type(layer) in _ROW_BY_ROW or (type(layer) is nn.Flatten and layer.start_dim > 0)) and not _is_altered(layer)
        for layer in module.modules()
    )


def _is_known(layer: nn.Module) -> bool:
    if type(layer) not in _RULES or _is_altered(layer):
        return False
    if isinstance(layer, nn.Conv1d | nn.Conv2d):
        return layer.groups == 1 and layer.padding_mode == "zeros" and not isinstance(layer.padding, str)
    usual = not isinstance(layer, nn.Embedding) or not (layer.scale_grad_by_freq or layer.max_norm)
    return usual and layer._parameters.keys() <= {"weight", "bias"}


def known_layers(module: nn.Module) -> list[nn.Module]:
    """The layers with trainable weights; none if there is no rule for one of them."""
    layers = [each for each in module.modules() if any(w.requires_grad for w in each.parameters(recurse=False))]
    return layers if all(map(_is_known, layers)) else []


def unit_by_unit(module: nn.Module, layers: Sequence[nn.Module], x: Tensor) -> Any:
    """The outputs for `x` (units, rows, ...), from a forward that sees one unit. Only `layers` get all rows at once."""

    def forward(own: Tensor) -> Any:
        level = call_internal(torch, "_C._functorch.current_level")

        def join(layer: nn.Module, given: tuple[Tensor, ...]) -> Any:
            return call_internal(torch, "_C._functorch._remove_batch_dim", given[0], level, len(x), 0).flatten(0, 1)

        def part(layer: nn.Module, given: tuple[Tensor, ...], output: Tensor) -> Any:
            by_example = torch.unflatten(output, 0, (len(x), -1))
            return call_internal(torch, "_C._functorch._add_batch_dim", by_example, 0, level)

        with ExitStack() as hooks:
            for layer in layers:
                hooks.enter_context(layer.register_forward_pre_hook(join))
                hooks.enter_context(layer.register_forward_hook(part))
            return module(own)

    return torch.vmap(forward, randomness="different")(x)


class _Call(NamedTuple):
    """One call of a layer."""

    layer: nn.Module
    inputs: Tensor
    version: int  # of the inputs
    output: GradientEdge


def shares_of(
    layers: Sequence[nn.Module], weights: Sequence[Tensor], loss_of: Callable[[], Tensor], units: int
) -> Shares | None:
    """The gradients of each unit of a batch. `loss_of` computes the sum of their losses, and keeps the units apart.

    None if this pass does not allow it: a weight is used twice or outside its layer, a layer gets no batch, or its
    inputs are overwritten.
    """
    calls: list[_Call] = []

    def note(layer: Any, given: tuple[Any, ...], output: Tensor) -> Tensor:
        least = 1 if isinstance(layer, nn.Embedding) else layer.weight.dim()
        least += isinstance(layer, nn.LayerNorm)
        if given and output.requires_grad and given[0].dim() >= least:
            if call_internal(output, "_is_view"):  # writing to a view would bypass its edge
                output = output.clone()
            calls.append(_Call(layer, given[0].detach(), internal(given[0], "_version"), get_gradient_edge(output)))
        return output

    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(note, prepend=True))
        loss = loss_of()
    if not calls or any(internal(call.inputs, "_version") != call.version for call in calls):
        return None
    uses, places = uses_of(loss), {id(weight): at for at, weight in enumerate(weights) if weight.requires_grad}
    shares: Shares = {}
    all_slopes = torch.autograd.grad(loss, [call.output for call in calls], allow_unused=True)
    for call, slopes in zip(calls, all_slopes, strict=True):
        found = () if slopes is None else _RULES[type(call.layer)](call.layer, call.inputs, slopes, units)
        shares |= {places[id(weight)]: share for weight, share in found if id(weight) in places}
    return shares if all(uses[weight] == (at in shares) for weight, at in places.items()) else None
