"""Tells from samples of a tensor whether a training has begun at the global model, or at the site's earlier weights.

The end of a training cannot tell that: near convergence, all healthy training ends where it ended the round before.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from p2pfl.script.stop_checks.watching.trail import FEWEST, ROUNDING, Sample

__all__ = ["Beginning"]


@dataclass
class Beginning:
    """The same entries of a tensor at the start of one round."""

    own: Sequence[Sample]
    """The site's own values before this load and some earlier ones, the newest last."""
    loaded: Sample
    earlier: Sequence[Sample] = ()
    """The first weights, and the global models of earlier rounds. A script may rewind or roll back to any of them."""
    starts: list[Sample] = field(default_factory=list)
    """The values from which the tensor was trained, or others of its shape that may be copies of it."""

    def is_global(self) -> bool:
        """Whether a training has begun at the loaded values. Any other one is then that of a personal model."""
        return any(
            np.array_equal(start, self.loaded) or _is_at(start, self.loaded, self.own[-1]) for start in self.starts
        )

    def has_gone_back(self) -> bool:
        is_own = any(self._is_at_own(start, own) for start in self.starts for own in self.own)
        return is_own and not self.is_global()

    def _is_at_own(self, start: Sample, own: Sample) -> bool:
        """A global model is near the weights of a site with most of the rows, so each one must be ruled out."""
        return all(_is_at(start, own, model) for model in (self.loaded, *self.earlier))


def _is_at(values: Sample, target: Sample, other: Sample) -> bool:
    """Whether the values are much nearer to the target than to the other ones.

    They need not be equal to it, since a checkpoint may be rounded, or a few steps older than the update.
    """
    # Pruning, clipping and quantisation put many entries at one value, wherever the training has begun.
    _, places, counts = np.unique(np.abs(values), return_inverse=True, return_counts=True)
    is_free = counts[places] == 1
    if np.count_nonzero(is_free) < min(FEWEST, len(values)):
        return False
    near, far = (np.linalg.norm((values - each)[is_free]) for each in (target, other))
    size = np.linalg.norm(target[is_free])  # any layer with small values is near a tensor that began as zeros
    share = 0.5 if len(values) >= FEWEST else 0.01  # few entries are near by chance
    return bool(near < share * min(far, size) and far > ROUNDING * size)
