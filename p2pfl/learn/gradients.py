"""Finds code of a module that changes its gradients: hooks, and custom autograd functions.

Only torch's own training can handle these. The graph of the loss of one batch shows the functions, and the parameters
that the loss depends on.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.nn.modules import module as global_hooks

from p2pfl.modules.internals import internal

__all__ = [
    "Graph", "accumulates", "gradients_of", "hooked", "hooks_of", "leaves_of", "nodes", "put_hooks", "take_hooks",
    "uses_of",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class Graph:
    """The dependence of a batch's loss on a model's parameters."""

    function: str = ""  # the name of a custom autograd function, if there is one
    uses: Mapping[str, int] = field(default_factory=dict)  # by the names of the trainable parameters
    learns: bool = True  # whether the loss has a gradient

    @classmethod
    def of(cls, loss: Tensor, weights: Mapping[str, Tensor]) -> Graph:
        """Read the graph of a loss that has not been differentiated yet. `weights`: trainable parameters, by name."""
        own = (type(node).__name__ for node in nodes(loss) if isinstance(node, BackwardCFunction))
        uses = uses_of(loss)
        name = next(own, "").removesuffix("Backward")
        return cls(name, {name: uses[id(weight)] for name, weight in weights.items()}, loss.requires_grad)


def nodes(loss: Tensor) -> Iterator[Any]:
    """The nodes of a loss's graph, each once, without the parameters at its ends."""
    seen = {loss.grad_fn}
    left = [loss.grad_fn]
    while left:
        node = left.pop()
        if node is None:
            continue
        yield node
        for behind, _ in node.next_functions:
            if behind not in seen and not hasattr(behind, "variable"):
                seen.add(behind)
                left.append(behind)


def uses_of(loss: Tensor) -> Counter[int]:
    """Counts how often each parameter (by identity) occurs in the graph of `loss`."""
    return Counter(map(id, leaves_of(loss)))


def leaves_of(loss: Tensor) -> list[Tensor]:
    """The tensors that a backward pass reaches, once for each use."""
    return [behind.variable for node in nodes(loss) for behind, _ in node.next_functions if hasattr(behind, "variable")]


def gradients_of(loss: Tensor, weights: Sequence[Tensor]) -> tuple[Tensor | None, ...]:
    """One gradient for each weight; None if the loss does not depend on it, or if the forward has frozen it."""
    free = [weight for weight in weights if weight.requires_grad]
    found = torch.autograd.grad(loss, free, allow_unused=True)
    if len(free) == len(weights):
        return found
    gradients = iter(found)
    return tuple(next(gradients) if weight.requires_grad else None for weight in weights)


def hooked(module: nn.Module) -> str:
    """Describes the first parameter or layer with a gradient hook; empty if there is none."""
    for name, weight in module.named_parameters():
        if weight.requires_grad and (internal(weight, "_backward_hooks") or _after(weight)):
            return f"{name} has a gradient hook"
    for name, layer in module.named_modules():
        if internal(layer, "_backward_hooks") or internal(layer, "_backward_pre_hooks"):
            return f"{name or 'the module'} has a gradient hook"
    everywhere = any(internal(global_hooks, name) for name in ("_global_backward_hooks", "_global_backward_pre_hooks"))
    return "all modules have a gradient hook" if everywhere else ""


def accumulates(module: nn.Module) -> bool:
    """Whether a parameter has a hook that runs when its `grad` is complete."""
    return any(_after(weight) for weight in module.parameters())


def take_hooks(weight: Tensor) -> tuple[list[Any], list[Any]]:
    """Remove the gradient hooks of a parameter, and return them: torch drops them on the way to another process."""
    hooks = hooks_of(weight)
    for registered in internal(weight, "_backward_hooks") or {}, _after(weight):
        registered.clear()
    return hooks


def put_hooks(weight: Any, hooks: tuple[list[Any], list[Any]]) -> None:
    """Register hooks that `take_hooks` returned."""
    for hook in hooks[0]:
        weight.register_hook(hook)
    for hook in hooks[1]:
        weight.register_post_accumulate_grad_hook(hook)


def hooks_of(weight: Tensor) -> tuple[list[Any], list[Any]]:
    """The gradient hooks of a parameter, which torch leaves out of a deep copy."""
    return [*(internal(weight, "_backward_hooks") or {}).values()], [*_after(weight).values()]


def _after(weight: Tensor) -> dict[int, Any]:
    return internal(weight, "_post_accumulate_grad_hooks") or {}
