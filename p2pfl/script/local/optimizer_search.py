"""Searches the process for optimizers, schedulers and gradient scalers, since nothing leads from a model to them."""

import gc
from collections.abc import Sequence
from itertools import chain
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from p2pfl.script.local.optimizer_state import text_of

__all__ = ["instances", "is_hidden", "is_optimizer", "schedulers_of"]


def is_optimizer(value: Any) -> bool:
    """False for a wrapper without a state of its own, and for one that another thread is just building."""
    return isinstance(value, Optimizer) and {"state", "param_groups"} <= vars(value).keys()


def instances(*bases: type) -> list[Any]:
    """The garbage collector knows the instances of a class, except for those that `gc.freeze` has hidden."""
    kinds = [*bases]
    for kind in kinds:
        kinds += kind.__subclasses__()
    return [each for each in gc.get_referrers(*kinds) if issubclass(type(each), bases)]


def is_hidden(optimizer: Optimizer) -> bool:
    """Whether the search misses this optimizer, and so would miss a scheduler or a scaler that was built with it."""
    # The youngest objects come first, so an optimizer of this round is found at once. For the lazy steps, see
    # `instances_of`.
    generations = range(len(gc.get_threshold()))
    return id(optimizer) not in map(id, chain.from_iterable(map(gc.get_objects, generations)))


def schedulers_of(optimizer: Optimizer, found: Sequence[Any]) -> list[Any]:
    """Without those that another one holds and saves, as SequentialLR does."""
    schedulers = {id(each): each for each in found if isinstance(each, LRScheduler)}.values()
    own = [each for each in schedulers if getattr(vars(each).get("optimizer"), "state", None) is optimizer.state]
    fields = [field for each in own for field in vars(each).values()]
    inner = {id(part) for field in fields for part in (field if isinstance(field, list | tuple) else [field])}
    return sorted((each for each in own if id(each) not in inner), key=lambda each: (str(type(each)), text_of(each)))
