"""A random forest over columns of several parties, one of which has the labels.

L. Breiman: "Random Forests", Machine Learning 45, 2001, https://doi.org/10.1023/A:1010933404324. Each tree fits the
label itself, on rows that are drawn without replacement, and each node tries some of the columns. The trees are
averaged. With more than two classes, each class has trees of its own, as in the forests of XGBoost.

The protocol, and what the parties learn, are those of boosting.py.
"""

from dataclasses import KW_ONLY, dataclass
from functools import partial

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.bounds import bounded
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.learn.columns.boosted_trees import Integers, linked
from p2pfl.learn.columns.tree_growing import SplitRules, drawn_columns, forest_share
from p2pfl.learn.columns.tree_objectives import TreeObjective, fixed
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.seeds import seed_of
from p2pfl.tables.vertical.parties import vertical_algorithm
from p2pfl.tables.vertical.tree_active import TreeActiveParty
from p2pfl.tables.vertical.tree_passive import BoostPassiveParty
from p2pfl.tables.vertical.tree_settings import VerticalTreeSettings, trees_part

__all__ = ["VERTICAL_FOREST", "ForestActiveParty", "VerticalForestSettings"]


@dataclass(frozen=True, slots=True)
class VerticalForestSettings(VerticalTreeSettings):
    """The table [course] of a course file. A round grows one tree, or one for each of more than two classes."""

    name: str = "vertical-forest"
    depth: int = 6
    _: KW_ONLY
    row_share: float = bounded(0.63, above=0, most=1)
    """The share of the training rows that is drawn for each round, but at most `rows`."""
    column_share: float = bounded(0.0, least=0, most=1)
    """The share of all columns that is drawn for each node. 0: 0.3 for classes, and all for a label of numbers."""


class ForestActiveParty(TreeActiveParty):
    """The party with the labels: grows trees that are independent of each other."""

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context)
        self._forest: VerticalForestSettings = context.settings
        self._base, self._unit = 0.0, 1.0  # trees fit (label - base) / unit

    def begin(self) -> None:
        super().begin()
        if not self.table.classes:
            y = self.y[: self.training]
            self._base, self._unit = float(y.mean()), float(y.std()) or 1.0

    def draw(self, round: int) -> Integers:
        many = min(max(1, int(self._forest.row_share * self.training + 0.5)), self._forest.rows or self.training)
        rng = np.random.default_rng(seed_of(self._seed, "rows", round))
        return np.sort(rng.choice(self.training, many, replace=False))

    def allowed(self, tree: int, nodes: Integers, columns: int) -> npt.NDArray[np.bool_]:
        share = self._forest.column_share or forest_share(classes=bool(self.table.classes))
        return drawn_columns(nodes, columns, share, self._seed, tree)

    def derivatives(self) -> Integers:
        labels = (self.targets[: self.training] - self._base) / self._unit
        targets = TreeObjective.of(len(self.table.classes) or None).targets(labels).T
        return fixed(np.stack([-targets, np.ones_like(targets)], 2))

    def split_rules(self, derivatives: Integers) -> SplitRules:
        return SplitRules(0.0, max(1, self.least))  # each row weighs 1

    def leaves(self, first: Floats, second: Floats) -> Floats:
        found: Floats = (self._base - self._unit * first / np.maximum(second, 1)) / self._forest.rounds
        return found

    def measured(self) -> dict[str, float]:
        means = torch.from_numpy(self.z * (self._forest.rounds / (self.round + 1)))
        return self.metrics(linked(means, len(self.table.classes), averaged=True).numpy())


VERTICAL_FOREST = vertical_algorithm(
    "vertical-forest", VerticalForestSettings, ForestActiveParty, BoostPassiveParty, partial(trees_part, averaged=True)
)
"""A random forest. https://doi.org/10.1023/A:1010933404324"""
