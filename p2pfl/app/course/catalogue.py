"""The algorithms that a course file can name: those of p2pfl, and a user's own by import path.

Each is imported at its first use, as all together take half a second. Their names and entries need no torch.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, cast

from p2pfl.learn.import_path import load_instance

if TYPE_CHECKING:
    from p2pfl.rounds.algorithm import Algorithm

__all__ = ["ALGORITHMS", "CATALOGUE", "FLOWER", "AlgorithmEntry", "entry_of", "has_label", "kind_of"]


class AlgorithmEntry(NamedTuple):
    """The facts about an algorithm that are needed without importing it. A site's privacy decisions rely on them."""

    kind: Literal["server", "personal", "gossip", "vertical", "tables", "own"]
    module: str  # in p2pfl/algorithms/<kind>; it has the algorithm as a constant in capitals
    receivers: Literal["usual", "edge", "all"] = "usual"
    """The receivers of an update. `usual`: by its kind, the server, the neighbours or the other parties. `edge`: the
    server above it in a tree. `all`: with some settings, every node."""
    tunes: bool = False  # whether clients try the training settings of course.over, and always send metrics
    mixes: bool = True  # in gossip: whether its settings derive from MixingSettings
    defended: bool = False  # in gossip: whether its settings derive from DefendedSettings
    result: str = ""
    """Of a method on tables: its subclass of `MethodResult`, as "module:Class" in p2pfl/learn/columns."""

    @property
    def bases(self) -> tuple[str, ...]:
        """The names of the shared settings classes from which its settings derive."""
        gossip = ("GossipSettings", *["MixingSettings"] * self.mixes, *["DefendedSettings"] * self.defended)
        others = {"gossip": gossip, "vertical": ("VerticalSettings",), "tables": ("TableSettings",), "own": ()}
        return others.get(self.kind, ("FedAvgSettings",))


CATALOGUE: Mapping[str, AlgorithmEntry] = {
    "fedavg": AlgorithmEntry("server", "fedavg"),
    "hierarchical": AlgorithmEntry("server", "hierarchical", receivers="edge"),
    "fedbuff": AlgorithmEntry("server", "fedbuff"),
    "fedasync": AlgorithmEntry("server", "fedbuff"),
    "fedprox": AlgorithmEntry("server", "fedprox"),
    "scaffold": AlgorithmEntry("server", "scaffold"),
    "feddyn": AlgorithmEntry("server", "feddyn"),
    "fedopt": AlgorithmEntry("server", "fedopt"),
    "fedavgm": AlgorithmEntry("server", "fedopt"),
    "diloco": AlgorithmEntry("server", "diloco"),
    "fednova": AlgorithmEntry("server", "fednova"),
    "qfedavg": AlgorithmEntry("server", "qfedavg"),
    "fedswa": AlgorithmEntry("server", "fedswa"),
    "entropysgd": AlgorithmEntry("server", "entropysgd"),
    "flit": AlgorithmEntry("server", "flit"),
    "fedsage": AlgorithmEntry("server", "fedsage", receivers="all"),
    "fedex": AlgorithmEntry("server", "fedex", tunes=True),
    "pfedhpo": AlgorithmEntry("server", "pfedhpo", tunes=True),
    "feddf": AlgorithmEntry("server", "feddf"),
    "fedgc": AlgorithmEntry("server", "fedgc"),
    "fedbn": AlgorithmEntry("personal", "fedper"),
    "fedper": AlgorithmEntry("personal", "fedper"),
    "lgfedavg": AlgorithmEntry("personal", "fedper"),
    "ditto": AlgorithmEntry("personal", "ditto"),
    "fedrep": AlgorithmEntry("personal", "fedrep"),
    "fedbabu": AlgorithmEntry("personal", "fedbabu"),
    "perfedavg": AlgorithmEntry("personal", "perfedavg"),
    "ifca": AlgorithmEntry("personal", "ifca"),
    "gcfl": AlgorithmEntry("personal", "gcfl"),
    "atc": AlgorithmEntry("personal", "atc"),
    "fedem": AlgorithmEntry("personal", "fedem"),
    "fedproto": AlgorithmEntry("personal", "fedproto"),
    "fedmd": AlgorithmEntry("personal", "fedmd"),
    "pfedme": AlgorithmEntry("personal", "pfedme"),
    "apfl": AlgorithmEntry("personal", "apfl"),
    "fts": AlgorithmEntry("personal", "fts", receivers="all", tunes=True),
    "local": AlgorithmEntry("personal", "baselines"),
    "pooled": AlgorithmEntry("personal", "baselines"),
    "dpsgd": AlgorithmEntry("gossip", "dpsgd"),
    "adpsgd": AlgorithmEntry("gossip", "adpsgd", mixes=False, defended=True),
    "pushsum": AlgorithmEntry("gossip", "pushsum", mixes=False),
    "d2": AlgorithmEntry("gossip", "d2"),
    "led": AlgorithmEntry("gossip", "led"),
    "gradtrack": AlgorithmEntry("gossip", "gradtrack"),
    "qgm": AlgorithmEntry("gossip", "qgm"),
    "dfedavgm": AlgorithmEntry("gossip", "dfedavgm"),
    "gossip-diloco": AlgorithmEntry("gossip", "gossip_diloco", receivers="all"),
    "epidemic": AlgorithmEntry("gossip", "epidemic", mixes=False, defended=True),
    "gossip-learning": AlgorithmEntry("gossip", "gossip_learning", mixes=False, defended=True),
    "pens": AlgorithmEntry("gossip", "pens", mixes=False),
    "swift": AlgorithmEntry("gossip", "swift", mixes=False, defended=True),
    "relaysgd": AlgorithmEntry("gossip", "relaysgd"),
    "plexus": AlgorithmEntry("gossip", "plexus", mixes=False),
    "teleportation": AlgorithmEntry("gossip", "teleportation", mixes=False),
    "choco": AlgorithmEntry("gossip", "choco"),
    "powergossip": AlgorithmEntry("gossip", "powergossip"),
    "jwins": AlgorithmEntry("gossip", "jwins"),
    "deepsqueeze": AlgorithmEntry("gossip", "deepsqueeze"),
    "vertical-logistic": AlgorithmEntry("vertical", "logistic"),
    "vertical-boost": AlgorithmEntry("vertical", "boosting"),
    "vertical-forest": AlgorithmEntry("vertical", "forest"),
    "vertical-statistics": AlgorithmEntry("vertical", "statistics", result="relevance:Relevance"),
    "boost": AlgorithmEntry("tables", "boost", result="tree_model:TreeEnsemble"),
    "forest": AlgorithmEntry("tables", "forest", result="tree_model:TreeEnsemble"),
    "glm": AlgorithmEntry("tables", "glm", result="regression.estimates:GlmResult"),
    "cox": AlgorithmEntry("tables", "cox", result="regression.estimates:CoxResult"),
    "kaplan-meier": AlgorithmEntry("tables", "kaplan_meier", result="regression.survival:SurvivalResult"),
    "kmeans": AlgorithmEntry("tables", "kmeans", result="clusters:Clusters"),
    "statistics": AlgorithmEntry("tables", "statistics", result="described:DescribedColumns"),
}


FLOWER = "flower"
"""The name in the course of a whole Flower app. Its ServerApp is the algorithm."""


def entry_of(name: str) -> AlgorithmEntry:
    """The entry of an algorithm. Any name that p2pfl does not have is of the kind `own`. Nothing is imported."""
    return CATALOGUE.get(name, AlgorithmEntry("own", ""))


def has_label(name: str) -> bool:
    """Whether an algorithm reads `data.label`. A user's own may."""
    return name not in ("kmeans", "statistics")


def kind_of(settings: Mapping[str, Any]) -> str:
    """The kind of the algorithm with this table [course]. A user's method on tables is known by its settings."""
    name = settings.get("name")
    kind = entry_of(name).kind if isinstance(name, str) else "own"
    of_tables = {"min_rows", "privacy", "server_trains"} <= settings.keys() and "fraction" not in settings
    return "tables" if kind == "own" and of_tables else kind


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
        module = import_module(f"p2pfl.algorithms.{CATALOGUE[name].kind}.{CATALOGUE[name].module}")
        return cast("Algorithm", getattr(module, name.upper().replace("-", "_")))

    def __contains__(self, name: object) -> bool:
        return name in CATALOGUE or (isinstance(name, str) and ":" in name)

    def __iter__(self) -> Iterator[str]:
        return iter(CATALOGUE)

    def __len__(self) -> int:
        return len(CATALOGUE)


ALGORITHMS: Mapping[str, Algorithm] = _Catalogue()
"""All algorithms by name."""
