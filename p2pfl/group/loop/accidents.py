"""Notices one site's accident in a mean, from the mean and the member's own change. Nothing is sent.

The member knows its share of the weight, and so the mean change of the others. It works on samples, and takes care that
a sparse change never looks longer than it is; see calls/samples.py.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection
from typing import NamedTuple

from p2pfl.group.calls.outlier_news import OtherIsOutlier, OwnIsOutlier
from p2pfl.group.calls.results import StepResult
from p2pfl.group.calls.samples import ChangeSample, ChangeSampler
from p2pfl.group.loop.outlier_scale import OutlierScale
from p2pfl.sums.outliers import Norms, WeightedChange, excess_of, excess_of_mean, jump_of
from p2pfl.sums.trees.fragments import FRAGMENTS
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout
from p2pfl.sums.trees.values import TreeAddend

__all__ = ["AccidentCheck", "JudgedMean", "OwnSample"]

_RECENT = 3  # means; with fewer, the first steps of a warm-up would look like a jump


class OwnSample(NamedTuple):
    """The facts that a member keeps of its change until the mean has come."""

    change: WeightedChange
    sample: ChangeSample


class JudgedMean(NamedTuple):
    """A round's mean, which has led from one global model to the next."""

    round: int
    before: TreeBytes
    after: TreeBytes
    members: int
    total_weight: float
    fragment: int | None = None
    result: StepResult | None = None
    """Among peers. It has the step that a momentum has added."""


class AccidentCheck:
    """The check of one loop. There is no I/O here. A fragment of None is the whole model."""

    def __init__(self, layout: TreeLayout, buffers: Collection[int], scale: OutlierScale) -> None:
        self._meters = {fragment: ChangeSampler(layout, buffers, fragment) for fragment in (None, *range(FRAGMENTS))}
        self._scale = scale
        self._recent: dict[int | None, deque[Norms]] = defaultdict(lambda: deque(maxlen=_RECENT))  # by fragment

    def own_sample(self, own: TreeAddend, start: TreeBytes, fragment: int | None) -> OwnSample:
        meter = self._meters[fragment]
        sample = meter.sample(own.content, start)
        return OwnSample(WeightedChange(own.weight, meter.estimated_norms(sample, own.content, start)), sample)

    def warning(self, judged: JudgedMean, own: OwnSample | None) -> OwnIsOutlier | OtherIsOutlier | None:
        """Judge a mean. `own`: None unless this member is in it."""
        fragment = judged.fragment
        mean = self._change_of_mean(judged)
        peak = self._scale.of_means.of(fragment)
        if own is None:
            excess = jump_of(mean.least_norms(), self._recent_norms(fragment), peak)
        else:
            count = judged.members - 1
            others = _change_of_others(mean, own, judged.total_weight, count)
            least = WeightedChange(own.change.weight, own.sample.least_norms())
            if (excess := excess_of(least, others, count, self._scale.of_others.of(fragment))) is not None:
                return OwnIsOutlier(judged.round, excess)
            excess = excess_of_mean(WeightedChange(judged.total_weight, mean.least_norms()), own.change, count, peak)
        if excess is not None:
            return OtherIsOutlier(judged.round, excess.part)
        norms = mean.norms()
        self._recent[fragment].append(norms)
        self._scale.of_means.note(norms, fragment)
        self._scale.of_others.note(norms if own is None else others.norms, fragment)
        return None

    def _change_of_mean(self, judged: JudgedMean) -> ChangeSample:
        """Without the step that a momentum has added; see OuterMomentum."""
        meter = self._meters[judged.fragment]
        change = meter.sample_of_mean(judged.after, judged.before)
        after = judged.result
        if after is None or after.velocity is None or after.loop is None or (momentum := after.momentum) is None:
            return change
        velocity = meter.sample_of_velocity(momentum.velocity_layout, after.velocity)
        return change.minus(after.loop.terms.momentum, velocity)

    def _recent_norms(self, fragment: int | None) -> Norms:
        recent = self._recent[fragment]
        if len(recent) < _RECENT:
            return 0.0, 0.0
        return max(each[0] for each in recent), max(each[1] for each in recent)


def _change_of_others(mean: ChangeSample, own: OwnSample, total_weight: float, count: int) -> WeightedChange:
    """The mean of `count` unrelated changes is shorter than a typical one, by the root of their number."""
    weight = max(total_weight - own.change.weight, total_weight * 2**-52)  # a double may have lost all of it
    parameters, buffers = mean.minus(own.change.weight / total_weight, own.sample).norms()
    scale = total_weight * math.sqrt(count)
    return WeightedChange.of((weight, scale * parameters, scale * buffers))
