"""Stops a site whose update would ruin the global model, as unscaled inputs do. Nothing is sent.

No single figure proves that. An update far larger than the model is healthy for a model that begins near zero, and one
far larger than the others' is healthy for a newcomer. So the update must dwarf the model, and one more thing must hold:

- its steps have diverged (`Trail.overshoots`), or
- several means have given the model its scale, and the update dwarfs the site's earlier ones too, or
- its mean shows that the others' updates are far smaller. Only this comes after the update has left.

An endless loop skips such an update instead. It cannot wait for the third sign, so it holds the update back once: a bad
batch passes, and a healthy site makes another one like it.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

import numpy as np

from p2pfl.script.stop_checks.interface import Stops
from p2pfl.script.stop_checks.watching.trail import Sample
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, named_statistics, values_of

__all__ = ["LargeUpdateCheck", "MeanShare"]

_ENTRIES = 1 << 14  # of a part's sample; its norm is then right to a few percent, and costs little in a large model
_DIVERGED = 3  # times the model; a diverged training that ends nearer often recovers
_PARAMETERS = 10  # times the model; healthy updates of a trained one stay below 1
_STATISTICS = 30  # times the model's; a variance grows with the square, so that is inputs over 5 times as large
_ABOVE_OTHERS = 40  # targets that are 20 times as large give about 20
_SCALING_MEANS = 3  # with fewer, a warm-up from zeros would look like a jump
_FEWEST = 64  # entries; in a smaller model, the sites' updates may cancel to nearly zero
_CURE = "check the scale of this site's inputs, and its learning rate"


class MeanShare(NamedTuple):
    """This site's part in a mean."""

    members: int
    share: float
    """Of the total weight."""
    momentum: float = 0


class _Part(NamedTuple):
    """The parameters or the running statistics. Each has its own norm, so that neither hides the other."""

    name: str
    leaves: list[int]
    limit: float


class _Suspect(NamedTuple):
    """The samples of a part whose update has dwarfed the model."""

    part: _Part
    start: Sample
    change: Sample


class LargeUpdateCheck:
    """The check of one loop. Other buffers than running statistics may hold anything, and are not judged."""

    def __init__(self, stops: Stops, layout: TreeLayout, buffers: Collection[int], *, is_endless: bool) -> None:
        self._stops = stops
        self._may_hold_back = is_endless and not stops.accepts("large_update")
        self._has_held_back = False  # the last update
        self._layout = layout
        running = set(named_statistics(layout))
        spared = running.union(buffers)
        floats = [at for at, leaf in enumerate(layout.leaves) if leaf.dtype in FLOATS]
        self._parameters = _Part("parameters", [at for at in floats if at not in spared], _PARAMETERS)
        self._statistics = _Part("running statistics", [at for at in floats if at in running], _STATISTICS)
        self._first_norms: dict[str, float] = {}  # by part
        self._peaks: dict[str, float] = {}  # of this site's updates, by part
        self._suspects: list[_Suspect] = []  # of the last update

    def check_update(self, own: TreeBytes, start: TreeBytes, round: int, *, has_diverged: bool) -> bool:
        """Returns whether an endless loop holds the update back. Raises PolicyError."""
        self._suspects = []
        peaks = {}
        is_doubtful = False
        for part in self._parameters, self._statistics:
            before = self._sample(start, part)
            change = self._sample(own, part) - before
            size = _norm(before)
            if round == 0:
                self._first_norms[part.name] = size
            ratio = _norm(change) / size if size else 0  # a model of zeros has no scale
            found = f"in round {round + 1}, this site has changed the {part.name} by {ratio:.3g} times their size"
            has_scale = round >= _SCALING_MEANS and size != self._first_norms.get(part.name)
            peak = self._peaks.get(part.name)  # None after a restart, and for a newcomer
            is_jump = len(before) >= _FEWEST if peak is None else _norm(change) > part.limit * peak
            if has_diverged and part is self._parameters and ratio > _DIVERGED:
                self._stops.stop("large_update", f"{found}, in steps that diverge", _CURE)
            elif has_scale and is_jump and ratio > part.limit:
                self._stops.stop("large_update", f"{found}, which would ruin the global model", _CURE)
            elif ratio > part.limit:
                self._suspects.append(_Suspect(part, before, change))
                is_doubtful |= peak is None or is_jump
            peaks[part.name] = max(peak or 0, _norm(change))
        self._has_held_back = is_doubtful and self._may_hold_back and not self._has_held_back
        if not self._has_held_back:  # an accident must not set the scale for the next one
            self._peaks = peaks
        return self._has_held_back

    def check_mean(self, after: TreeBytes, own: MeanShare) -> None:
        """Judge the last update by the global model that it has led to. Raises PolicyError.

        If the share is wrong, as with a server's optimizer or weighted gossip, a ruinous update is missed.
        """
        if own.members < 2 or own.share >= 1:
            return
        for part, start, change in self._suspects:
            mean = self._sample(after, part) - start
            is_sent = mean != 0  # with overlap, a mean has only a fragment
            boost = 1 + own.momentum if part is self._parameters else 1  # see OuterMomentum
            others = _norm((mean / boost - own.share * change)[is_sent]) / (1 - own.share)
            typical = others * math.sqrt(own.members - 1)  # unrelated changes shorten their mean by this factor
            more_steps = max(1, own.share * (own.members - 1) / (1 - own.share))  # a heavier site may take them
            if _norm(change[is_sent]) > _ABOVE_OTHERS * more_steps * typical:
                cause = (
                    f"this site has changed the {part.name} far more than their size and than the other sites have, "
                    "which has ruined the global model"
                )
                self._stops.stop("large_update", cause, f"{_CURE}, and begin a new run")

    def _sample(self, content: TreeBytes, part: _Part) -> Sample:
        leaves = [(self._layout.entries(content, at), self._layout.leaves[at].dtype) for at in part.leaves]
        stride = sum(len(entries) for entries, _ in leaves) // _ENTRIES | 1  # an odd one meets more columns
        sampled = [values_of(entries[::stride].copy(), dtype) for entries, dtype in leaves]
        values = np.concatenate([np.zeros(0), *sampled])
        return np.where(np.isfinite(values), values, 0)  # a mask of attention has -inf


def _norm(sample: Sample) -> float:
    with np.errstate(over="ignore"):
        return float(np.linalg.norm(sample))
