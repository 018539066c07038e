"""A random forest on the rows of all sites, from exact sums of histograms. Up to ten trees grow in one round.

L. Breiman: "Random Forests", Machine Learning 45, 2001, https://doi.org/10.1023/A:1010933404324. Unlike there, rows are
drawn without replacement, trees have a limited depth, and each of more than two classes has trees of its own.
"""

from dataclasses import KW_ONLY, dataclass

from p2pfl.learn.columns.tree_growing import forest_share
from p2pfl.tables.methods.preparing import learning_algorithm
from p2pfl.tables.methods.tree_levels import TreeLearner
from p2pfl.tables.methods.tree_sites import TreeSettings

__all__ = ["FOREST", "RowForestSettings"]


@dataclass(frozen=True, slots=True)
class RowForestSettings(TreeSettings):
    """The table [course] of a course file."""

    name: str = "forest"
    rounds: int = 50
    """The number of trees; with more than two classes, for each class."""
    _: KW_ONLY
    depth: int = 10
    """The most splits from the root of a tree to a leaf. Each takes one sum."""
    row_share: float = 0.63
    """The share of the training rows that is drawn for each tree."""
    column_share: float = 0.0
    """The share of the columns that is drawn for each node. 0: 0.3 for classes, and all for a label of numbers."""

    def share_of_columns(self, *, classes: bool) -> float:
        return self.column_share or forest_share(classes=classes)


def _learner(settings: RowForestSettings) -> TreeLearner:
    return TreeLearner(settings, averaged=True, rate=1 / settings.rounds)


FOREST = learning_algorithm("forest", RowForestSettings, _learner)
"""A random forest on whole rows. https://doi.org/10.1023/A:1010933404324"""
