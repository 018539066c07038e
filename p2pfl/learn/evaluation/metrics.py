"""Measures what `metrics.own` names: built-in metrics, and functions of the user's own.

A metric of the user's own is a function of (outputs, targets) that returns a number. It gets the model's outputs for
all examples of one evaluation, and their targets:

    def f1(outputs, targets):
        said = outputs.argmax(dim=1) == 1
        true = targets == 1
        return float(2 * (said & true).sum() / (said.sum() + true.sum()))

Every metric appears under its name, here `f1`, and as `client_f1` where clients evaluate. A value that is not finite is
left out. A metric that fails is left out too, with one warning: many fail when there is only one class.

`hit_rate_K` and `ndcg_K` rank recommendations, for any K, as in X. He, L. Liao, H. Zhang, L. Nie, X. Hu, T.-S. Chua:
"Neural Collaborative Filtering", WWW 2017, https://arxiv.org/abs/1708.05031. `data.negatives` builds the test of that
paper: one item that the user chose, among 99 others. NDCG is that of K. Järvelin, J. Kekäläinen: "Cumulated Gain-Based
Evaluation of IR Techniques", ACM Transactions on Information Systems, 2002, https://doi.org/10.1145/582415.582418. If
targets are ratings, they are the gains.
"""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.dataset import Dataset
from p2pfl.errors import ComputeError, ConfigError, require
from p2pfl.learn.import_path import load_callable, loaded_once
from p2pfl.learn.metrics.definitions import METRICS, metrics_for
from p2pfl.learn.specs import OF_TOKENS, PROBE, RANKING, metric_name
from p2pfl.learn.tasks.table import task_name
from p2pfl.system.declarations import signature_of

__all__ = ["builtin", "check_metrics", "measure", "own_metric", "ranked", "warn_left_out"]

log = logging.getLogger("p2pfl.learn")

_FITTING: Mapping[str, tuple[str, str, tuple[str, ...]]] = {  # words, the kind of targets, and further metrics
    "classification": ("whose targets are classes", "classes", ()),
    "regression": ("whose targets are numbers", "numbers", ()),
    "language": ("whose targets are tokens", "", OF_TOKENS),
    "links": ("which are links", "classes", ("hit_rate_10",)),
    "ratings": ("which are ratings", "numbers", ("hit_rate_10", "ndcg_10")),
    "multilabel": ("which have several labels for each row", "labels", ()),
    "contrastive": ("whose task is contrastive", "", ("probe", "probe_50")),
    "masks": ("whose targets are masks", "labels", ()),
}
Floats = npt.NDArray[np.float64]


@loaded_once  # run a file once, not for every evaluation
def own_metric(path: str) -> Callable[..., Any]:
    """The function that `metrics.own` names. Raises ConfigError if it cannot be imported or called."""
    function = load_callable("metrics.own", path)
    with suppress(ValueError):  # a built-in, which has no signature
        try:
            signature_of(function).bind(None, None)
        except TypeError as error:
            raise ConfigError(f"metrics.own {path!r} must accept (outputs, targets): {error}") from error
    return function


def check_metrics(paths: Sequence[str], dataset: Dataset) -> None:
    """Raise ConfigError if `metrics.own` names a function that does not exist, or a built-in that the data rule out."""
    kind, fitting = _fitting(dataset)
    for path in paths:
        if ":" in path:
            own_metric(path)
        elif dataset.task == "contrastive" and PROBE.fullmatch(path):
            require(len(dataset.classes) > 1, f"metrics.own {path!r} needs labels of several classes; leave it out")
        elif path not in fitting and not (RANKING.fullmatch(path) and f"{path.rpartition('_')[0]}_10" in fitting):
            raise ConfigError(
                f"metrics.own {path!r} does not suit these data, {kind}; choose from {', '.join(fitting)}"
            )


def _fitting(dataset: Dataset) -> tuple[str, tuple[str, ...]]:
    """A description of the targets, and the built-in metrics for them."""
    usual = _FITTING["classification" if dataset.classes else "regression"]
    words, targets, further = _FITTING.get(task_name(dataset), usual)
    return words, (*metrics_for(targets), *further)


def measure(paths: Sequence[str], outputs: Any, targets: Tensor, users: Tensor | None = None) -> Mapping[str, float]:
    """Each metric by its name, except for those that fail or are not finite.

    `outputs` are the model's, for all examples. `users` are the users who rated, if examples are ratings.
    """
    found: dict[str, float] = {}
    for path in paths:
        try:
            if ":" in path:
                found[metric_name(path)] = _number(path, outputs, targets)
            elif RANKING.fullmatch(path):
                found[path] = ranked(path, outputs, targets, users)
            else:
                found[path] = builtin(path, outputs, targets)
        except (ComputeError, ConfigError) as error:
            warn_left_out(str(error))
    return {name: value for name, value in found.items() if math.isfinite(value)}


@lru_cache(maxsize=256)  # warn once, not for every client in every round
def warn_left_out(reason: str) -> None:
    """Say why a metric is missing."""
    log.warning("%s; the metric is left out when this happens", reason)


def _number(path: str, outputs: Any, targets: Tensor) -> float:
    try:
        value = own_metric(path)(outputs, targets)
    except ConfigError:
        raise
    except Exception as error:  # the user's function may raise anything
        raise ComputeError(f"metrics.own {path!r} failed: {type(error).__name__}: {error}") from error
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    try:
        return float(value)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"metrics.own {path!r} returns a {type(value).__name__}; it must return a number") from error


def builtin(metric: str, outputs: Any, targets: Tensor) -> float:
    """The metric with this name, over all examples. NaN if it is not defined for them.

    Raises ConfigError if the outputs are not those of a classifier, or not one number for each target.
    """
    if not len(targets):
        return math.nan
    if "numbers" in METRICS[metric].applies:
        numbers = _shaped(metric, outputs, targets, "one number for each target")
        return METRICS[metric].of(*(each.double().reshape(len(each), -1).numpy() for each in (numbers, targets)))
    if targets.is_floating_point() and targets.dim() > 1:
        return _by_label(metric, _shaped(metric, outputs, targets, "one output for each label"), targets)
    return METRICS[metric].of(_logits(metric, outputs, targets).numpy(), targets.long().numpy())


def _by_label(metric: str, outputs: Tensor, targets: Tensor) -> float:
    """The mean over the labels for which a metric is defined. Targets (examples, labels) are 1, 0 or NaN."""
    labels = zip(outputs.unbind(1), targets.unbind(1), strict=True)
    known = ((scores[~truth.isnan()], truth[~truth.isnan()].long()) for scores, truth in labels)
    return torch.tensor([builtin(metric, *each) for each in known], dtype=torch.float64).nanmean().item()


def _shaped(metric: str, outputs: Any, targets: Tensor, needed: str) -> Tensor:
    if not isinstance(outputs, Tensor) or outputs.numel() != targets.numel():
        raise ConfigError(f"metrics.own {metric!r} needs {needed}; {_shape(outputs)}")
    return outputs.reshape(targets.shape)


def _logits(metric: str, outputs: Any, targets: Tensor) -> Tensor:
    """The logits of shape (examples, classes). A single column is the logit of the second of two classes."""
    if isinstance(outputs, Tensor) and outputs.numel() == targets.numel() and int(targets.max()) < 2:
        second = outputs.double().reshape(-1, 1)
        return torch.cat([torch.zeros_like(second), second], 1)
    if isinstance(outputs, Tensor) and outputs.dim() == 2 and int(targets.max()) < outputs.shape[1]:
        return outputs.double()
    raise ConfigError(f"metrics.own {metric!r} needs one output for each class; {_shape(outputs)}")


def _shape(outputs: Any) -> str:
    return f"this model's outputs are a {type(outputs).__name__} {tuple(getattr(outputs, 'shape', ()))}".rstrip(" ()")


def ranked(metric: str, outputs: Tensor, targets: Tensor, users: Tensor | None) -> float:
    """The mean over all users with a relevant item; NaN if there is none. All tensors have shape (examples,).

    Among items with equal outputs, the better ones are ranked lower. Raises ConfigError without users.
    """
    if users is None:
        raise ConfigError(f"metrics.own {metric!r} ranks items for users, but the data are no ratings; leave it out")
    kind, _, k = metric.rpartition("_")
    _, user = np.unique(users.numpy(), return_inverse=True)
    gains, scores = targets.numpy().astype(np.float64), outputs.numpy().reshape(-1)
    best = _discounted(user, gains, np.lexsort((-gains, user)), int(k))
    found = _discounted(user, gains, np.lexsort((gains, -scores, user)), int(k))
    there = best > 0
    if not there.any():
        return math.nan
    return float(np.mean(found[there] > 0 if kind == "hit_rate" else found[there] / best[there]))


def _discounted(user: npt.NDArray[np.int64], gains: Floats, order: npt.NDArray[np.int64], k: int) -> Floats:
    """For each user, the sum of the discounted gains of the first k items. `order` sorts by user, then by rank."""
    counts = np.bincount(user)
    rank = np.arange(len(user)) - np.repeat(np.cumsum(counts) - counts, counts)
    return np.bincount(user[order], np.where(rank < k, gains[order] / np.log2(rank + 2), 0.0)).astype(np.float64)
