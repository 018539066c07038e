"""The tables of the walk through all settings: a small course of each kind, and another value for each setting."""

from dataclasses import fields, is_dataclass

from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config

_COMMON = {"data.source": "rows.csv", "topology.n": 4}
_TRAINS = {**_COMMON, "course.rounds": 2, "model.hidden": [4], "train.batch_size": 16}
KINDS = {
    "server": {**_TRAINS, "course.name": "fedavg"},
    "asynchronous": {**_TRAINS, "course.name": "fedbuff", "course.goal": 2},
    "elected": {**_TRAINS, "course.name": "fedavg", "course.coordinator": "elect"},
    "hierarchy": {**_TRAINS, "course.name": "hierarchical", "topology.n": 7},
    "gossip": {**_TRAINS, "course.name": "dpsgd"},
    "tables": {**_COMMON, "course.name": "glm", "course.privacy": "plain", "data.label": "c"},
    "vertical": {
        **_COMMON, "course.name": "vertical-boost", "course.rounds": 2, "topology.n": 2, "partition.scheme": "columns",
        "course.key_bits": 512, "course.insecure_keys": True, "course.depth": 2, "course.bins": 4,
    },
}  # fmt: skip

_CODEC = {"select": "top-k", "fraction": 0.5, "rank": 1, "values": "float16", "bits": 4, "bucket": 8, "entropy": "zlib"}
_VALUES = {
    "course": {
        "rounds": 1, "round_seconds": 5.0, "fraction": 0.3, "sampler": "power-of-choice", "favour": "slow",
        "candidates": 1.0, "groups": 1, "ask": ["speed"], "over_selection": 1.0, "quorum": 0.3,
        "deadline_seconds": 0.01, "deadline": "adaptive", "grace_seconds": 5.0, "rejoin_seconds": 0.0,
        "exclude_after": 1, "most_examples": 5, "weights": ("equal", "examples"), "coordinator": ("elect", "fixed"),
        "hosts_may_set": ["lr"], "min_clients": 1, "evaluate": "none", "evaluate_every": 2, "unseen": 0.3,
        "finetune_epochs": 1, "finetune_lr": 0.5, "finetune_reset": ["*bias"], "patience": 1, "target_accuracy": 0.01,
        "target": 9.0, "keep": "best", "best_by": "loss", "best_is": "highest", "privacy": "secagg",
        "server_optimizer": "adam", "server_lr": 0.5, "server_schedule": "cosine", "server_schedule_rounds": 1,
        "server_schedule_factor": 0.5, "server_momentum": 0.5, "server_beta2": 0.5, "server_tau": 0.1,
        "concurrency": 1, "discount": "constant", "discount_a": 2.0, "discount_b": 0.0, "staleness_tolerance": 0,
        "goal": 3, "time_seconds": 0.01, "broadcast": "after_aggregating", "edge_rounds": 2, "evaluators": 1,
        "finish": "agree", "finish_seconds": 0.001, "private": ["*bias"], "order": "combine", "missing": "renormalise",
        "personal": "ditto", "pull": 1.0, "personal_epochs": 2, "min_rows": 45, "event": "0", "formula": "c ~ a",
        "l2": 5.0, "family": "poisson", "weight": "site", "offset": "site", "errors": "robust", "rows": 60,
        "key_bits": 768, "label_epsilon": 1.0, "depth": 1, "bins": 3, "send": "bins", "column_epsilon": 1.0,
        "lr": 0.5, "min_child_weight": 9.0, "loss": "absolute",
    },
    "course.secagg": {
        "bits": 12, "clip": 0.01, "most_loss": 0.1, "most_examples": 5, "adversaries": 0.8, "dropouts": 0.4,
        "colluders": 3, "window": 1,
    },
    "course.robust": {"rule": "median", "byzantine": 0, "before": ["adaptive-clipping"], "radius": 0.001, "groups": 3},
    "course.select": {"iv": 0.5, "correlation": 0.05, "variance": 0.5},
    "topology": {
        "file": "graph.toml", "family": "chain", "n": 5, "parameters": {"degree": 3}, "least": 4, "degree": 3,
    },
    "data": {
        "source": "other.csv", "test_share": 0.4, "subsample": 0.7, "min_group": 20, "label": "flag", "group": "site",
        "drop": ["a"], "text": "colour", "tokenizer": "./absent", "task": "regression", "labels": ["1", "0"],
        "categories": {"flag": ["1", "0"]}, "missing": "drop", "missing_values": ["red"],
        "names": ["a", "b", "c", "flag", "colour", "site", "label"], "decimal": ",", "standardise": True,
        "negatives": 1, "window": 8, "image_size": [8, 8], "hops": 1, "dates": "day-first", "prepare": "alone",
        "ranges": {"a": [-1, 1]}, "files": ["rows.csv", "other.csv", "rows.csv"], "augment": ["noise"],
        "collate": "torch.utils.data:default_collate", "temperature": 0.5, "train_per_class": 30, "smiles": "colour",
        "targets": ["flag", "label"], "public": 0.2, "time": "site", "person": "b", "transform": {"a": "bins"},
        "timeline": "b", "test_from": "0.5", "calendar": ["day"], "where": "a > -1", "derive": {"d": "a + b"},
        "use": ["b", "flag"], "image_range": [0, 9],
    },
    "partition": {
        "scheme": "lognormal", "columns": {"1": ["a"]}, "edges": "sums", "alpha": 5.0, "classes_per_client": 1,
        "examples_per_client": 9, "sigma": 0.1, "exponent": 0.2, "min_examples": 22, "holdout": 0.3, "shift": "noise",
        "shift_strength": 2.0, "concepts": 2, "drift_rounds": 1, "overlap": 0.2, "drop_edges": 0.5, "by": "group",
        "id_share": 0.6,
    },
    "model": {
        "name": "logistic", "hidden": [3], "parameters": {"hidden": [2]}, "start": "start.safetensors",
        "loss": "torch.nn.functional:multi_margin_loss", "wire": "bfloat16",
    },
    "train": {
        "epochs": 2, "steps": 1, "batch_size": 8, "lr": 0.2, "schedule": "cosine", "schedule_rounds": 1,
        "schedule_factor": 0.5, "momentum": 0.5, "weight_decay": 0.1, "proximal": 1.0, "repeat": 2, "follow": 0.5,
        "clip": 0.01, "label_smoothing": 0.2, "accumulate": 2, "sam_rho": 0.1, "within_seconds": 0.001,
        "function": f"{__name__}:halved", "optimizer": "Adam", "optimizer_parameters": {"eps": 0.1},
        "precision": "bfloat16", "warmup_rounds": 2, "neighbours": [2, 2],
    },
    "metrics": {"own": ["calibration"], "clients": ["fairness"], "groups": {"some": [3]}},
    "compress.up": {**_CODEC, "memory": "ef21"},
    "compress.down": _CODEC,
    "privacy": {
        "mode": "ldp", "clip": 0.01, "noise_multiplier": 0.5, "epsilon": 3.0, "delta": 0.001, "epsilon_max": 0.1,
        "participations": 1, "adjacency": "replace-one", "mechanism": "tree", "quantile": 0.5, "correlated": 2.0,
        "colluders": 2, "unit": "example",
    },
    "attack": {
        "name": "scale", "seats": [3, 2], "strength": 3.0, "knowledge": "all", "target": 1, "share": 0.9,
        "lies": ["rounds"], "trigger": "blend", "examples": "rare.npz", "radius": 0.001, "every": 2, "only_round": 2,
    },
    "network": {
        "latency_ms": 5.0, "latency_spread": 1.0, "jitter": 0.5, "uplink_mbps": 1.0, "downlink_mbps": 1.0,
        "bandwidth_spread": 1.0, "coordinator_mbps": 1.0, "loss_every_seconds": 5.0,
    },
    "devices": {
        "examples_per_second": 100.0, "spread": 1.0, "measured": [100.0], "stragglers": 0.5, "straggler_factor": 3.0,
        "coordinator_examples_per_second": 100.0,
    },
    "availability": {
        "online_seconds": 9.0, "offline_seconds": 30.0, "day_swing": 0.9, "start_hour": 14.0, "trace": "away.csv",
        "replaced": 0.3, "split": 0.5,
    },
}  # fmt: skip
VALUES = {f"{table}.{name}": value for table, values in _VALUES.items() for name, value in values.items()}
"""Another value for each setting that is not true or false. Of a tuple, the first one that the course does not have."""
VALUES |= {"seed": 1, "nodes": {"3": {"train": {"lr": 0.5}}}}
OF_KIND = {"gossip": {"secagg": "secagg-hood"}, "tables": {"secagg": "masked"}}
"""The words that a kind has in place of the usual ones."""


def _each(table, names, others):
    return {f"{table}.{name}": others for name in names.split()}


_FEW = {"course.fraction": 0.3, "course.rounds": 4, "devices.spread": 1.0}
_NOISE = {"privacy.mode": "ldp", "privacy.epsilon": 50.0, "privacy.deterministic_noise": True}
_ATTACK = {"attack.name": "sign-flip", "attack.seats": [3]}
_BACKDOOR = {**_ATTACK, "attack.name": "backdoor"}
_AWAY = {"availability.online_seconds": 20.0, "availability.offline_seconds": 15.0}
_STILL = {"train.lr": 1e-4, "course.rounds": 3}
COMPANIONS = {
    "course.sampler": _FEW,
    "course.over_selection": _FEW,
    **_each("course", "favour ask", {**_FEW, "course.rounds": 8, "course.sampler": "responsiveness"}),
    "course.candidates": {**_FEW, "course.sampler": "power-of-choice"},
    "course.groups": {**_FEW, "course.sampler": "grouped"},
    "course.deadline": {"course.deadline_seconds": 0.03, "course.min_clients": 2},
    "course.grace_seconds": {"course.quorum": 0.3, "devices.spread": 1.0},
    "course.unseen": {"course.evaluate": "both"},
    **_each("course", "finetune_lr finetune_reset", {"course.finetune_epochs": 1}),
    "course.target": {"course.best_by": "loss"},
    **_each("course", "server_lr server_schedule server_momentum server_nesterov", {"course.server_optimizer": "sgd"}),
    **_each("course", "server_beta2 server_tau", {"course.server_optimizer": "adam"}),
    **_each(
        "course",
        "server_schedule_rounds server_schedule_factor",
        {"course.server_optimizer": "sgd", "course.server_schedule": "cosine"},
    ),
    "course.discount_b": {"course.discount": "hinge"},
    "course.finish_seconds": {"course.finish": "agree"},
    **_each("course", "pull personal_epochs", {"course.personal": "ditto"}),
    "course.column_epsilon": {
        "course.send": "bins",
        "data.use": ["a", "b"],
        "data.ranges": {"a": [-3, 3], "b": [-3, 3]},
    },
    "course.family": {"data.label": "site"},
    "course.loss": {"data.task": "regression"},
    "course.event": {"data.label": "label"},
    "course.secagg": {"course.privacy": "secagg"},
    "course.secagg.adversaries": {"course.privacy": "secagg", "topology.n": 7},
    **_each("course.robust", "byzantine before groups", {"course.robust.rule": "trimmed-mean"}),
    "course.robust.radius": {"course.robust.rule": "norm-bound"},
    **_each("topology", "least degree", {"topology.open": True}),
    "data.min_group": {"data.group": "site"},
    "data.files": {"partition.scheme": "own", "data.source": "digits"},
    "data.test_from": {"data.timeline": "b"},
    "data.calendar": {"data.source": "dated.csv", "data.dates": "day-first"},
    **_each("partition", "alpha by", {"partition.scheme": "dirichlet", "data.group": "site"}),
    "partition.classes_per_client": {"partition.scheme": "classes"},
    "partition.examples_per_client": {"partition.scheme": "bootstrap"},
    "partition.id_share": {"partition.scheme": "natural", "data.group": "site"},
    "partition.sigma": {"partition.scheme": "lognormal"},
    "partition.exponent": {"partition.scheme": "power"},
    **_each("partition", "shift shift_strength", {"partition.shift": "scale", "partition.shift_strength": 1.0}),
    "partition.drift_rounds": {"partition.concepts": 2},
    **_each("model", "name parameters", {"model.hidden": []}),
    **_each("train", "schedule_rounds schedule_factor", {"train.schedule": "cosine"}),
    "train.follow": {"train.proximal": 1.0},
    "train.sam_adaptive": {"train.sam_rho": 0.1},
    "train.optimizer_parameters": {"train.optimizer": "Adam"},
    "metrics.clients": {"course.evaluate": "both"},
    "metrics.groups": {"course.evaluate": "both", "metrics.clients": ["groups"], "metrics.groups": {"one": [3]}},
    **{
        f"compress.{way}.{name}": {f"compress.{way}.{other}": value, "model.hidden": [16]}
        for way in ("up", "down")
        for names, other, value in (
            ("fraction feedback memory", "select", "top-k"),
            ("rank", "select", "low-rank"),
            ("bits bucket", "values", "uniform"),
        )
        for name in names.split()
    },
    "privacy": _NOISE,
    "privacy.unit": {**_NOISE, "data.drop": ["colour"], "data.labels": ["0", "1"]},
    "privacy.noise_multiplier": {**_NOISE, "privacy.epsilon": 0.0, "privacy.noise_multiplier": 0.1},
    **_each("privacy", "mode mechanism quantile", {**_NOISE, "privacy.mode": "cdp"}),
    **_each("privacy", "correlated colluders", {**_NOISE, "privacy.mode": "decor", "topology.family": "full"}),
    "attack": _ATTACK,
    "attack.knowledge": {**_ATTACK, "attack.name": "ipm"},
    **_each("attack", "target share trigger radius", {**_BACKDOOR, "data.source": "digits", "data.subsample": 0.1}),
    "attack.examples": _BACKDOOR,
    "devices.straggler_factor": {"devices.stragglers": 0.5},
    **_each("availability", "online_seconds offline_seconds day_swing", _AWAY),
    "availability.start_hour": {**_AWAY, "availability.day_swing": 0.9},
    **_each("availability", "replaced split", {"topology.open": True, "course.rounds": 4}),
}
"""The settings with which a setting, or each one of a table, acts. It is tried both with and without them."""

OCCASIONS = {
    "course.rejoin_seconds": {"availability.trace": "away.csv", "course.rounds": 4},
    "course.min_clients": {"network.latency_spread": 2.0, "availability.trace": "late.csv"},
    "course.missing": {"attack.name": "nan", "attack.seats": [3]},
    "course.exclude_after": {"attack.name": "nan", "attack.seats": [3], "course.rounds": 3},
    **_each("course", "patience keep", _STILL),
    "partition.consistent": {"partition.holdout": 0.3, "course.evaluate": "both"},
    "course.best_by": {**_STILL, "course.keep": "best"},
    "course.best_is": {"course.keep": "best", "course.best_by": "loss"},
    "course.broadcast": {"devices.spread": 1.0, "course.concurrency": 2, "course.rounds": 4},
    "network.loss_every_seconds": {"devices.examples_per_second": 20.0},
    "course.weights": {"partition.scheme": "power"},
    "partition.min_examples": {"partition.scheme": "power"},
    "data.missing": {"data.missing_values": ["red"]},
    "data.dates": {"data.source": "dated.csv", "data.dates": "month-first"},
}
"""The faults or data that a setting waits for. It is tried only with them."""

_MASKS = [f"course.secagg.{name}" for name in (*_VALUES["course.secagg"], "packed")]
IN_KIND = {
    **{("gossip", name): {"topology.family": "full"} for name in _MASKS},
    **{("hierarchy", name): {"topology.n": 13} for name in (*_MASKS, "course.privacy")},
    ("asynchronous", "course.sampler"): {"course.concurrency": 1, "course.rounds": 4},
    ("hierarchy", "course.favour"): {"topology.n": 13, "devices.examples_per_second": 50.0},
    ("vertical", "topology.family"): {"topology.n": 3},
    ("vertical", "data.dates"): {"data.use": ["day", "flag"]},
    ("vertical", "availability.online_seconds"): {"network.latency_ms": 200.0},
    **{(kind, "network.loss_every_seconds"): {"network.uplink_mbps": 0.01} for kind in ("tables", "vertical")},
    ("tables", "data.task"): {"data.label": "label"},
    ("tables", "partition.min_examples"): {"partition.exponent": 3.0},
}
"""Further occasions, which only one kind needs."""

EXCEPTIONS = {
    "course.name": "it chooses the kind",
    "topology.text": "p2pfl fills it in from topology.file",
    "course.short_noise": "it saves real time, and ciphertexts keep their size",
    "course.secagg.window": "it only decides which graphs are refused; see tests/rounds/secure/test_neighbourhood.py",
    "topology.open": "all nodes of a simulation are there from the start",
    "topology.least": "the same",
    "data.prepare": "it is about sites with files of their own",
    "metrics.pooled": "it acts in the verdict, after the run",
    ("gossip", "network.coordinator_mbps"): "profiles set it for all kinds, and this one has no node without data",
    ("gossip", "devices.coordinator_examples_per_second"): "the same",
    ("vertical", "network.coordinator_mbps"): "the same",
    ("vertical", "devices.coordinator_examples_per_second"): "the same",
    ("tables", "course.rejoin_seconds"): "it waits only for a site that is lost after its last answer",
    "model.scores": "it needs a model with several outputs; see tests/learn/tasks/test_scores.py",
    "train.tier": "all tiers give the same model",
    "train.limit_seconds": "it counts real time",
    **dict.fromkeys(("course.hosts_may_set", "topology.managers", "train.checkpoint_seconds"), "only hosts use it"),
    "data.reading": "tests/releases has the runs that need it",
}
"""The reason why the walk cannot see the effect of a setting, or of a setting in one kind."""


def halved(params):
    return params / 2, 1, 0.0


def defaults(kind):
    """Each setting of a kind of course, by its full name, with its default."""
    return dict(_flattened(Config(ALGORITHMS[KINDS[kind]["course.name"]].settings())))


def _flattened(table, prefix=""):
    for field in fields(table):
        value = getattr(table, field.name)
        if is_dataclass(value):
            yield from _flattened(value, f"{prefix}{field.name}.")
        else:
            yield prefix + field.name, value
