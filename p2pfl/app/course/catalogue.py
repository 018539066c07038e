"""The algorithms that a course file can name: those of p2pfl, and a user's own by import path.

Each is imported at its first use, as all together take half a second. The names alone need no torch.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import TYPE_CHECKING, cast

from p2pfl.learn.import_path import load_instance

if TYPE_CHECKING:
    from p2pfl.rounds.algorithm import Algorithm

__all__ = ["ALGORITHMS", "COURSES", "MODULES"]

MODULES = {
    "fedavg": "server.fedavg",
    "hierarchical": "server.hierarchical",
    "fedbuff": "server.fedbuff",
    "fedasync": "server.fedbuff",
    "fedprox": "server.fedprox",
    "scaffold": "server.scaffold",
    "feddyn": "server.feddyn",
    "fedopt": "server.fedopt",
    "fedavgm": "server.fedopt",
    "diloco": "server.diloco",
    "fednova": "server.fednova",
    "qfedavg": "server.qfedavg",
    "fedswa": "server.fedswa",
    "entropysgd": "server.entropysgd",
    "fedex": "server.fedex",
    "fedbn": "personal.fedper",
    "fedper": "personal.fedper",
    "lgfedavg": "personal.fedper",
    "ditto": "personal.ditto",
    "fedrep": "personal.fedrep",
    "fedbabu": "personal.fedbabu",
    "perfedavg": "personal.perfedavg",
    "ifca": "personal.ifca",
    "fedem": "personal.fedem",
    "fedproto": "personal.fedproto",
    "pfedme": "personal.pfedme",
    "apfl": "personal.apfl",
    "local": "personal.baselines",
    "pooled": "personal.baselines",
    "dpsgd": "gossip.dpsgd",
    "adpsgd": "gossip.adpsgd",
    "pushsum": "gossip.pushsum",
    "d2": "gossip.d2",
    "led": "gossip.led",
    "gradtrack": "gossip.gradtrack",
    "qgm": "gossip.qgm",
    "dfedavgm": "gossip.dfedavgm",
    "gossip-diloco": "gossip.gossip_diloco",
    "epidemic": "gossip.epidemic",
    "gossip-learning": "gossip.gossip_learning",
    "pens": "gossip.pens",
    "swift": "gossip.swift",
    "relaysgd": "gossip.relaysgd",
    "plexus": "gossip.plexus",
    "teleportation": "gossip.teleportation",
    "choco": "gossip.choco",
    "powergossip": "gossip.powergossip",
    "jwins": "gossip.jwins",
    "deepsqueeze": "gossip.deepsqueeze",
    "vertical-logistic": "vertical.logistic",
    "vertical-boost": "vertical.boosting",
}
"""By name, the module in p2pfl/algorithms that has the algorithm as a constant in capitals."""


class _Catalogue(Mapping[str, "Algorithm"]):
    """Algorithms by name. Listing the names imports no algorithm.

    `package.module:NAME` and `./file.py:NAME` name a user's own algorithm. They are not listed. Looking one up runs the
    user's module, so a course from elsewhere must have passed `refuse_algorithm` before.
    """

    def __getitem__(self, name: str) -> Algorithm:
        if ":" in name:
            from p2pfl.rounds.algorithm import Algorithm, check_declaration  # noqa: PLC0415 - loads torch

            algorithm = load_instance("course.name", name, Algorithm)
            check_declaration(name, algorithm)
            return algorithm
        module = import_module(f"p2pfl.algorithms.{MODULES[name]}")
        return cast("Algorithm", getattr(module, name.upper().replace("-", "_")))

    def __contains__(self, name: object) -> bool:
        return name in MODULES or (isinstance(name, str) and ":" in name)

    def __iter__(self) -> Iterator[str]:
        return iter(MODULES)

    def __len__(self) -> int:
        return len(MODULES)


ALGORITHMS: Mapping[str, Algorithm] = _Catalogue()
"""All algorithms by name."""
COURSES = ALGORITHMS
"""The released name of `ALGORITHMS`."""
