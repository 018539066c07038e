"""Stops a site whose training goes on from its own weights, and so undoes each mean.

torch's hooks show where a training begins; see `LoadWatch`. A pytree or a module of NNX shows only where it ends, and
near convergence a healthy training ends near the site's last weights too. So either of two further signs must hold:

- Entries that this site's training leaves alone, and that the mean has moved, are back at their exact old values.
- The script has dropped the global model's arrays and kept its own, and its training has gone on beyond those.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.script.stop_checks.interface import Stops
from p2pfl.script.stop_checks.watching.load_watch import TrainingFacts
from p2pfl.script.stop_checks.watching.trail import FEWEST, Sample
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout, values_of

__all__ = ["OwnWeightsCheck"]

_ENTRIES = 1 << 15  # of the whole sample, so that a leaf has a few that the training leaves alone
_MOVED = 0.02  # of an entry's value; a smaller move may be a rounding of bfloat16
_CAUSE = "this round's training has begun at this site's own earlier weights, undoing the mean"
_CURE = "take the weights from round.state at the start of each round, and split a module of NNX only there"


class _Update(NamedTuple):
    """The samples of one leaf, before and after a round's training."""

    start: Sample
    own: Sample


class OwnWeightsCheck:
    """Watches the updates of one loop."""

    def __init__(self, stops: Stops, layout: TreeLayout, trained: list[int]) -> None:
        """`trained`: the numbers of the leaves that are no buffers."""
        self._stops = stops
        self._layout = layout
        self._leaves = [at for at in trained if layout.leaves[at].dtype in FLOATS]
        self._stride = layout.numel // _ENTRIES | 1  # an odd one meets more columns
        self._last: list[_Update] = []
        self._last_round: int | None = None

    def check(self, training: TrainingFacts, own: TreeBytes, start: TreeBytes, round: int) -> None:
        """Raises PolicyError."""
        if training.undoing is not None:
            self._stops.stop("own_weights", *training.undoing)
        if training.has_hooks:
            return
        present = [_Update(self._sample(start, at), self._sample(own, at)) for at in self._leaves]
        if self._last_round == round - 1:
            pairs = list(zip(self._last, present, strict=True))
            with np.errstate(all="ignore"):  # the training may have diverged
                has_gone_on = training.has_dropped_model and sum(_way_beyond(*pair) for pair in pairs) > 0
                is_undone = has_gone_on or any(_has_gone_back(*pair) for pair in pairs)
            if is_undone:
                self._stops.stop("own_weights", _CAUSE, _CURE)
        self._last = present
        self._last_round = round

    def _sample(self, content: TreeBytes, at: int) -> Sample:
        entries = self._layout.entries(content, at)[:: self._stride].copy()
        values = values_of(entries, self._layout.leaves[at].dtype).astype(np.float64)
        return np.where(np.isfinite(values), values, 0)  # a mask of attention has -inf


def _way_beyond(last: _Update, present: _Update) -> float:
    """Positive if the site has moved on from its last weights, further away from the mean."""
    return float(((present.own - last.own) * (last.own - present.start)).sum())


def _has_gone_back(last: _Update, present: _Update) -> bool:
    """Whether most entries that only other sites have moved have their values from before the mean again."""
    is_moved = np.abs(present.start - last.own) > _MOVED * np.abs(last.own)
    of_others = is_moved & (last.own == last.start)
    returned = present.own[of_others & (present.own == last.own)]
    if 2 * len(returned) <= np.count_nonzero(of_others):
        return False
    # Pruning and clipping give many entries one value, and a script may write the same constants in each round.
    return len(np.unique(returned)) >= FEWEST and not np.array_equal(present.own, last.own)
