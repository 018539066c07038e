"""The policy of a site: its own rules for what leaves it, which no course can change."""

from dataclasses import dataclass, field
from typing import Literal

from p2pfl.errors import require
from p2pfl.privacy.spec import DELTA
from p2pfl.privacy.words import SWITCHES, checked_words
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.text import name_key

__all__ = ["MIN_ROWS", "Policy"]

MIN_ROWS = 10
"""The fewest rows behind anything that leaves a site, unless its policy has another number."""
_LIMITS = ("epsilon_max", "example_epsilon_max")


@dataclass(frozen=True, kw_only=True)
class Policy:
    """The rules of a site. Each is a key of policy.toml and an option of the commands.

    A rule is a field here, and a check in course/policy/rules.py. Its docstring explains it to users. Its metadata have
    an `example` for policy.toml, and may say that the rule is `usual`, so that a new file sets it, or that it is
    `of_data`, so that it cannot be checked in full without the site's data.
    """

    require: Literal["secure-sum", "all-sites", "noise"] | None = field(
        default=None, metadata={"example": "secure-sum", "usual": True}
    )
    """The protection that a course must have. `secure-sum`: updates leave only as part of a sum over at least three
    sites besides the hub, or among peers besides the one that reads it. `all-sites`: the same, and the first sum has
    exactly the hosts that this site lists; only its own operator can leave one out later. `noise`: updates leave only
    with differential privacy, which in a script is RecordNoise; set epsilon_max or example_epsilon_max too."""
    unmasked: bool = field(default=False, metadata={"example": True})
    """Accept a course without secure aggregation, as two sites, a ring, a robust rule or a Flower app need. The server
    or the neighbours then see this site's update. A course that has masks keeps them."""
    may_be_left_out: bool = field(default=False, metadata={"example": True})
    """Let a masked run go on while this site is missing, and let this site join one late. The sums with and without
    it then show the others its update and its weight. Without this consent, the run waits for it."""
    accept: tuple[str, ...] = field(default=(), metadata={"example": ("unequal_sums",)})
    """Harms that this site accepts. It stops before a wrong result or a leak, and that message names the word."""
    min_rows: int | None = field(default=None, metadata={"example": MIN_ROWS, "usual": True, "of_data": True})
    """The fewest distinct rows behind an update, a metric, a mean, or a value of a category that leaves this site. With
    data.person, it counts persons. The default is 10. A script has none, unless it has a policy file."""
    person: str = field(default="", metadata={"example": "patient_id"})
    """The column of this site's table that names the person of each row. min_rows and epsilon then count persons, and
    the column never leaves. A course that does not have it as data.person is refused."""
    single_rows: bool = field(default=False, metadata={"example": True})
    """Accept a course whose totals can show single rows, such as `boost` without noise."""
    columns: tuple[str, ...] = field(default=(), metadata={"example": ("age", "pressure", "diagnosis")})
    """The columns of this site's table that may be used. All others are left out. Without this rule,
    all may be used."""
    values: tuple[str, ...] = field(default=(), metadata={"example": ("diagnosis=ill", "sex=*"), "of_data": True})
    """Values of categories and classes that may leave this site although the course does not list them, as
    COLUMN=VALUE, or COLUMN=* for all of a column. Others leave only if min_rows rows share them, and never in a course
    with noise."""
    code: tuple[str, ...] = field(default=(), metadata={"example": ("my_model:Net",)})
    """Names in a peer's course that this host may run, open or download: import paths such as my_model:Net, and names
    or folders of pretrained models and of `hf:` data sets. The code itself always comes from this host."""
    seeds: Literal["auto", "secret", "course"] = field(default="auto", metadata={"example": "secret"})
    """The seeds of training code. `secret`: only this site knows them, which noise of the code's own needs. `course`:
    they follow from the course, so a run equals its simulation. `auto`: secret for --fit and --flower,
    unless train.function names the same code."""
    unequal_sums: bool = field(default=False, metadata={"example": True})
    """Accept a masked sum whose members the course makes train differently, or in which this site has nine tenths
    of the weight. The heaviest other member does not count. Such a sum can be nearly the update of one site."""
    site_statistics: bool = field(default=False, metadata={"example": True})
    """Accept `statistics` with course.sites, and regressions with course.site_intercepts or course.by_site. They show
    this site's own counts, means or estimates."""
    min_cohort: int | None = field(default=None, metadata={"example": 5})
    """Updates go only into masked sums of at least so many sites. A course without secure aggregation is refused.
    The peer that reads the sum does not count, nor does a hub that trains. Unless this is set, a sum needs 3 sites, and
    its reader counts if no other rule of this site demands secure aggregation."""
    min_threshold: float | None = field(default=None, metadata={"example": 0.6})
    """More than this share of the other sites must collude to reveal an update. A course without secure
    aggregation is refused. Unless this is set, the share is 0.5."""
    sessions_per_hour: int = field(default=0, metadata={"example": 100})
    """This site's data go into at most so many masked sums per hour, over all runs. A course without secure
    aggregation is refused. 0: no limit."""
    epsilon_max: float = field(default=0.0, metadata={"example": 8.0, "of_data": True})
    """The limit for the epsilon of this site's data, over all runs. A course without noise is refused. So is one that
    protects only single examples, unless example_epsilon_max is set too. 0: only the course's own limit."""
    example_epsilon_max: float = field(default=0.0, metadata={"example": 8.0, "of_data": True})
    """The limit for the epsilon of each example of this site, over all runs with privacy.unit = "example" or
    RecordNoise. Others are refused, unless epsilon_max is set too and allows them. 0: only the run's own limit."""
    epsilon_delta: float = field(default=DELTA, metadata={"example": DELTA})
    """The delta at which both limits hold, whatever delta the course has."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "accept", checked_words(self.accept))
        for name in set(self.accept) & set(SWITCHES):
            object.__setattr__(self, name, True)
        _ = self.floors  # checks their values
        require(self.rows >= 1, f"min_rows is {self.min_rows}; it must be at least 1")
        for value in self.values:
            require("=" in value, f"values has {value!r}; write the column too, as in diagnosis={value}")
        for name in _LIMITS:
            require(getattr(self, name) >= 0, f"{name} is {getattr(self, name)}; it must not be negative")
        require(0 < self.epsilon_delta < 1, f"epsilon_delta is {self.epsilon_delta}; it must be between 0 and 1")

    @property
    def accepted(self) -> frozenset[str]:
        """The words of `accept`, and those that are set as rules of their own."""
        return frozenset(self.accept) | {name for name in SWITCHES if getattr(self, name)}

    @property
    def rows(self) -> int:
        """The value of `min_rows`, or its default."""
        return MIN_ROWS if self.min_rows is None else self.min_rows

    @property
    def floors(self) -> SiteMinimums:
        """The limits that each session of a masked sum must keep."""
        usual = SiteMinimums()
        cohort = usual.min_cohort if self.min_cohort is None else self.min_cohort
        threshold = usual.min_threshold if self.min_threshold is None else self.min_threshold
        return SiteMinimums(
            cohort,
            threshold,
            self.sessions_per_hour,
            counts_server=not self.sum_rules,
            min_rows=self.rows,
            needs_masks=bool(self.sum_rules),
            forbids_single_rows=bool(self.row_rule),
            forbids_unequal_sums=bool(self.sum_rules) and not self.unequal_sums,
            forbids_dominance=not self.unequal_sums,
            forbids_fallback=self.requires_sums,
            needs_all_sites=self.require == "all-sites",
        )

    @property
    def requires_sums(self) -> bool:
        """Whether `require` demands secure aggregation."""
        return self.require in ("secure-sum", "all-sites")

    @property
    def requires_noise(self) -> bool:
        """Whether `require` demands differential privacy."""
        return self.require == "noise"

    @property
    def row_rule(self) -> str:
        """The rule that forbids totals of single rows; empty if there is none, or if `single_rows` allows them."""
        given = "min_rows" if self.rows > 1 else ""
        return "" if self.single_rows else f'require = "{self.require}"' if self.require else given

    @property
    def sum_rules(self) -> list[str]:
        """The rules that only a course with masked sums can keep."""
        given = {
            f'require = "{self.require}"': self.requires_sums,
            "min_cohort": self.min_cohort is not None,
            "min_threshold": self.min_threshold is not None,
            "sessions_per_hour": self.sessions_per_hour > 0,
        }
        return [rule for rule, is_set in given.items() if is_set]

    @property
    def epsilon_rules(self) -> list[str]:
        """The limits for epsilon that are set."""
        return [name for name in _LIMITS if getattr(self, name)]

    @property
    def noise_rule(self) -> str:
        """A rule that demands noise; empty if there is none."""
        return 'require = "noise"' if self.requires_noise else next(reversed(self.epsilon_rules), "")

    @property
    def takes_record_noise(self) -> bool:
        """Whether an epsilon for each record can keep the rules. It does not count against `epsilon_max`."""
        return bool(self.example_epsilon_max or not self.epsilon_max)

    @property
    def hiding_rules(self) -> list[str]:
        """The rules that a site breaks if its values leave without masks or noise."""
        noise = ['require = "noise"'] if self.requires_noise else []
        return [*self.sum_rules, *noise, *self.epsilon_rules]

    def allows_column(self, name: str) -> bool:
        """Whether a column may be used. Letter case and spaces do not matter."""
        return not self.columns or name_key(name) in map(name_key, self.columns)

    def lists_value(self, column: str, value: str) -> bool:
        """Whether the site's user has allowed this value of a category or class to leave."""
        return not {name_key(f"{column}={value}"), name_key(f"{column}=*")}.isdisjoint(map(name_key, self.values))
