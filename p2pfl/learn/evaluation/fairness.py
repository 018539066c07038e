"""Fairness of a metric: how evenly it is spread over the clients.

Deviation, cosine and entropy measure uniformity as in T. Li, M. Sanjabi, A. Beirami, V. Smith: "Fair Resource
Allocation in Federated Learning", ICLR 2020, https://arxiv.org/abs/1905.10497, section 4 and appendix: the more even
the values, the smaller the deviation, the nearer the cosine to 1, and the nearer the entropy to log n.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from statistics import fmean

from p2pfl.learn.specs import MetricsSpec

__all__ = ["FAIRNESS", "fairness", "spread_names", "spreads", "summaries"]

FAIRNESS = ("std", "min", "max", "bottom_decile", "top_decile", "bottom10", "top10", "entropy", "cosine")
"""The names of the statistics that `fairness` returns."""


def fairness(values: Sequence[float]) -> dict[str, float]:
    """Uniformity of one metric over n clients.

    `std` is the population's standard deviation. The deciles are the values at places n // 10 and 9 n // 10 in sorted
    order. `bottom10` and `top10` are the means of the lowest and the highest tenth, of at least one client. `entropy`
    is that of a_k / sum(a), in nats. `cosine` is that of the angle between the values and a vector of ones. Entropy and
    cosine are left out if they are not defined: if a value is negative, or all are zero.

    >>> {name: round(value, 3) for name, value in fairness([0.5, 1.0]).items()}
    ... # doctest: +NORMALIZE_WHITESPACE
    {'std': 0.25, 'min': 0.5, 'max': 1.0, 'bottom_decile': 0.5, 'top_decile': 1.0, 'bottom10': 0.5, 'top10': 1.0,
     'entropy': 0.637, 'cosine': 0.949}
    """
    if not values:
        return {}
    ordered, n = sorted(values), len(values)
    mean, tenth = fmean(ordered), max(1, n // 10)
    found = {
        "std": math.sqrt(fmean((value - mean) ** 2 for value in ordered)),
        "min": ordered[0],
        "max": ordered[-1],
        "bottom_decile": ordered[n // 10],
        "top_decile": ordered[9 * n // 10],
        "bottom10": fmean(ordered[:tenth]),
        "top10": fmean(ordered[-tenth:]),
    }
    total = math.fsum(ordered)
    if ordered[0] >= 0 and total > 0:
        shares = [value / total for value in ordered if value > 0]
        found["entropy"] = -math.fsum(share * math.log(share) for share in shares)
        found["cosine"] = mean / math.sqrt(fmean(value**2 for value in ordered))
    return found


def summaries(scores: Mapping[int, Mapping[str, float]], spec: MetricsSpec) -> dict[str, float]:
    """The summaries that `metrics.clients` asks for, from the metrics of each client by seat.

    >>> summaries({1: {"loss": 1.0}, 2: {"loss": 3.0}, 3: {}}, MetricsSpec(clients=("mean",)))
    {'loss_mean': 2.0}
    """
    told: dict[str, float] = {}
    for name in dict.fromkeys(name for score in scores.values() for name in score):
        by_seat = {seat: score[name] for seat, score in sorted(scores.items()) if name in score}
        if "mean" in spec.clients:
            told[f"{name}_mean"] = fmean(by_seat.values())
        if "groups" in spec.clients:
            for group, seats in spec.groups.items():
                if there := [by_seat[seat] for seat in seats if seat in by_seat]:
                    told[f"{name}@{group}"] = fmean(there)
        if "fairness" in spec.clients:
            told |= {f"{name}_{measure}": value for measure, value in fairness(list(by_seat.values())).items()}
    return told


def spreads(metrics: Mapping[str, float]) -> dict[str, dict[str, float]]:
    """The statistics of `fairness` and the means of groups among these metrics, by the metric that they summarise.

    >>> spreads({"loss": 1.0, "loss_std": 0.25, "loss_min": 0.5, "accuracy_min": 0.125, "loss@north": 0.75})
    {'loss': {'@north': 0.75, 'std': 0.25, 'min': 0.5}}
    """
    found: dict[str, dict[str, float]] = {}
    for name, (of, measure) in spread_names(metrics).items():
        found.setdefault(of, {})[measure] = metrics[name]
    return found


def spread_names(metrics: Collection[str]) -> dict[str, tuple[str, str]]:
    """The names that stand for such a summary, each with its metric and its statistic."""
    found = {name: (name.partition("@")[0], f"@{name.partition('@')[2]}") for name in metrics if "@" in name}
    for name in metrics:
        for measure in ("mean", *FAIRNESS):
            of = name.removesuffix(f"_{measure}")
            if of != name and f"{of}_std" in metrics:
                found[name] = of, measure
    return found
