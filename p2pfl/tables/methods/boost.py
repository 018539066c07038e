"""Gradient-boosted trees on the rows of all sites, from exact sums of histograms. A round grows one tree per output.

T. Chen and C. Guestrin: "XGBoost: A Scalable Tree Boosting System", KDD 2016, https://arxiv.org/abs/1603.02754. The
trees are those of its method `hist` on the same bins. Only the leaves for the absolute error differ: XGBoost sets them
to medians, which sums cannot give.
"""

from dataclasses import KW_ONLY, dataclass
from typing import Literal

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.tables.methods.noisy.trees import NoisyBoost
from p2pfl.tables.methods.preparing import learning_algorithm
from p2pfl.tables.methods.tree_levels import TreeLearner
from p2pfl.tables.methods.tree_sites import USUAL_BINS, USUAL_DEPTH, TreeSettings

__all__ = ["BOOST", "RowBoostSettings"]


@dataclass(frozen=True, slots=True)
class RowBoostSettings(TreeSettings):
    """The table [course] of a course file."""

    name: str = "boost"
    rounds: int = 100
    """The number of trees; with more than two classes, for each class."""
    _: KW_ONLY
    depth: int = 0
    """The most splits from the root of a tree to a leaf. Each takes one sum. 0: up to 8, but only nodes with several
    rows for each bin are summed; or 6, if `bins` is set."""
    bins: int = 0
    """The most bins into which the numbers of a column are sorted. Splits lie between two bins. 0: as many as suit the
    rows of all sites; or 256, if `depth` is set."""
    lr: float = bounded(0.1, above=0, most=1)
    """The learning rate: the share of each tree that is added. With noise, six times this, and at most 1."""
    l2: float = bounded(1.0, least=0)
    """The strength with which the values of leaves are pulled towards zero: lambda of XGBoost."""
    min_child_weight: float = bounded(1.0, least=0)
    """The smallest sum of second derivatives on each side of a split, as in XGBoost."""
    loss: Literal["squared", "absolute"] = "squared"
    """The loss of a regression. `absolute` aims at the median, so outliers matter less."""
    patience: int = bounded(0, least=0)
    """Stop when so many trees have not lowered the loss on the held-out rows, and keep the best number. 0: never."""

    def __post_init__(self) -> None:
        if self.depth or self.bins:
            object.__setattr__(self, "depth", self.depth or USUAL_DEPTH)
            object.__setattr__(self, "bins", self.bins or USUAL_BINS)
        TreeSettings.__post_init__(self)
        require(not self.patience or self.holdout > 0, "course.patience needs held-out rows; raise course.holdout")


def _learner(settings: RowBoostSettings) -> TreeLearner:
    return TreeLearner(
        settings,
        averaged=False,
        rate=settings.lr,
        l2=settings.l2,
        min_child_weight=settings.min_child_weight,
        absolute=settings.loss == "absolute",
        patience=settings.patience,
    )


BOOST = learning_algorithm("boost", RowBoostSettings, _learner, NoisyBoost)
"""Gradient-boosted trees on whole rows. https://arxiv.org/abs/1603.02754"""
