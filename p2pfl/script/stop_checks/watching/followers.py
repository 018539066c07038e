"""Finds the copies of a model that follow its training, such as moving averages and target networks."""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.modules.mover import to_host
from p2pfl.modules.shards import local_part

__all__ = ["LocalAverage", "frozen_followers", "frozen_twins"]

_FOLLOWER = re.compile(r"(^|[._])(ema|swa|avg|averaged?|momentum|target)($|[._])", re.IGNORECASE)
_SPARE = "original_module"  # PEFT keeps this unused copy of each layer that it trains whole
_SAMPLED = 256  # entries of one tensor; reading them makes the host wait for the device


def frozen_twins(frozen: Mapping[str, Tensor], trained: Mapping[str, Tensor]) -> dict[str, list[str]]:
    """For each frozen parameter, the trained ones of its shape, if any. The scales of quantized layers have none."""
    by_shape = defaultdict(list)
    for name, tensor in trained.items():
        by_shape[tensor.shape].append(name)
    parameters = {name: each for name, each in frozen.items() if isinstance(each, nn.Parameter)}
    return {name: by_shape[each.shape] for name, each in parameters.items() if each.shape in by_shape}


def frozen_followers(frozen: Mapping[str, Tensor], trained: Mapping[str, Tensor]) -> set[str]:
    """The frozen parameters that will probably change. A loop must know them before its first round.

    They belong to a part of the model with the shapes of a trained part, and either with all its values too, or with a
    name that says so. A pretrained backbone has layers of equal shapes, but not of equal values.
    """
    parts = defaultdict(list)
    for name, twins in frozen_twins(frozen, trained).items():
        for twin in twins:
            parts[_stems(name, twin)].append((name, twin))
    found: set[str] = set()
    for (stem, _), pairs in parts.items():
        is_copy = _SPARE not in stem and all(_are_equal(frozen[name], trained[twin]) for name, twin in pairs)
        if is_copy or _FOLLOWER.search(stem):
            found.update(name for name, _ in pairs)
    return found


def _stems(one: str, other: str) -> tuple[str, str]:
    """Two names without their common end: those of the parts in which the tensors have the same place."""
    first = one.split(".")
    second = other.split(".")
    while first and second and first[-1] == second[-1]:
        first.pop()
        second.pop()
    return ".".join(first), ".".join(second)


def _are_equal(one: Tensor, other: Tensor) -> bool:
    return one.dtype == other.dtype and torch.equal(local_part(one), local_part(other).to(one.device))


class _RunFlag:
    """A forward hook. It refers to nothing, since a script may copy or pickle a module with its hooks."""

    has_run = False

    def __call__(self, *_: object) -> None:
        self.has_run = True


class LocalAverage:
    """Watches an object that stays at its site, until a training runs it forward."""

    def __init__(self, owner: Any) -> None:
        """`owner`: a module, or an object with `shadow_params`, as diffusers and torch_ema have."""
        self.name = type(owner).__name__
        self._owner = owner
        self._flag = _RunFlag()
        self._hooks: list[Any] = []
        self._before: list[Tensor] = []

    def begin(self, shared: Iterable[Tensor]) -> None:
        """Call it before a training."""
        self.close()
        layers = list(self._owner.modules()) if isinstance(self._owner, nn.Module) else []
        if self._flag.has_run or any(isinstance(each, torch.jit.ScriptModule) for each in layers):  # those take no hook
            return
        self._before = self._samples(shared)
        if self._before:
            self._hooks = [each.register_forward_pre_hook(self._flag) for each in layers]

    def has_only_followed(self, shared: Iterable[Tensor]) -> bool:
        """Whether the training has pulled it along, and has not used it."""
        before = self._before
        self.close()
        after = [] if self._flag.has_run or not before else self._samples(shared)
        if not after or [each.shape for each in before] != [each.shape for each in after]:
            return False
        return any(_follows(before[0], after[0], *twin) for twin in zip(before[1:], after[1:], strict=True))

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        self._before = []

    def _samples(self, shared: Iterable[Tensor]) -> list[Tensor]:
        """Entries of its last matrix that can be a copy, and then of each shared tensor that it can be a copy of."""
        twins = defaultdict(list)
        for tensor in shared:
            twins[tensor.shape].append(tensor)
        own = self._owner.parameters() if isinstance(self._owner, nn.Module) else self._owner.shadow_params
        copies = [each for each in own if each.shape in twins and each.is_floating_point()]
        if not copies:
            return []
        chosen = max(reversed(copies), key=lambda each: each.ndim > 1)
        tensors = (chosen, *twins[chosen.shape])
        return to_host(local_part(each).flatten()[:_SAMPLED] for each in tensors)


def _follows(old: Tensor, new: Tensor, start: Tensor, end: Tensor) -> bool:
    """Whether a copy has gone from `old` to `new` by following a training from `start` to `end`."""
    rounding = 4 * torch.finfo(new.dtype).eps * new.double().norm()
    old, new, start, end = (each.double() for each in (old, new, start, end))
    # A snapshot of the trained weights is no average. A control variate is nearer to zero than to the weights.
    if not rounding < (end - new).norm() < min((end - old).norm(), new.norm()):
        return False
    # A step towards the global model is the same at all sites, as that of FedProx's anchor is.
    pull = nn.functional.normalize(start - old, dim=0)
    step = new - old
    return bool((step - (step @ pull) * pull).norm() > rounding)
