"""The algorithms that a course file can name: those of p2pfl, and a user's own by import path.

Each is imported at its first use, as all together take half a second. Their names and entries need no torch.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Literal, NamedTuple, cast

from p2pfl.learn.compression.fractions import CHOCO_FRACTIONS, DEEPSQUEEZE_FRACTIONS, DILOCO_FRACTIONS
from p2pfl.learn.import_path import load_instance

if TYPE_CHECKING:
    from p2pfl.rounds.algorithm import Algorithm

__all__ = [
    "ALGORITHMS", "CATALOGUE", "DEFAULT_ALGORITHM", "FLOWER", "AlgorithmEntry", "Family", "Result",
    "entry_of",
]  # fmt: skip

Family = Literal["server", "personal", "gossip", "vertical", "tables", "own"]
Result = Literal[
    "model", "personal models",  # of a training on whole rows
    "linear parts", "tree parts", "relevance",  # of parties with different columns
    "trees", "coefficients", "hazards", "curves", "clusters", "summary",  # of a method on tables
    "unknown",
]  # fmt: skip


class AlgorithmEntry(NamedTuple):
    """The facts about an algorithm that are needed without importing it. A site's privacy decisions rely on them."""

    kind: Family
    module: str  # in the package of its kind; it has the algorithm as a constant in capitals
    result: Result = "model"
    receivers: Literal["usual", "edge", "all"] = "usual"
    """The receivers of an update. `usual`: by its kind, the server, the neighbours or the other parties. `edge`: the
    server above it in a tree. `all`: with some settings, every node."""
    sends: Literal["update", "nothing", "embeddings", "generators"] = "update"
    """`embeddings` and `generators` tell of single rows, and leave besides the update."""
    tunes: bool = False  # whether clients try the training settings of course.over, and always send metrics
    mixes: bool = True  # in gossip: whether its settings derive from MixingSettings
    defended: bool = False  # in gossip: whether its settings derive from DefendedSettings
    no_rule: str = "its steps rely on exact weighted sums of what the neighbours send"
    """In gossip: why it has no table [course.robust], if it has none."""
    audited: bool = False  # whether its messages begin with a whole model or its change, which `p2pfl audit` can read
    noisy: bool = False  # of a method on tables: whether it has a variant with differential privacy
    corrects: bool = False  # whether it adds a term to every gradient
    counts_steps: bool = False  # whether it calculates with the learning rate and the number of local steps
    has_controls: bool = False  # whether the server adds up changes of control variates, which must arrive in full
    fractions: tuple[float, float] = (0.0, 0.0)  # in gossip: what top-k and random-k must send, if more than usual
    compresses_models: bool = False  # in gossip: whether [compress.up] thins out whole models, and not their changes
    no_own_code: str = ""
    """Why it cannot train with a site's own code; empty if it can."""
    revision: int = 1
    """Raise it when its messages or results change. Standing sites refuse a job for another revision."""
    is_personal: bool = False  # in gossip: whether each node's model is made for its own examples
    only_averages: bool = False  # whether a round is known to give just the weighted mean of the trained models
    trains_twice: bool = False  # whether each round also trains a second model, which is never sent
    finds_layers: bool = False  # whether it keeps the module's normalisation layers at each site

    @property
    def path(self) -> str:
        """The dotted name of its module."""
        packages = {"tables": "tables.methods", "vertical": "tables.vertical.methods"}
        return f"p2pfl.{packages.get(self.kind, f'algorithms.{self.kind}')}.{self.module}"

    @property
    def bases(self) -> tuple[str, ...]:
        """The names of the shared settings classes from which its settings derive."""
        gossip = ("GossipSettings", *["MixingSettings"] * self.mixes, *["DefendedSettings"] * self.defended)
        others = {"gossip": gossip, "vertical": ("VerticalSettings",), "tables": ("TableSettings",), "own": ()}
        return others.get(self.kind, ("FedAvgSettings",))

    @property
    def has_label(self) -> bool:
        """Whether it reads `data.label`. A user's own may."""
        return self.result not in ("clusters", "summary")


_BATCHES = "it chooses each batch, and changes the weights between batches"
_FREEZES = "it freezes some layers during a part of the training"
_PUBLIC = "it runs the model on public examples"
_LOSS = "it replaces the loss of the model"
_MEASURES = "it measures the loss on its examples in the middle of a round"
_server = partial(AlgorithmEntry, "server")
_personal = partial(AlgorithmEntry, "personal", result="personal models")
_gossip = partial(AlgorithmEntry, "gossip")
_vertical = partial(AlgorithmEntry, "vertical", no_own_code="its parties train one model together, step by step")
_tables = partial(
    AlgorithmEntry, "tables", no_own_code="it computes on the tables of the sites, and has no local training"
)

CATALOGUE: Mapping[str, AlgorithmEntry] = {
    "fedavg": _server("fedavg", audited=True, only_averages=True),
    "hierarchical": _server("hierarchical", receivers="edge", only_averages=True),
    "fedbuff": _server("fedbuff"),
    "fedasync": _server("fedbuff"),
    "fedprox": _server("fedprox", audited=True, corrects=True),
    "scaffold": _server("scaffold", audited=True, corrects=True, counts_steps=True, has_controls=True),
    "feddyn": _server("feddyn", audited=True, corrects=True),
    "fedopt": _server("fedopt", audited=True),
    "fedavgm": _server("fedopt", audited=True),
    "diloco": _server("diloco", audited=True),
    "fednova": _server("fednova", counts_steps=True),
    "qfedavg": _server("qfedavg", no_own_code=_MEASURES),
    "fedswa": _server("fedswa", audited=True),
    "entropysgd": _server("entropysgd", no_own_code=_BATCHES),
    "flit": _server("flit", no_own_code=_LOSS),
    "fedsage": _server(
        "fedsage", receivers="all", sends="generators", no_own_code="it adds generated nodes to the graph of a site"
    ),
    "fedex": _server("fedex", tunes=True, no_own_code=_MEASURES),
    "pfedhpo": _server("pfedhpo", tunes=True, no_own_code=_MEASURES),
    "feddf": _server("feddf", no_own_code=_PUBLIC),
    "fedgc": _server(
        "fedgc",
        sends="embeddings",
        no_own_code="it adds a term to the loss, and needs the projections of single examples",
    ),
    "fedbn": _personal("fedper", finds_layers=True),
    "fedper": _personal("fedper"),
    "lgfedavg": _personal("fedper"),
    "ditto": _personal("ditto", audited=True, corrects=True, trains_twice=True),
    "fedrep": _personal("fedrep", no_own_code=_FREEZES),
    "fedbabu": _personal("fedbabu", no_own_code=_FREEZES),
    "perfedavg": _personal("perfedavg", no_own_code=_BATCHES),
    "ifca": _personal("ifca", no_own_code="it draws several first models from the module"),
    "gcfl": _personal("gcfl", no_own_code="it measures a gradient after the training"),
    "atc": _personal("atc", no_own_code="it chooses the loss of each round, and calls further methods of the model"),
    "fedem": _personal("fedem", no_own_code=_LOSS),
    "fedproto": _personal("fedproto", no_own_code=_LOSS),
    "fedmd": _personal("fedmd", no_own_code=_PUBLIC),
    "pfedme": _personal("pfedme", no_own_code=_BATCHES),
    "apfl": _personal("apfl", no_own_code=_BATCHES),
    "fts": _personal("fts", receivers="all", tunes=True, no_own_code=_MEASURES),
    "local": _personal("baselines", sends="nothing"),
    "pooled": _personal("baselines", result="model", no_own_code="it trains on the examples of all sites"),
    "dpsgd": _gossip("dpsgd", audited=True, only_averages=True),
    "adpsgd": _gossip("adpsgd", mixes=False, defended=True),
    "pushsum": _gossip(
        "pushsum",
        mixes=False,
        no_rule="its nodes add up shares of mass, and a share that a rule leaves out would be missing from all models",
    ),
    "d2": _gossip("d2"),
    "led": _gossip("led", corrects=True, counts_steps=True),
    "gradtrack": _gossip("gradtrack"),
    "qgm": _gossip("qgm", corrects=True, counts_steps=True),
    "dfedavgm": _gossip("dfedavgm", audited=True),
    "gossip-diloco": _gossip("gossip_diloco", receivers="all", fractions=DILOCO_FRACTIONS),
    "epidemic": _gossip("epidemic", mixes=False, defended=True),
    "gossip-learning": _gossip("gossip_learning", mixes=False, defended=True),
    "pens": _gossip(
        "pens",
        mixes=False,
        is_personal=True,
        no_rule="it chooses its neighbours by the loss of their models instead",
        no_own_code=_MEASURES,
    ),
    "swift": _gossip("swift", mixes=False, defended=True),
    "relaysgd": _gossip("relaysgd"),
    "plexus": _gossip("plexus", mixes=False, no_rule="one node averages for all, and no rule binds that node"),
    "teleportation": _gossip(
        "teleportation", mixes=False, no_rule="one node averages for each position, and no rule binds that node"
    ),
    "choco": _gossip("choco", fractions=CHOCO_FRACTIONS),
    "powergossip": _gossip("powergossip"),
    "jwins": _gossip("jwins"),
    "deepsqueeze": _gossip("deepsqueeze", fractions=DEEPSQUEEZE_FRACTIONS, compresses_models=True),
    "vertical-logistic": _vertical("logistic", "linear parts"),
    "vertical-boost": _vertical("boosting", "tree parts"),
    "vertical-forest": _vertical("forest", "tree parts"),
    "vertical-statistics": _vertical("statistics", "relevance", no_own_code="it trains no model"),
    "boost": _tables("boost", "trees", noisy=True, revision=2),
    "forest": _tables("forest", "trees", revision=2),
    "glm": _tables("glm", "coefficients", noisy=True, revision=2),
    "cox": _tables("cox", "hazards", revision=2),
    "kaplan-meier": _tables("kaplan_meier", "curves", noisy=True, revision=2),
    "kmeans": _tables("kmeans", "clusters", noisy=True, revision=2),
    "statistics": _tables("statistics", "summary", noisy=True, revision=2),
}


DEFAULT_ALGORITHM = "fedavg"
"""The algorithm of a course that names none."""
FLOWER = "flower"
"""The name in the course of a whole Flower app. Its ServerApp is the algorithm."""


def entry_of(name: str) -> AlgorithmEntry:
    """The entry of an algorithm. Any name that p2pfl does not have is of the kind `own`. Nothing is imported."""
    return CATALOGUE.get(name, AlgorithmEntry("own", ""))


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
        module = import_module(CATALOGUE[name].path)
        return cast("Algorithm", getattr(module, name.upper().replace("-", "_")))

    def __contains__(self, name: object) -> bool:
        return name in CATALOGUE or (isinstance(name, str) and ":" in name)

    def __iter__(self) -> Iterator[str]:
        return iter(CATALOGUE)

    def __len__(self) -> int:
        return len(CATALOGUE)


ALGORITHMS: Mapping[str, Algorithm] = _Catalogue()
"""All algorithms by name."""
