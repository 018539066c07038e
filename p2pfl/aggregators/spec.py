"""The table [course.robust] of a course file, as plain values: the defence against malicious updates."""

from dataclasses import dataclass, replace

from p2pfl.aggregators.own_rule import OwnRule
from p2pfl.aggregators.rules import RULES, rules_where
from p2pfl.bounds import bounded, check_bounds
from p2pfl.errors import require

__all__ = ["RobustSpec"]

_BEFORE = ("nearest-neighbor-mixing", "bucketing", "adaptive-clipping")


@dataclass(frozen=True, slots=True, kw_only=True)
class RobustSpec:
    """The table [course.robust]: a rule that limits the influence of malicious updates."""

    rule: str = "mean"
    """The rule that combines a round's updates, each with the same weight. `mean` gives no protection. `median`,
    `trimmed-mean` and `mean-around-median` treat each coordinate separately; `krum`, `multi-krum`, `bulyan` and
    `spectral` leave out whole updates; `geometric-median`, `centered-clipping` and `norm-bound` limit the influence of
    each update. Gossip has neither of the last two, but `self-centered-clipping`, `nearest` and `balance`, which use
    the distance to the node's own model. Nodes that stream have `norm-bound`, `median` and `trimmed-mean`.
    Or a function of your own: `./mine.py:rule`."""
    byzantine: int = bounded(1, least=0)
    """The number of a round's updates that may be malicious; in gossip, of a node's neighbours. If nodes stream,
    of all nodes."""
    before: tuple[str, ...] = ()
    """Preparations before the rule, in this order: `nearest-neighbor-mixing`, `bucketing`, `adaptive-clipping`. With
    the first, rules withstand much more if sites have unlike data."""
    radius: float = bounded(0.0, least=0)
    """For rules that clip: the largest norm or distance of an update that is not clipped. 0: derived from the round's
    updates."""
    groups: int = bounded(0, least=0)
    """With `course.privacy`, which hides single updates: the number of groups of sites, each of which is summed up
    separately. The rule combines the groups' means, and one malicious site can spoil only one of them."""

    def __post_init__(self) -> None:
        sentence = f"course.robust.rule is {self.rule!r}; it must be one of {', '.join(RULES)}, or ./FILE.py:FUNCTION"
        require(self.rule in RULES or ":" in self.rule, sentence)
        check_bounds(self, "course.robust")
        for name in self.before:
            require(name in _BEFORE, f"course.robust.before has {name!r}; it must be one of {', '.join(_BEFORE)}")
        idle = bool(self.before) and self.rule == "mean"
        require(not idle, "course.robust.before is set, but course.robust.rule is mean; choose another rule")
        idle = self.groups > 0 and self.rule == "mean"
        require(not idle, "course.robust.groups is set, but course.robust.rule is mean; choose another rule")

    @property
    def plain(self) -> bool:
        """Whether the rule is the ordinary mean."""
        return self.rule == "mean"

    @property
    def is_idle(self) -> bool:
        """Whether the table is given, but has no rule."""
        return self.plain and self != RobustSpec()

    @property
    def liars(self) -> int:
        """The number of malicious nodes to withstand: none without a rule."""
        return 0 if self.plain else self.byzantine

    @property
    def own(self) -> OwnRule | None:
        """The rule that an import path names. Getting it imports the user's module. Raises ConfigError."""
        return OwnRule.at(self.rule) if ":" in self.rule else None

    @property
    def by_distance(self) -> bool:
        """Whether the rule judges models by their distance to the node's own."""
        return self.rule in RULES and RULES[self.rule].by_distance

    @property
    def takes_sparse(self) -> bool:
        """Whether the rule keeps an entry that most updates leave out. A user's rule is tried to find that out."""
        own = self.own
        return RULES[self.rule].sparse if own is None else own.takes_sparse(self.byzantine, self.radius)

    def without(self, found: int) -> RobustSpec:
        """The same table after `found` malicious updates have been rejected."""
        return replace(self, byzantine=max(0, self.byzantine - found)) if found else self

    def fewest(self) -> int:
        """The number of updates that the rule needs."""
        if (own := self.own) is not None:
            needed = own.fewest(self.byzantine)
        else:
            row = RULES[self.rule]
            factor, more = row.needs_with_radius if self.radius and row.needs_with_radius else row.needs
            needed = factor * self.byzantine + more
        return 2 * needed - 1 if "bucketing" in self.before else needed

    def check(self, place: str, members: int, whose: str) -> None:
        """Raises ConfigError if the rule is not for this place, or needs more updates than `whose` members."""
        own = self.own
        rules = rules_where(lambda rule: place in rule.places)
        require(
            own is not None or self.rule in rules,
            f"course.robust.rule is {self.rule!r}, which does not work with this algorithm; it must be one of "
            f"{', '.join(rules)}",
        )
        fewest = self.fewest()
        require(
            members >= fewest,
            f"course.robust: {self.rule} against {self.byzantine} needs {fewest} updates, and {whose} {members}; lower "
            "course.robust.byzantine, or choose another rule",
        )
        if own is not None:
            own.attempt(fewest, self.byzantine, self.radius)
