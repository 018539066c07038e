"""Lets a course train a module with bfloat16 or float16 weights.

A step below 0.2 % of a weight would be rounded away in bfloat16. So the tensors of the vector become float32, as those
of pretrained models do, and frozen weights keep their type and their size. A forward that then meets two types gets as
much help as it needs: torch's layers convert their inputs, and autocast joins the types in the module's own code.
"""

from collections.abc import Callable
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.learn.seeded import seeded
from p2pfl.learn.tasks.autocast import AutocastForward
from p2pfl.learn.tensor_kinds import HALF_TYPES, exchanged, tensors_of, undone, widen
from p2pfl.modules.names import bare
from p2pfl.modules.pytrees import tree_any_only, tree_map_only

__all__ = ["train_in_float32"]


def train_in_float32(module: nn.Module, forward: Callable[[], object]) -> None:
    """Make the tensors of the vector float32, if some have a half type. `forward` calls the module on a batch."""
    tensors = tensors_of(module)
    halves = [each for each in exchanged(tensors) if each.tensor.dtype in HALF_TYPES]
    if not halves:
        return
    dtype = halves[0].tensor.dtype
    layers = {each.layer for each in halves}
    # A normalisation takes only one type for its weight, its bias and its statistics.
    beside = [each for each in tensors if each.layer in layers and each.tensor.dim() == 1]
    for each in (*halves, *beside):
        widen(each)
    if _runs(module, forward):
        return
    for layer in module.modules():
        if type(layer).__module__.startswith("torch.nn.modules.") and _type_of(layer) is not None:
            layer.register_forward_pre_hook(_convert_inputs, with_kwargs=True)
    inner = bare(module)
    if not isinstance(inner, torch.jit.ScriptModule):  # it takes no hooks
        inner.register_forward_hook(_widen_outputs)
    if not _runs(module, forward):
        vars(inner)["forward"] = AutocastForward(inner, dtype)


def _runs(module: nn.Module, forward: Callable[[], object]) -> bool:
    """Whether the module computes outputs without a half type, in evaluation and in training. It is left training."""
    with undone(module), seeded(0), torch.no_grad():
        try:
            module.eval()
            evaluated = forward()
            module.train()
            trained = forward()
        except Exception:  # noqa: BLE001 - the trial of the model reports what no conversion mends
            module.train()
            return False
    return not tree_any_only(Tensor, lambda output: output.dtype in HALF_TYPES, (evaluated, trained))


def _type_of(layer: nn.Module) -> torch.dtype | None:
    """The type in which a layer computes; None if it has no floats of its own."""
    tensors = chain(layer.parameters(recurse=False), layer.buffers(recurse=False))
    return next((tensor.dtype for tensor in tensors if tensor.is_floating_point()), None)


def _convert_inputs(layer: nn.Module, args: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    dtype = _type_of(layer)
    return tree_map_only(Tensor, lambda x: x.to(dtype) if x.is_floating_point() else x, (args, keywords))


def _widen_outputs(module: nn.Module, inputs: object, outputs: Any) -> Any:
    return tree_map_only(Tensor, lambda y: y.float() if y.dtype in HALF_TYPES else y, outputs)
