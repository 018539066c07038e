"""The built-in robust rules, each in one row. The tables of conflicts and of idle settings are derived from the rows.

Every course file is read with this module, so importing it must not load torch.
"""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any

from p2pfl.learn.import_path import load_callable

__all__ = ["GOSSIP", "RULES", "SERVER", "STREAMS", "Rule", "function_of", "rules_where"]

SERVER, GOSSIP, STREAMS = "server", "gossip", "streams"
_BOTH = (SERVER, GOSSIP)
_ALL = (SERVER, GOSSIP, STREAMS)


@dataclass(frozen=True, slots=True)
class Rule:
    """The properties of a rule. None that permits something has a default, so a new rule must state each."""

    module: str
    """The module in this package that has a function of the rule's name. It decides how the function is called."""
    needs: tuple[int, int]
    """With (a, b), it needs a * f + b updates to withstand f malicious ones. In gossip, a node's own model counts."""
    places: tuple[str, ...]
    """The places in which it works. For STREAMS, rounds/streaming/combination.py must implement it a second time."""
    _: KW_ONLY
    sparse: bool
    """Whether it keeps an entry that most updates leave out, as with top-k. A vote on each coordinate does not."""
    radius: bool
    """Whether it uses `course.robust.radius`."""
    endless: bool
    """Whether it works without knowing the number of rounds."""
    needs_with_radius: tuple[int, int] | None = None
    """Replaces `needs` if the radius is given, and so does not have to be derived from the updates."""

    @property
    def by_distance(self) -> bool:
        """Whether it judges models by their distance to the node's own."""
        return self.module == "neighbors"


RULES: Mapping[str, Rule] = {
    "mean": Rule("mean", (0, 1), _ALL, sparse=True, radius=False, endless=True),
    "median": Rule("coordinates", (2, 1), _ALL, sparse=False, radius=False, endless=True),
    "trimmed-mean": Rule("coordinates", (2, 1), _ALL, sparse=False, radius=False, endless=True),
    "mean-around-median": Rule("coordinates", (2, 1), _BOTH, sparse=False, radius=False, endless=True),
    "krum": Rule("combinations", (2, 3), _BOTH, sparse=True, radius=False, endless=True),
    "multi-krum": Rule("combinations", (2, 3), _BOTH, sparse=True, radius=False, endless=True),
    "bulyan": Rule("combinations", (4, 3), _BOTH, sparse=False, radius=False, endless=True),
    "geometric-median": Rule("combinations", (2, 1), _BOTH, sparse=True, radius=False, endless=True),
    "spectral": Rule("combinations", (2, 1), _BOTH, sparse=True, radius=False, endless=True),
    "norm-bound": Rule(
        "combinations", (2, 1), (SERVER, STREAMS), sparse=True, radius=True, endless=True, needs_with_radius=(0, 1)
    ),
    "centered-clipping": Rule("combinations", (2, 1), (SERVER,), sparse=True, radius=True, endless=True),
    "self-centered-clipping": Rule("neighbors", (1, 2), (GOSSIP,), sparse=True, radius=True, endless=True),
    "nearest": Rule("neighbors", (2, 1), (GOSSIP,), sparse=True, radius=False, endless=True),
    "balance": Rule("neighbors", (0, 1), (GOSSIP,), sparse=True, radius=True, endless=False),
}


def function_of(name: str) -> Callable[..., Any]:
    """The function of a rule, which loads torch. `mean` and `bulyan` have none: they are computed in several steps."""
    return load_callable("course.robust.rule", f"p2pfl.aggregators.{RULES[name].module}:{name.replace('-', '_')}")


def rules_where(holds: Callable[[Rule], bool]) -> tuple[str, ...]:
    """The names of the rules with a property."""
    return tuple(name for name, rule in RULES.items() if holds(rule))
