"""The ways in which one process wraps a sequence of layers. Each keeps the tensors of the bare module."""

import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper


def compiled(module):
    return torch.compile(module, backend="eager")


def inside(wrap):
    return lambda model: nn.Sequential(*map(wrap, model))


WRAPPERS = {
    "bare": lambda model: model,
    "compiled": compiled,
    "compiled layers": inside(compiled),
    "DataParallel": nn.DataParallel,
    "checkpointed layers": inside(lambda layer: checkpoint_wrapper(layer) if isinstance(layer, nn.Linear) else layer),
    "all at once": lambda model: compiled(nn.DataParallel(inside(nn.DataParallel)(model))),
}
