"""Loads DeepSpeed's master weights: the float32 copy that it trains, and writes into the model at each step."""

import sys
from collections.abc import Collection, Iterable
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.system.collector import referring_instances

__all__ = ["refresh_masters", "refuse_partitioned", "without_engine"]

_WITHOUT_ZERO = (  # for float16 and bfloat16: the module that defines the optimizer, and its class
    ("deepspeed.runtime.fp16.fused_optimizer", "FP16_Optimizer"),
    ("deepspeed.runtime.fp16.unfused_optimizer", "FP16_UnfusedOptimizer"),
)


def without_engine(module: nn.Module) -> nn.Module:
    """The module within DeepSpeed's engine, which puts a level into the names; any other module as it is."""
    engine: Any = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", ())
    return module.get_submodule("module") if isinstance(module, engine) else module


def refuse_partitioned(tensors: Iterable[object]) -> None:
    """Raise ConfigError for the parameters of ZeRO-3, which look empty between two steps."""
    if "deepspeed" in sys.modules and any(hasattr(tensor, "ds_id") for tensor in tensors):
        raise ConfigError(
            "the model is partitioned by DeepSpeed's ZeRO-3, which hides its tensors; set zero_optimization.stage to 2"
        )


def refresh_masters(tensors: Collection[Tensor]) -> None:
    """Copy these tensors into this rank's master weights, if they have any. It needs no other rank."""
    if "deepspeed" not in sys.modules:
        return
    unlinked = set()
    for tensor in tensors:
        if hasattr(tensor, "set_full_hp_param"):  # ZeRO links each parameter to its masters
            tensor.set_full_hp_param(tensor.detach())
        elif tensor.requires_grad and tensor.dtype in (torch.float16, torch.bfloat16):
            unlinked.add(id(tensor))
    if unlinked and sys.modules["deepspeed"].comm.is_initialized():  # trainers import it also if they do not use it
        for optimizer in _optimizers_without_zero():
            groups = getattr(optimizer, "fp16_groups", ())  # missing if its constructor has failed
            if not unlinked.isdisjoint(map(id, chain(*groups))):
                optimizer.refresh_fp32_params()


def _optimizers_without_zero() -> list[Any]:
    """Nothing leads from a module to these optimizers, but the garbage collector knows the instances of a class."""
    kinds = tuple(getattr(sys.modules[home], name) for home, name in _WITHOUT_ZERO if home in sys.modules)
    return referring_instances(*kinds)
