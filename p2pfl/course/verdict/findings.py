"""The findings of a verdict, and the sentences that tell them."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean
from typing import Any

import numpy as np

from p2pfl.course.runs.verdict_lines import WARNING
from p2pfl.data.held_out import RowUnits
from p2pfl.data.specs import DataSpec
from p2pfl.host.monitoring.words import counted, short
from p2pfl.learn.evaluation.intervals import lead_of
from p2pfl.learn.evaluation.predictions import Predictions
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.learn.metrics.definitions import title_of

__all__ = ["FEW_ROWS", "FORCE", "HIDDEN", "MAX_SITES", "Comparison", "SiteGain", "Verdict", "split_of"]

MAX_SITES = 20  # that are trained alone, unless the user asks for more
FEW_ROWS = 100
FORCE = "--compare-alone always does it"
HIDDEN = "a site predicts a class for fewer rows than its min_rows, and hides those predictions"

_OUTCOMES = {1: "gains", -1: "does better alone", 0: "shows no clear difference"}
_MERGED = (
    "the metrics are approximate: to hide single rows, sites merged rows of similar scores, or left extreme ones out"
)
_MAX_LISTED = 4  # sites with a line each
_MANY_REPEATS = 0.05  # of the held-out rows; real tables have a few equal rows by chance
_LOW_RECALL = 0.1
_FAR = 0.25  # below the accuracy of guessing; a loss that favours a rare class costs less on purpose


@dataclass(frozen=True, slots=True)
class SiteGain:
    """A site's result with the model of the course, and with one that it has trained alone."""

    seat: int
    by: str
    together: float
    alone: float
    lead: int  # 1: the model of the course is clearly better; -1: clearly worse; 0: neither
    rows: int
    own_rows: bool  # False: the site holds no rows out, so these are the common test rows

    @classmethod
    def of(cls, seat: int, ours: Predictions, alone: Predictions, quality: Quality, *, own_rows: bool) -> SiteGain:
        """Compare two models on the same rows. A difference that the verdict's interval has room for is no lead."""
        by = "accuracy" if quality.by == "auc" and len(np.unique(ours.targets)) < 2 else quality.by
        values, lead = (ours.value(by), alone.value(by)), lead_of(ours, alone, by)
        if quality.interval is not None and quality.by in quality.metrics and ours.finite and alone.finite:
            shifted = quality.metrics[quality.by] + values[1] - values[0]
            lead *= by == quality.by and not quality.interval[0] <= shifted <= quality.interval[1]
        return cls(seat, by, *values, lead, len(ours.targets), own_rows)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The results of training in other ways than the course's."""

    sites: tuple[SiteGain, ...] = ()
    pooled_model: float | None = None  # in a simulation: the verdict's metric for a model trained on all rows
    skipped: str = ""  # why there is no comparison, unless the user has turned it off


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The results of a run."""

    quality: Quality | None = None
    scope: str = ""
    """Whose rows were measured, such as "pooled over 3 sites"; without a quality, the reason for that."""
    pooled_sites: int = 0
    """The number of hosts whose metrics `metrics.pooled` has added; 0 if the quality is not from that sum."""
    split: str = ""
    """The rows that were held out, such as "whole persons"."""
    on_training_rows: bool = False
    """Whether the model has learned from the measured rows, as a regression does."""
    cause: str = ""
    """The likely cause, if the model is not clearly better than guessing."""
    divergence: str = ""
    """A sentence, if training has diverged."""
    repeated_share: float | None = None
    """The share of the held-out rows on this host that also occur among its training rows."""
    comparison: Comparison = field(default_factory=Comparison)
    notes: tuple[str, ...] = ()

    def entries(self, classes: Sequence[str], seat: int | None = None) -> dict[str, Any]:
        """The entry `verdict` of report.json. `seat`: that of this host; None in a simulation."""
        lines = [*self._headline(classes), *self._comparison(seat), *self._warnings(classes)]
        notes = (*self.notes, *[_MERGED] * bool(self.quality and self.quality.merged))
        if self.quality is not None and self.quality.left_out:
            notes += (f"left out, because {HIDDEN}: {', '.join(map(title_of, self.quality.left_out))}",)
        return {**asdict(self), "lines": [*lines, *(f"note: {note}" for note in notes)]}

    def _headline(self, classes: Sequence[str]) -> Iterator[str]:
        quality = self.quality
        if quality is None:
            yield f"none, because {self.scope}"
            return
        names = {name: title_of(name) for name in quality.metrics}
        names |= {} if quality.rare is None else {"rare_recall": f"recall of {_rare(quality, classes)}"}
        guessed = {name: f" (guessing {_number(value)})" for name, value in quality.guessing.items()}
        if quality.interval is not None:
            low, high = map(_number, quality.interval)
            guessed[quality.by] = f" (95 % interval {low} to {high}; guessing {_number(quality.guessing[quality.by])})"
        values = [f"{names[name]} {_number(v)}{guessed.get(name, '')}" for name, v in quality.metrics.items()]
        kind = "training row" if self.on_training_rows else "held-out row"
        rows = f"{counted(quality.rows, kind)} {self.scope}".rstrip()
        yield f"{', '.join(values) or 'no usable predictions'} on {rows}{f' ({self.split})' * bool(self.split)}"

    def _comparison(self, seat: int | None) -> Iterator[str]:
        sites, pooled = self.comparison.sites, self.comparison.pooled_model
        if failed := sum(math.isnan(site.alone) for site in sites):
            where = counted(failed, "site") if seat is None else "this site"
            yield f"no comparison for {where}, where training alone has diverged"
            sites = tuple(site for site in sites if not math.isnan(site.alone))
        if len(sites) > _MAX_LISTED:
            yield _summary(sites)
        for site in sites if len(sites) <= _MAX_LISTED else ():
            who = f"seat {site.seat}" if seat is None else "this site"
            rows = f"its {counted(site.rows, 'held-out row')}" if site.own_rows else "the common test rows"
            yield f"{who} {_OUTCOMES[site.lead]}: {_both(site.by, site.together, site.alone)}, on {rows}"
        if pooled is not None and math.isfinite(pooled) and self.quality is not None:
            by = self.quality.by
            yield f"a model trained on all rows in one place has {title_of(by)} {_number(pooled)}"
        if self.comparison.skipped:
            yield f"not compared with training alone: {self.comparison.skipped}"

    def _warnings(self, classes: Sequence[str]) -> Iterator[str]:
        quality = self.quality
        if self.divergence:
            yield f"{WARNING}{self.divergence}"
        elif quality is not None and self.cause and quality.has_one_label:
            yield f"{WARNING}these rows cannot show whether the model is better than guessing: {self.cause}"
        elif quality is not None and self.cause:
            how = "not clearly" if quality.lead > -quality.chance * (quality.interval is not None) else "no"
            yield f"{WARNING}the model is {how} better than guessing: {self.cause}"
        elif quality is not None and (recall := quality.metrics.get("rare_recall", 1.0)) < _LOW_RECALL:
            yield (
                f"{WARNING}the model {'hardly ever' if recall else 'never'} finds the rare class "
                f"{_rare(quality, classes)}; use the probabilities of p2pfl predict with a lower threshold"
            )
        elif quality is not None and quality.metrics.get("accuracy", 1) < quality.guessing.get("accuracy", 0) - _FAR:
            yield (
                f"{WARNING}the model ranks the rows better than guessing, but its classes are far worse; use the "
                "probabilities of p2pfl predict with a threshold of your own, or lower train.lr"
            )
        if self.repeated_share is not None and self.repeated_share >= _MANY_REPEATS:
            yield (
                f"{WARNING}{self.repeated_share:.0%} of the held-out rows here also occur among the training rows; if "
                "they are copies, as from a sampler that repeats rows, the metrics are too good, so remove the copies"
            )


def split_of(data: DataSpec) -> str:
    """The words for the split that these settings ask for; empty if they leave it to the data."""
    units = RowUnits("times" if data.holds_latest else "persons", np.zeros(0))
    return units.words if data.holds_latest or data.person else ""


def _summary(sites: Sequence[SiteGain]) -> str:
    gains, losses = (sum(site.lead == lead for site in sites) for lead in (1, -1))
    alike = [site for site in sites if site.by == sites[0].by]
    means = _both(sites[0].by, fmean(site.together for site in alike), fmean(site.alone for site in alike))
    rows = "their own held-out rows" if all(site.own_rows for site in sites) else "the common test rows"
    return f"of {len(sites)} sites, {gains} gain and {losses} do better alone: mean {means}, on {rows}"


def _both(by: str, together: float, alone: float) -> str:
    return f"{title_of(by)} {_number(together)} together and {_number(alone)} alone"


def _rare(quality: Quality, classes: Sequence[str]) -> str:
    assert quality.rare is not None, "there is a rare class"
    return repr(short(classes[quality.rare]))


def _number(value: float) -> str:
    """A metric with about three digits that matter.

    >>> [_number(value) for value in (0.84251, 0.0, 2.5e-5, 68_412.3, math.nan)]
    ['0.843', '0.000', '2.5e-05', '68,412', 'undefined']
    """
    if not math.isfinite(value):
        return "undefined"
    if value and not 0.01 <= abs(value) < 1e12:
        return f"{value:.3g}"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3f}"
