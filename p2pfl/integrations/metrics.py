"""Pools a trainer's metrics once in each round: those that the script has named, and those that it decides by."""

import logging
import math
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from p2pfl.errors import InvalidTree, SumLost, TooFewMembers, require
from p2pfl.script.group import BlockingGroup

__all__ = ["Measured", "Validate", "metric_names", "pool_metrics"]

log = logging.getLogger("p2pfl.app")
_TRAINING_LOSS = "loss"
# A loss and an accuracy are means over examples, so the weighted mean over the sites is that of all examples.
_OF_ALL_EXAMPLES = re.compile(r"(.*[_/])?loss(_epoch)?(/dataloader_idx_\d+)?|(eval|val)[_/]acc(uracy)?")


class Measured(NamedTuple):
    """A metric at one site, and the number of examples behind it."""

    value: float
    examples: float
    states: Any = None
    """The metric of `torchmetrics` behind the value, if its states are sums."""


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


def pool_metrics(
    group: BlockingGroup, named: Collection[str], monitored: Collection[str], loss: Measured | None, validate: Validate
) -> dict[str, float]:
    """Returns the results that the group has got. Only `named` metrics get a curve.

    Call it between a round's mean and the next round, so that point N describes the model after N rounds. The trainer's
    own evaluations cannot serve: they come at other steps on a site with more data. `loss`: that of the round's
    training. Raises ConfigError if a name is not among the metrics.
    """
    names = sorted({*named, *monitored})
    found = {} if loss is None else {_TRAINING_LOSS: loss}
    if set(names) - found.keys():
        with torch.random.fork_rng(devices=[]):  # a loader draws a seed, which would change the later training
            found = {**validate(), **found}
    for name in names:
        require(
            name in found,
            f"{'metrics has' if name in named else 'the trainer monitors'} {name!r}, but the training and its "
            f"evaluation give only {sorted(found)}; choose among these, or give the trainer validation data and let "
            "it compute that metric",
        )
    pooled = {}
    for name in names:  # one call each, since their numbers of examples may differ
        try:
            value = _pooled(group, name, found[name], has_curve=name in named)
        except (InvalidTree, SumLost, TooFewMembers) as error:  # a gap in a curve must not end the training
            log.warning("this site's %s is not pooled in this round: %s", name, error)
            continue
        if group.contributors:
            pooled[name] = value
    return pooled


def _pooled(group: BlockingGroup, name: str, own: Measured, *, has_curve: bool) -> float:
    if own.states is not None:
        score = float(group.sum(own.states, name=name).compute())
        if has_curve and group.contributors:  # all sites have the same score, so its mean shows nothing further
            group.average({name: score}, weight=1)
        return score
    if has_curve:
        curve = name if _OF_ALL_EXAMPLES.fullmatch(name) else f"{name} (mean over sites)"
        return group.average({curve: own.value}, weight=own.examples)[curve]
    # A vector gets no curve. Its second number lets all sites see a NaN of one, as a single trainer would.
    is_finite = math.isfinite(own.value)
    sent = torch.tensor([own.value, 0] if is_finite else [0, 1], dtype=torch.float64)
    mean, share_not_finite = group.average(sent, weight=own.examples, name=name)
    return math.nan if share_not_finite > 0 else float(mean)
