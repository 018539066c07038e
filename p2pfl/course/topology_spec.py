"""The table [topology] of a course file."""

from dataclasses import dataclass, field

from p2pfl.crypto.identity import is_peer_id
from p2pfl.data.specs import Option
from p2pfl.errors import require
from p2pfl.terminal.options import Hidden
from p2pfl.topology.families import build
from p2pfl.topology.file import loads
from p2pfl.topology.schedule import Schedule

__all__ = ["TopologySpec"]


@dataclass(frozen=True, slots=True)
class TopologySpec:
    """The table [topology] of a course file: a file, or a family with its parameters."""

    file: str = ""
    """A topology file, or the name of one that is shipped; empty: a family."""
    text: Hidden[str] = ""
    """The content of the topology file. p2pfl fills it in, so that it travels with the course."""
    family: str = ""
    """The family of graphs. Empty: that of the algorithm, such as star for fedavg."""
    n: int = 9
    """The number of nodes, counting the server: a star of three sites has 4."""
    parameters: dict[str, Option] = field(default_factory=dict)
    """Parameters of the family, such as degree or seed."""
    open: bool = False
    """Whether nodes may join and leave at any time. `n` is then no limit: it is the number of parts of a common data
    set, and the number of nodes in a simulation."""
    least: int = 2
    """The number of nodes, with the server, at which an open course begins."""
    degree: int = 6
    """The number of links that each node keeps in an open course of gossip."""
    managers: tuple[str, ...] = ()
    """The peer ids that may invite and remove sites, besides the course's author. `p2pfl id` prints a node's id."""

    def __post_init__(self) -> None:
        for manager in self.managers:
            require(is_peer_id(manager), f"topology.managers has {manager[:60]!r}; give all 52 characters of a peer id")
        require(2 <= self.least <= 10_000, f"topology.least is {self.least}; it must lie in 2 to 10000")
        few = f"topology.least is {self.least}, but topology.n is only {self.n}; raise topology.n"
        require(not self.open or self.least <= self.n, few)
        require(3 <= self.degree <= 20, f"topology.degree is {self.degree}; it must lie in 3 to 20")
        unused = "least" if self.least != 2 else "degree" if self.degree != 6 else ""
        mend = "topology.parameters.degree for a fixed graph" if unused == "degree" else "topology.n"
        require(self.open or not unused, f"topology.{unused} needs topology.open = true; set that, or use {mend}")
        fixed = next((name for name in ("file", "parameters", "family") if getattr(self, name)), "")
        fixed = "" if (fixed, self.family) == ("family", "star") else fixed  # a star can grow
        require(not (self.open and fixed), f"topology.{fixed} is given, but an open course has no fixed graph; omit it")
        other = "family" if self.family else "parameters" if self.parameters else ""
        sentence = f"topology.{other} is given, but the file {self.file!r} defines the topology; leave one of them out"
        require(not (self.file and other), sentence)

    def schedule(self, usual_family: str) -> Schedule:
        """The graphs of a course that is not open. Raises ConfigError."""
        return loads(self.text).schedule if self.file else build(self.family or usual_family, self.n, **self.parameters)
