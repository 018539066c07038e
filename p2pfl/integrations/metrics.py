"""Pools the metrics that a script has named to its trainer's callback, once in each round."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch

from p2pfl.errors import InvalidTree, SumLost, TooFewMembers, require
from p2pfl.script.group import BlockingGroup

__all__ = ["Measured", "Validate", "metric_names", "pool_metrics"]

log = logging.getLogger("p2pfl.app")

_TRAINING_LOSS = "loss"


class Measured(NamedTuple):
    """A metric at one site, and the number of examples behind it."""

    value: float
    examples: float


Validate = Callable[[], Mapping[str, Measured]]
"""Evaluates the trainer's model on the site's validation data. It gives nothing if there are none."""


def metric_names(given: str | Sequence[str]) -> list[str]:
    """The names in one order, since all sites must make the same calls. Raises ConfigError."""
    names = [given] if isinstance(given, str) else given
    require(
        isinstance(names, Sequence) and all(isinstance(name, str) and name for name in names),
        f'metrics is {given!r}, which is no list of names; write it as metrics=["eval_loss"]',
    )
    return sorted(set(names))


def pool_metrics(group: BlockingGroup, names: Sequence[str], loss: Measured | None, validate: Validate) -> None:
    """Call it between a round's mean and the next round, so that point N describes the model after N rounds.

    The trainer's own evaluations cannot serve: they come after the next round has begun, and at other steps on a site
    with more data. `loss`: that of the round's training. Raises ConfigError if a name is not among the metrics.
    """
    found = {} if loss is None else {_TRAINING_LOSS: loss}
    if set(names) - found.keys():
        with torch.random.fork_rng(devices=[]):  # a loader draws a seed, which would change the later training
            found = {**validate(), **found}
    for name in names:
        require(
            name in found,
            f"metrics has {name!r}, but the training and its evaluation give only {sorted(found)}; choose among these, "
            "or give the trainer validation data and let it compute that metric",
        )
    for name in names:  # one call each, since their numbers of examples may differ
        try:
            group.average({name: found[name].value}, weight=found[name].examples)
        except (InvalidTree, SumLost, TooFewMembers) as error:  # a gap in a curve must not end the training
            log.warning("this site's %s is not pooled in this round: %s", name, error)
