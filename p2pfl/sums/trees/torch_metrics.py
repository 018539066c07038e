"""Takes the states out of a metric of torchmetrics, and makes a metric of the same kind from their sums.

torchmetrics is never imported here. A script can have a metric only if it has loaded that library.
"""

import copy
import sys
from collections.abc import Sequence
from typing import Any

from p2pfl.errors import InvalidTree

__all__ = ["devices_of", "has_summed_states", "is_metric", "is_metric_state", "named_states", "with_states"]

_STATE = " (metric state)"  # ends the name of a state's leaf; the code below a script's call sees only such names


def is_metric(value: object) -> bool:
    """Whether this is a `Metric` or a `MetricCollection`."""
    library = sys.modules.get("torchmetrics")
    return library is not None and isinstance(value, library.Metric | library.MetricCollection)


def devices_of(metric: Any) -> set[Any]:
    """The devices that have the states. A collection has none of its own."""
    return {member.device for member in _members(metric).values()}


def has_summed_states(metric: Any) -> bool:
    """Whether adding the sites' states gives the metric of all their rows."""
    return not any(_obstacle(member) for member in _members(metric).values())


def is_metric_state(name: str) -> bool:
    """Whether a leaf has its name from `named_states`."""
    return name.endswith(_STATE)


def named_states(metric: Any, rank_count: int) -> list[tuple[str, Any]]:
    """Copies of the states for this process's rows. `rank_count`: the ranks of its site. Raises InvalidTree."""
    named = []
    for key, member in _members(metric).items():
        if obstacle := _obstacle(member) or _other_ranks(member, rank_count):
            raise InvalidTree(f"group.sum cannot pool {key}, since {obstacle}")
        # After `sync`, each rank has the states of all, and adding those would count each row several times.
        states = member._cache if member._is_synced and rank_count > 1 else member.metric_state
        named += [(f"{key}.{name}{_STATE}", states[name].detach().clone()) for name in member.metric_state]
    return named


def with_states(metric: Any, states: Sequence[Any]) -> Any:
    """A copy of a metric with other states, which have the order of `named_states`."""
    memo: dict[int, Any] = {}  # what `deepcopy` takes in place of an object
    for member in _members(metric).values():
        memo[id(member.process_group)] = member.process_group  # it cannot be copied
        memo[id(member._forward_cache)] = None  # nor can the score of a batch that has gradients
    pooled = copy.deepcopy(metric, memo)
    if _is_collection(pooled):
        # Metrics that agreed on this site's first batch share their states, but may differ on the others' rows.
        pooled._enable_compute_groups = False
        pooled.add_metrics({})  # forms the groups anew
    remaining = iter(states)
    for member in _members(pooled).values():
        for name in member.metric_state:
            setattr(member, name, next(remaining))
        member._computed = None  # the cached score of this site
        member._update_count = 1  # or `compute` would warn at a site without rows
        # The states cover all ranks already, so `compute` must not add them again.
        member.sync_on_compute = False
        member._to_sync = False
        member._is_synced = False
    return pooled


def _is_collection(metric: Any) -> bool:
    return isinstance(metric, sys.modules["torchmetrics"].MetricCollection)


def _members(metric: Any) -> dict[str, Any]:
    """The single metrics by their names. `items` gives those in a compute group the states of its first one."""
    if _is_collection(metric):
        return dict(metric.items(keep_base=True, copy_state=False))
    return {type(metric).__name__: metric}


def _obstacle(metric: Any) -> str:
    """Why the sums of a single metric's states would not give its score, and the cure; empty if they would."""
    if any(is_metric(module) for module in metric.modules() if module is not metric):
        return "it is made of other metrics; pass those, and combine their scores afterwards"
    if not metric.metric_state:
        return "it has no states; declare its counts with add_state and dist_reduce_fx='sum'"
    adding = sys.modules["torchmetrics.utilities.data"].dim_zero_sum
    for name, start in metric._defaults.items():
        # Any other start than zero would count once for each site.
        if metric._reductions[name] is not adding or isinstance(start, list) or start.any():
            return (
                f"its state {name} is not a sum that starts at zero; give an AUROC or a curve bins, as in "
                "thresholds=200, or take the mean of the sites' scores with group.average"
            )
    return ""


def _other_ranks(metric: Any, rank_count: int) -> str:
    """As `_obstacle`, for a metric whose own `compute` would cover other ranks than those of the site."""
    dist = sys.modules["torch.distributed"]
    if not (metric.sync_on_compute and dist.is_available() and dist.is_initialized()):
        return ""
    synced = dist.get_world_size(metric.process_group)
    if synced == rank_count:
        return ""
    return (
        f"it syncs {synced} ranks, while this site has {rank_count} in the group; enter the group on all ranks that "
        "have the site's rows, and give the metric their process_group= or sync_on_compute=False"
    )
