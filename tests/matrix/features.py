"""Features that users combine, as settings of a small course. The manual's grid and the test of all pairs use them."""

from typing import Any, NamedTuple

from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError


class Feature(NamedTuple):
    """`trace`: the part of a run that it must change, or events. `in_gossip`: other settings there."""

    settings: dict[str, Any]
    trace: str = "model"
    in_gossip: dict[str, Any] | None = None


_NOISE = {"privacy.noise_multiplier": 0.02, "privacy.deterministic_noise": True}
_ROBUST = {"course.robust.rule": "geometric-median"}
FEATURES = {
    "`fedprox`": Feature({"course.name": "fedprox", "course.mu": 0.5}),
    "`scaffold`": Feature({"course.name": "scaffold"}),
    "`fedbuff`": Feature({"course.name": "fedbuff"}),
    "`hierarchical`": Feature(
        {"course.name": "hierarchical", "topology.n": 13, "topology.parameters.edges": 3, "course.edge_rounds": 2}
    ),
    "`ditto`": Feature({"course.name": "ditto"}, "personal"),
    "`dpsgd`": Feature({"course.name": "dpsgd"}),
    "`choco`": Feature({"course.name": "choco"}),
    "server optimizer": Feature({"course.server_optimizer": "adam"}),
    "elected leader": Feature({"course.coordinator": "elect"}, "LeaderElected"),
    "open course": Feature(
        {"topology.open": True, "topology.least": 10}, "ClientJoined NeighboursChanged VotersChanged"
    ),
    "sampled clients": Feature({"course.fraction": 0.75, "topology.n": 13}),
    "masked sums": Feature(
        {"course.privacy": "secagg"}, "traffic", {"course.privacy": "secagg-hood", "topology.family": "full"}
    ),
    "DP-SGD": Feature({**_NOISE, "privacy.mode": "ldp", "privacy.unit": "example", "privacy.noise_multiplier": 0.5}),
    "central noise": Feature({**_NOISE, "privacy.mode": "cdp"}),
    "distributed noise": Feature({**_NOISE, "privacy.mode": "ddp", "course.privacy": "secagg"}),
    "compression": Feature({"compress.up.select": "random-k", "compress.up.fraction": 0.5}),
    "robust rule": Feature(_ROBUST),
    "clients' metrics": Feature({"course.evaluate": "both"}, "metrics"),
    "early stopping": Feature({"course.target_accuracy": 0.5}, "rounds"),
}
_BASE = {"course.name": "fedavg", "course.rounds": 12, "topology.n": 10, "train.lr": 0.5, "partition.holdout": 0.2}


def tables(*names: str, **more: Any) -> dict[str, Any] | None:
    """The course with these features. None: they are alternatives for one setting."""
    chosen = chosen_settings(*names)
    return None if chosen is None else nested(_BASE | chosen | more)


def chosen_settings(*names: str) -> dict[str, Any] | None:
    """The settings of these features. None: they are alternatives for one setting."""
    chosen: dict[str, Any] = {}
    for feature in (FEATURES[name] for name in names):
        own = (feature.in_gossip if {"`dpsgd`", "`choco`"} & set(names) else None) or feature.settings
        if any(chosen.setdefault(name, value) != value for name, value in own.items()):
            return None
    if chosen.get("course.privacy") == "secagg" and "robust rule" in names:
        chosen["course.robust.groups"] = 3
    return chosen


def nested(settings: dict[str, Any]) -> dict[str, Any]:
    """The tables of a course file with these settings."""
    found: dict[str, Any] = {}
    for name, value in settings.items():
        *path, last = name.split(".")
        table = found
        for part in path:
            table = table.setdefault(part, {})
        table[last] = value
    return found


def refusal(*names: str, **more: Any) -> str:
    """The message for a course with these features; empty if it is accepted."""
    try:
        from_mapping(tables(*names, **more))
    except ConfigError as error:
        return str(error)
    return ""
