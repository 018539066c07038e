"""Picks optimizers and their schedulers from the objects that a search of the process has found."""

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from p2pfl.script.local.optimizer_state import text_of

__all__ = ["is_optimizer", "schedulers_of"]


def is_optimizer(value: Any) -> bool:
    """False for a wrapper without a state of its own, and for one that another thread is just building."""
    return isinstance(value, Optimizer) and {"state", "param_groups"} <= vars(value).keys()


def schedulers_of(optimizer: Optimizer, found: Sequence[Any]) -> list[Any]:
    """Without those that another one holds and saves, as SequentialLR does."""
    schedulers = {id(each): each for each in found if isinstance(each, LRScheduler)}.values()
    own = [each for each in schedulers if getattr(vars(each).get("optimizer"), "state", None) is optimizer.state]
    fields = [field for each in own for field in vars(each).values()]
    inner = {id(part) for field in fields for part in (field if isinstance(field, list | tuple) else [field])}
    return sorted((each for each in own if id(each) not in inner), key=lambda each: (str(type(each)), text_of(each)))
