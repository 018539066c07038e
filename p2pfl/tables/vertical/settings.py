"""The settings that all vertical algorithms share, and notes about the privacy of labels."""

import math
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field

from p2pfl.bounds import bounded, check_bounds
from p2pfl.crypto.paillier import KEY_BITS
from p2pfl.errors import require
from p2pfl.tables.vertical.labels import flip_chance

__all__ = ["SelectSpec", "SurveyPlan", "VerticalSettings"]

_LEAST_KEY_BITS = 128  # for tests; a sum must still fit
_SELECTION_BINS = 10


@dataclass(frozen=True, slots=True)
class SelectSpec:
    """The table [course.select]: limits that a column must all reach to be used. They are measured before round 1."""

    iv: float = bounded(0.0, least=0, below=math.inf)
    """The smallest information value, over ten bins or the categories. It needs two classes; 0.02 is usual."""
    correlation: float = bounded(0.0, least=0, most=1)
    """The smallest size of the correlation with a label of two classes or of numbers."""
    variance: float = bounded(0.0, least=0, below=math.inf)
    """The smallest variance, after data.transform and before data.standardise. Each party measures it alone."""

    def __post_init__(self) -> None:
        check_bounds(self, "course.select")

    def __bool__(self) -> bool:
        return bool(self.iv or self.correlation or self.variance)


@dataclass(frozen=True, slots=True)
class SurveyPlan:
    """The sums of the labels that seat 0 gets for each column; see survey.py."""

    bins: int  # 0: no sums by bins
    correlation: bool
    least: int  # rows in each bin
    cuts: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    describes: bool = False  # whether it is for people: with the names of the columns, and over the test rows too


@dataclass(frozen=True, slots=True)
class VerticalSettings:
    """The settings that all vertical algorithms share (table [course])."""

    name: str = ""
    rounds: int = bounded(30, least=1)
    """The maximum number of rounds."""
    rows: int = bounded(0, least=0)
    """The number of training rows that are drawn for each round, because encryption is slow; 0: all."""
    key_bits: int = KEY_BITS
    """The size of the active party's key, which protects its labels. NIST rates 3072 bits as safe for decades."""
    insecure_keys: bool = False
    """Allow a smaller key, for trials. It is faster, but protects labels less or not at all."""
    rejoin_seconds: float = bounded(30.0, least=0)
    """A passive party that is cut off has this much time to reconnect, and is asked again. After that, the round uses
    its last values.
    """
    _: KW_ONLY
    min_rows: int = bounded(10, least=0)
    """In each column, at least so many rows must differ from the most frequent value, and each side of a split has at
    least so many rows. 0 turns this off: then a column can tell the label of a single row."""
    label_epsilon: float = bounded(0.0, least=0, below=math.inf)
    """Seat 0 flips each label with a probability of 1 / (1 + e^epsilon) before it uses it. This adds noise to all sums
    that others get, and limits what they learn of each label, also if they break the protocol. 0: no noise."""
    short_noise: bool = False
    """Encrypt with random exponents of 264 bits, which is several times faster. The labels are then safe only under a
    further assumption: that discrete logarithms of this size are hard to find."""
    select: SelectSpec = field(default_factory=SelectSpec)
    """Leave out weak columns before the training, as in {iv = 0.02}. The limits are `iv`, `correlation` and
    `variance`."""

    def __post_init__(self) -> None:
        check_bounds(self, "course")
        safe = self.key_bits >= KEY_BITS or self.insecure_keys
        sentence = f"course.key_bits is {self.key_bits}; give at least {KEY_BITS}, or set course.insecure_keys to true"
        require(safe, f"{sentence} for a trial with data that are no secret")
        fits = self.key_bits % 2 == 0 and self.key_bits >= _LEAST_KEY_BITS
        require(fits, f"course.key_bits is {self.key_bits}; it must be an even number, at least {_LEAST_KEY_BITS}")

    def check_labels(self, classes: int) -> None:
        """Raise ConfigError if the algorithm cannot learn a label with so many classes; 0: numbers."""
        sentence = f"data.label has {classes} classes, but {self.name} takes two, or numbers"
        fix = 'set course.name to "vertical-boost" or "vertical-forest", or data.task to "regression"'
        require(classes <= 2, f"{sentence}; {fix}")
        sentence = "course.label_epsilon flips one of two classes, but data.label has numbers; leave it out"
        require(bool(classes) or not self.label_epsilon, sentence)

    def check_selection(self, classes: int) -> None:
        """Raise ConfigError if `select` has a limit that cannot be measured with so many classes; 0: numbers."""
        label = f"data.label has {f'{classes} classes' if classes else 'numbers'}; leave it out"
        require(classes == 2 or not self.select.iv, f"course.select.iv needs two classes, but {label}")
        sentence = f"course.select.correlation needs two classes or numbers, but {label}"
        require(classes <= 2 or not self.select.correlation, sentence)

    @property
    def survey(self) -> SurveyPlan | None:
        """The sums that passive parties give before the first round, or None."""
        bins, correlation = _SELECTION_BINS * bool(self.select.iv), bool(self.select.correlation)
        return SurveyPlan(bins, correlation, self.min_rows) if bins or correlation else None

    @property
    def exposed_selection(self) -> list[str]:
        """Sentences for the user about what others learn from `select`."""
        if (plan := self.survey) is None:
            return []
        sums = ["the rows and labels in each of its bins"] * bool(plan.bins) + ["its correlation"] * plan.correlation
        return [
            f"for course.select, seat 0 learns of each column {' and '.join(sums)}; if it cheats, it can read values",
            "a passive party learns which of its columns are kept",
        ]

    @property
    def encrypts(self) -> bool:
        """Whether each round sends a ciphertext for each row."""
        return True

    @property
    def absolute(self) -> bool:
        """Whether the loss of a regression is the absolute error instead of the squared one."""
        return False

    @property
    def exposed_labels(self) -> str:
        """Sentences for the user about what others can learn of the labels."""
        labels = "a passive party that breaks the protocol can read labels; course.label_epsilon protects them"
        if self.label_epsilon:
            labels = (
                f"seat 0 flips each label with probability {flip_chance(self.label_epsilon):.3g}; whatever others do, "
                f"they learn each label with epsilon {self.label_epsilon:g} at most (delta 0)"
            )
        short = "\ncourse.short_noise assumes that short discrete logarithms are hard to find"
        return labels + short * self.short_noise
