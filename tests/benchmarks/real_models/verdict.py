"""Judges masked against unmasked training by a paired test of non-inferiority. The two runs of a seed are a pair."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from statistics import fmean, stdev
from typing import Literal

from p2pfl.tables.regression.tails import critical_value
from tests.benchmarks.real_models.comparison import Comparison

ACCURACY_MARGIN = 0.02
LOSS_MARGIN = 0.05
"""As a share of the mean unmasked loss. A change in the last bits can move one loss of the GPT by as much."""
FEWEST_SEEDS = 5
"""Accuracies are counts, so fewer differences are often all equal by chance, and their interval has no width."""

_critical_value = cache(critical_value)


@dataclass(frozen=True)
class PairedGap:
    """The mean amount by which one run is worse than another, with its 95 % interval by Student's t."""

    mean: float
    low: float = -math.inf
    high: float = math.inf

    @classmethod
    def of(cls, differences: Sequence[float]) -> PairedGap:
        if not all(map(math.isfinite, differences)):
            return cls(math.nan)
        seeds, mean = len(differences), fmean(differences)
        if seeds < FEWEST_SEEDS:
            return cls(mean)
        reach = _critical_value(seeds - 1) * stdev(differences) / math.sqrt(seeds)
        return cls(mean, mean - reach, mean + reach)

    def __str__(self) -> str:
        interval = f" ({self.low:+.4f} to {self.high:+.4f})" if math.isfinite(self.high) else ""
        return f"{self.mean:+.4f}{interval}"


@dataclass(frozen=True)
class MaskingVerdict:
    """The gaps of one model over its seeds, in the units of its metric."""

    masking: PairedGap
    """Of masked behind unmasked training."""
    margin: float
    fedavg: PairedGap
    """Of unmasked behind pooled training. It belongs to the algorithm, so it decides nothing."""

    @classmethod
    def of(cls, seeds: Sequence[Comparison]) -> MaskingVerdict:
        is_loss = seeds[0].metric == "loss"
        worse = 1 if is_loss else -1
        return cls(
            masking=PairedGap.of([worse * (each.masked - each.unmasked) for each in seeds]),
            margin=LOSS_MARGIN * fmean(each.unmasked for each in seeds) if is_loss else ACCURACY_MARGIN,
            fedavg=PairedGap.of([worse * (each.unmasked - each.pooled) for each in seeds]),
        )

    @property
    def result(self) -> Literal["pass", "fail", "cannot tell"]:
        if math.isnan(self.masking.mean) or self.masking.low > self.margin:
            return "fail"
        return "pass" if self.masking.high <= self.margin else "cannot tell"
