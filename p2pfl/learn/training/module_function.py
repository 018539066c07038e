"""Local training by a `train.function` that takes `module`, and trains it in place as a script does.

Each training gets a new copy of the module, so nothing that is done to it reaches the next client or the server.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import fields
from functools import partial
from numbers import Real
from typing import Any

import torch
from torch import Tensor, contiguous_format, nn

from p2pfl.errors import ConfigError, require
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.module_copies import copy_of
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tensor_kinds import Constants, tensors_of
from p2pfl.learn.training.batches import Work
from p2pfl.learn.training.corrected import CorrectedSteps, MeasuredSteps
from p2pfl.learn.training.train import Fit, FitResult
from p2pfl.modules.mover import copy_into
from p2pfl.modules.names import named_tensors

__all__ = ["fit_module", "require_read"]

_SHARED = 1 << 20  # elements from which a frozen parameter is not copied: it may be part of a huge pretrained model
_APPLIED = ("function", "limit_seconds", "checkpoint_seconds", "proximal", "momentum")
"""The settings of [train] that take effect without the function: the last two by hooks on its optimizer."""
_READ_AS = {
    "schedule": "lr", "schedule_rounds": "lr", "schedule_factor": "lr", "warmup_rounds": "lr",
    "within_seconds": "steps",
}  # fmt: skip
"""Settings that reach the function through another one."""


def require_read(spec: TrainSpec, read: Collection[str]) -> None:
    """Raise ConfigError if a setting is not the default one, although the function has read only these."""
    usual, names = TrainSpec(), (each.name for each in fields(spec) if each.name not in _APPLIED)
    given = (name for name in names if getattr(spec, name) != getattr(usual, name))
    if idle := [name for name in given if _READ_AS.get(name, name) not in read]:
        settings = ", ".join(f"train.{name}" for name in idle)
        wanted = ", ".join(dict.fromkeys(f"spec.{_READ_AS.get(name, name)}" for name in idle))
        raise ConfigError(
            f"the course or its algorithm sets {settings}, which train.function {spec.function!r} never reads; leave "
            f"that out, or give the function the parameter spec and use {wanted}"
        )


def fit_module(work: Fit, train: Callable[..., Any]) -> FitResult:
    """Call `train(module=...)` with a copy of the module, and read the weights back. Raises ConfigError."""
    layout, path = work.model.layout, work.spec.function
    vector = copy_into(torch.empty_like(work.params, device=work.device), work.params)
    with work.model.using(vector, training=True, seed=work.seed):  # it also seeds the generators in the model's file
        module = work.model.module if work.model.copy_flaw else _ordinary_copy(work.model.module)
        constants = Constants(tensors_of(module), "leave it trainable in the constructor, and freeze it in your loop")
        hooks = _hooks(work, partial(_tensors, module))
        try:
            loss = train(module=module)
        finally:
            hooks.remove()
            if module is work.model.module:  # `using` resets all else
                module.train().zero_grad()
        constants.check()
        try:
            trained = layout.tensors(module)  # by name, since the function may have replaced some
        except ConfigError as error:
            raise ConfigError(
                f"train.function {path!r} has changed which tensors module has ({error}); keep further layers outside "
                "of it, with their weights in state"
            ) from error
        if module is work.model.module:  # the end of the block takes the weights out of it
            trained = [tensor.detach().clone() for tensor in trained]
    is_number = isinstance(loss, Real) or (isinstance(loss, Tensor) and loss.numel() == 1)
    require(
        loss is None or is_number,
        f"train.function {path!r} returns a {type(loss).__name__}; train module in place, and return the mean loss or "
        "nothing",
    )
    for view, tensor in zip(layout.views(vector), trained, strict=True):
        view.copy_(tensor.detach())
    steps = _steps(work, hooks, vector)
    loss = loss.item() if isinstance(loss, Tensor) else loss
    return FitResult(vector, len(work.shard), math.nan if loss is None else float(loss), steps)


def _ordinary_copy(module: nn.Module) -> nn.Module:
    """A copy in which each tensor of the vector has contiguous memory of its own, and is no channels-last view."""
    copies = _empty_tables(module)
    for each in tensors_of(module):
        tensor = each.tensor
        is_shared = each.is_parameter and each.kind == "constant" and tensor.numel() >= _SHARED
        if is_shared and type(tensor) is not nn.Parameter:  # quantized, with scales of its own
            copies[id(tensor)] = tensor
        elif is_shared or each.kind in ("trained", "averaged"):
            values = tensor.detach() if is_shared else tensor.detach().clone(memory_format=contiguous_format)
            values.requires_grad_(tensor.requires_grad and tensor.is_leaf)  # a loop may train a buffer too
            copies[id(tensor)] = nn.Parameter(values, tensor.requires_grad) if each.is_parameter else values
            if type(tensor) in (nn.Parameter, Tensor):  # loops read marks on it, such as one against weight decay
                vars(copies[id(tensor)]).update(vars(tensor))
    return copy_of(module, copies)


def _empty_tables(module: nn.Module) -> dict[int, Any]:
    """New tables in place of the empty ones, by id. A layer has a dozen for hooks, which `deepcopy` is slow to copy."""
    values = (value for layer in module.modules() for value in vars(layer).values())
    return {id(value): OrderedDict() for value in values if type(value) is OrderedDict and not value}


def _steps(work: Fit, hooks: CorrectedSteps, trained: Tensor) -> Any:
    """The steps of a training, which may be a fraction. Raises ConfigError if it has passed the hooks by."""
    size = work.model.layout.trainable_numel  # running statistics move without a step
    if not hooks.steps and trained[:size].cpu().equal(work.params[:size].cpu()):
        return 0  # as without a full batch, or if a GradScaler skips every step
    if isinstance(hooks, MeasuredSteps):  # it may only watch, and then needs no class of torch.optim
        return hooks.plain_steps() or Work.of(len(work.shard), work.spec, work.model.least).steps
    hooks.require_steps()
    return hooks.steps


def _tensors(module: nn.Module) -> dict[str, Tensor]:
    return {each.name: each.tensor for each in named_tensors(module)}


def _hooks(work: Fit, tensors: Callable[[], dict[str, Tensor]]) -> CorrectedSteps:
    """The hooks of scripts. An algorithm that calculates with train.momentum needs exactly the steps of [train]."""
    spec = work.spec
    drift = {} if work.drift is None else ArrayLayout(work.model.layout.schema).views(work.drift.cpu().numpy())
    kind = CorrectedSteps if work.by_step_length and spec.momentum else MeasuredSteps
    return kind(tensors, drift, spec.proximal, work.lr if work.by_step_length else None, spec.momentum)
