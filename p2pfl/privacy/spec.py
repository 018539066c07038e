"""The table [privacy] of a course file: differential privacy."""

import math
from dataclasses import dataclass, fields
from typing import Literal

from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import require

__all__ = [
    "COORDINATED", "DELTA", "GOSSIPING", "LARGE_DELTA", "NO_GUARANTEE", "UNCOVERED", "WEAK_EPSILON", "PrivacySpec",
]  # fmt: skip

WEAK_EPSILON = 100.0
"""Noise that leaves a run with a larger epsilon than this counts as none."""
DELTA = 1e-5
"""The default delta, whatever the number of nodes."""

COORDINATED = ("cdp", "ldp", "ddp")
"""The modes for algorithms with a server."""
GOSSIPING = ("ldp", "decor")
"""The modes for gossip."""
_ADJACENCY = {"zero-out": 1.0, "replace-one": 2.0}
_LEAST, _MOST = 1e-12, 1e12  # limits for clip and noise: their squares are still ordinary floats
LARGE_DELTA = 1e-3  # above this delta, an epsilon means little
NO_GUARANTEE = "in a simulation, batches and noise follow from the seed, so this model has no privacy guarantee"
UNCOVERED = "uncovered.txt"  # in a run's folder, since a restart does not undo what the model has learnt


@dataclass(frozen=True, slots=True)
class PrivacySpec:
    """The table [privacy]: limits what others can learn about one node with all its data, or about one example.

    No amplification by sampling of nodes is claimed, because peers can see which nodes take part.
    """

    mode: Literal["plain", "cdp", "ldp", "ddp", "decor"] = "plain"
    """`plain`: no noise. `cdp`: the server, which is trusted, adds noise to the sum of clipped updates. `ldp`: each
    node adds noise to its own update. `ddp`: each site adds a share of the noise to a masked sum (secure aggregation,
    course.privacy), and the server sees nothing else; it protects as long as no more sites collude with the server
    than course.secagg.adversaries allows for, or one if that is less; a server that trains is one of them. `decor`: in
    gossip, noise that cancels between neighbours, plus a little more; it protects against `colluders` nodes that see
    all messages. Methods on tables have `ddp` for masked sums, and `ldp`."""
    clip: float = 1.0
    """The largest L2 norm of a whole update; the initial one if `quantile` adapts it. With `unit = "example"`, of one
    example's gradient."""
    noise_multiplier: float = bounded(0.0, least=0, below=math.inf)
    """Standard deviation of the noise, as a multiple of clip. Set either this or epsilon."""
    epsilon: float = bounded(0.0, least=0, below=math.inf)
    """The epsilon for all rounds together. The noise multiplier follows from it."""
    delta: float = bounded(0.0, least=0, below=1)
    """The delta for every epsilon. 0: 1e-5, or 1 / n^1.1 if that is smaller, for n nodes with data."""
    epsilon_max: float = bounded(0.0, least=0, below=math.inf)
    """The largest epsilon of a node or a server, over all runs with the same data. It releases nothing that would
    exceed it. 0: no limit."""
    participations: int = bounded(0, least=0, below=math.inf)
    """The largest number of rounds that a site takes part in. It rejects further ones. 0: no limit."""
    adjacency: Literal["zero-out", "replace-one"] = "zero-out"
    """The change that must stay hidden. `zero-out`: a node's update is replaced by zero; `replace-one`: by any other
    update, which needs twice the noise."""
    mechanism: Literal["independent", "tree"] = "independent"
    """With `cdp`: new noise for each round (`independent`), or noise from the nodes of a binary tree over the rounds
    (`tree`), which is better if each site takes part in few of many rounds."""
    quantile: float = bounded(0.0, least=0, below=1)
    """With `cdp`: adapts clip so that this share of the updates, such as 0.5, is not clipped. 0: clip is fixed."""
    correlated: float = bounded(10.0, least=0, below=math.inf)
    """With `decor`: standard deviation of the noise that cancels, as a multiple of the other noise."""
    colluders: int = bounded(1, least=0, below=math.inf)
    """With `decor`: the number of other nodes that may see all messages and share all they know. 0 counts as 1, because
    every neighbour knows the noise that it shares. With `ddp` on tables: the sites whose noise does not count."""
    deterministic_noise: bool = False
    """For tests only: the noise follows from the seed, and protects nobody. Hosts reject it."""
    unit: Literal["node", "example"] = "node"
    """The thing that epsilon protects. `node`: a node with all its data (client-level differential privacy). `example`:
    each example, or each person of data.person (record-level differential privacy), by DP-SGD or in the sums of a
    table; it needs far less noise, and works with `ldp` and `ddp`."""

    def __post_init__(self) -> None:
        check_bounds(self, "privacy")
        for name in ("clip", "noise_multiplier", "correlated"):
            value = getattr(self, name)
            fits = _LEAST <= value <= _MOST or (value == 0 and name != "clip")
            require(fits, f"privacy.{name} is {value}; it must lie between {_LEAST:g} and {_MOST:g}")
        if self.plain:
            given = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
            require(not given, f"privacy.{', privacy.'.join(given)} is set, but privacy.mode is 'plain'; set the mode")
            return
        either = (self.noise_multiplier > 0) != (self.epsilon > 0)
        require(either, f"privacy.mode is {self.mode!r}; set either privacy.noise_multiplier or privacy.epsilon")
        for name, is_set in (("mechanism", self.mechanism == "tree"), ("quantile", self.quantile > 0)):
            only = f"privacy.{name} is {getattr(self, name)!r}, which works only with privacy.mode = 'cdp'"
            require(not is_set or self.mode == "cdp", f"{only}; leave it out")
        both = self.mechanism == "tree" and self.quantile
        require(not both, "privacy.quantile does not work with privacy.mechanism = 'tree'; set it to 0")
        if self.per_example:
            modes = f"privacy.unit is 'example', which does not work with privacy.mode = {self.mode!r}"
            require(self.mode in ("ldp", "ddp"), f"{modes}; use 'ldp' or 'ddp'")
            added = "privacy.unit is 'example', which hides whether an example is there; leave out privacy.adjacency"
            require(self.adjacency == "zero-out", added)

    @property
    def per_example(self) -> bool:
        """Whether epsilon protects single examples, by DP-SGD."""
        return self.unit == "example"

    @property
    def in_steps(self) -> bool:
        """Whether all noise is added in the steps of local training, so that updates are treated like plain ones."""
        return self.per_example and self.mode == "ldp"

    @property
    def plain(self) -> bool:
        """Whether there is no differential privacy."""
        return self.mode == "plain"

    @property
    def coalition(self) -> int:
        """The number of colluding nodes that `decor` protects against."""
        return max(1, self.colluders)

    def delta_of(self, nodes: int) -> float:
        """The delta for a course in which `nodes` nodes hold data."""
        return self.delta or min(DELTA, nodes**-1.1)

    @property
    def notes(self) -> list[str]:
        """Notes for users whose settings promise less than they seem to."""
        notes = []
        if self.delta > LARGE_DELTA:
            rest = "with that probability epsilon may not hold at all; use 1e-5"
            notes.append(f"privacy.delta is {self.delta:g}, and {rest}")
        if self.mode == "cdp":
            notes.append("privacy.mode is cdp: the server sees updates without noise, and no epsilon limits it")
        return notes

    @property
    def sensitivity(self) -> float:
        """The largest change of the sum of updates by one node, as a multiple of clip."""
        return _ADJACENCY[self.adjacency]
