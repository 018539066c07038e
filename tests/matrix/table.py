"""The courses of the whole matrix, and of the test of checkpoints. Each algorithm of the catalogue is among them."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import ALGORITHMS as KNOWN
from p2pfl.course.config import from_mapping
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.algorithm import Algorithm

__all__ = ["ALGORITHMS", "Line", "prepared", "tables_of"]

Tables = dict[str, dict[str, Any]]


class Line(NamedTuple):
    """A course. `in_step`: whether all nodes play the same rounds, so that its models do not depend on who is fast."""

    family: str
    n: int
    course: Mapping[str, Any] = {}
    more: Mapping[str, Mapping[str, Any]] = {}
    in_step: bool = True


UP = {"compress": {"up": {"select": "low-rank", "values": "sign"}}}
BOTH = {"compress": {"up": {"select": "low-rank", "values": "sign"}, "down": {"values": "qsgd"}}}
PACKED = {"compress": {way: {"values": "uniform", "entropy": "zlib"} for way in ("up", "down")}}
UNEQUAL = {"devices": {"spread": 1.0}}
COLUMNS = {
    "data": {"source": "breast-cancer", "subsample": 0.2, "standardise": True},
    "partition": {"scheme": "columns"},
    "train": {"lr": TrainSpec().lr},
}
CONTRASTIVE = {"data": {"task": "contrastive", "augment": ["noise"], "temperature": 0.5}, "train": {"lr": 0.02}}
GRAPH = {"data": {"source": "polblogs"}, "model": {"name": "sage", "hidden": [8]}}
QUICK = {"key_bits": 256, "insecure_keys": True}

# Name, and after a comma what is special about it. Others are played with their defaults.
_SPECIAL: Mapping[str, Line] = {
    "fedavg": Line("star", 4, {"keep": "best"}),
    "fedavg, compressed": Line("star", 4, {}, BOTH),
    "fedavg, entropy coded": Line("star", 4, {}, PACKED),
    "fedprox": Line("star", 4, {"stragglers": 0.5}),
    "feddyn": Line("star", 4, {"alpha": 0.1}),
    "fedopt": Line("star", 4, {"server_optimizer": "yogi"}),
    "fedopt, a part stays": Line("star", 4, {"private": ["1.bias"], "evaluate": "clients"}),
    "fedavgm": Line("star", 4, {"server_lr": 0.5}),
    "fednova, unequal work": Line("star", 4, {}, {"nodes": {"2": {"train": {"epochs": 2}}}}),
    "fedprox, within seconds": Line("star", 4, {}, {"train": {"epochs": 3, "within_seconds": 0.5}}, in_step=False),
    "fedswa": Line("star", 4, {"swa_start": 0.3}),
    "fedbuff": Line("star", 4, {"goal": 2, "sampler": "grouped"}, UNEQUAL, in_step=False),
    "fedasync": Line("star", 4, {}, UNEQUAL, in_step=False),
    "fedbn": Line("star", 4, {"private": ["1.bias"]}),
    "feddf": Line("star", 4, {}, {"data": {"public": 0.2}}),
    "fedmd": Line("star", 4, {}, {"data": {"public": 0.2}}),
    "fedex": Line("star", 4, {}, {"partition": {"holdout": 0.2}}),
    "fedgc": Line("star", 4, {"projections": 4}, CONTRASTIVE),
    "fts": Line("star", 4, {"alone": 1}, {"partition": {"holdout": 0.2}}),
    "pfedhpo": Line("star", 4, {}, {"partition": {"holdout": 0.2}}),
    "gcfl": Line("star", 5, {"split_after": 1, "settled": 100.0, "apart": 0.0, "window": 2}),
    "fedsage": Line("star", 4, {"generator_rounds": 1, "generator_steps": 1, "hidden": [4], "neighbours": 1}, GRAPH),
    "hierarchical": Line("hierarchy", 7, {}, {"topology": {"parameters": {"edges": 2}}}),
    "dpsgd": Line("one-peer-exponential", 4),
    "dpsgd, private": Line("ring", 4, {"private": ["1.bias"]}),
    "dpsgd, by sums": Line("full", 5, {"privacy": "secagg-hood"}, in_step=False),  # roundings are drawn anew
    "d2": Line("ring", 4),
    "led": Line("ring", 4),
    "gradtrack": Line("ring", 4),
    "qgm": Line("ring", 4),
    "dfedavgm": Line("ring", 4),
    "relaysgd": Line("chain", 4),
    "gossip-diloco": Line("ring", 4),
    "choco": Line("ring", 4, {"restart_every": 3}, UP),
    "deepsqueeze": Line("ring", 4, {}, {"compress": {"up": {"values": "qsgd"}}}),
    "powergossip": Line("ring", 4, {"rank": 2}),
    "jwins": Line("one-peer-exponential", 4),
    "epidemic": Line("full", 4, {"fanout": 2, "wait_seconds": 0.1}, in_step=False),
    "plexus": Line("full", 4, {"sample": 2, "patience_seconds": 0.5, "wait_seconds": 0.3}, in_step=False),
    "teleportation": Line("full", 4, {"sample": 3, "patience_seconds": 0.5, "wait_seconds": 0.3}, in_step=False),
    "pushsum": Line("exponential", 5),
    "gossip-learning": Line("full", 4, {"account": "randomized", "period_seconds": 0.1}, UNEQUAL, in_step=False),
    "pens": Line(
        "full", 4, {"selection_rounds": 2, "candidates": 2, "best": 1, "wait_seconds": 0.1}, UNEQUAL, in_step=False
    ),
    "swift": Line("full", 4, {}, UNEQUAL, in_step=False),  # where nobody begins before all are there
    "adpsgd": Line("ring", 4, {}, UNEQUAL, in_step=False),
    "vertical-logistic": Line("star", 3, {"min_rows": 0, "rows_per_column": 0, **QUICK}, COLUMNS),
    "vertical-boost": Line("star", 3, {"depth": 2, **QUICK}, COLUMNS),
    "vertical-forest": Line("star", 3, {"depth": 2, "send": "bins", **QUICK}, COLUMNS),
}


def _by_default(algorithm: Algorithm) -> Line:
    """A course of an algorithm without a line above: on its own graph, with three learners."""
    return Line(algorithm.family, 4, in_step=algorithm.traits is None or algorithm.traits.rounds)


_OTHERS = [name for name in KNOWN if name not in _SPECIAL and KNOWN[name].has_model]
ALGORITHMS = {**_SPECIAL, **{name: _by_default(KNOWN[name]) for name in _OTHERS}}


def tables_of(name: str, **course: Any) -> Tables:
    """What a course file has to say, with these settings of the course beside its own."""
    family, n, own, more, _ = ALGORITHMS[name]
    tables: Tables = {
        "course": {"name": name.partition(",")[0], **own, **course},
        "topology": {"family": family, "n": n},
        "data": {"subsample": 0.1},
        "train": {"lr": 0.3},
    }
    for table, values in more.items():
        tables[table] = {**tables.get(table, {}), **values}
    return tables


def prepared(name: str, **course: Any) -> Setup:
    """The course, ready to be played."""
    return prepare(from_mapping({"seed": 3, **tables_of(name, **course)}))
