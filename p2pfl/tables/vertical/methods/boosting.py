"""SecureBoost: gradient-boosted trees over columns of several parties, one of which has the labels.

K. Cheng et al.: "SecureBoost: A Lossless Federated Learning Framework", IEEE Intelligent Systems 36(6), 2021,
https://arxiv.org/abs/1901.08755. Each round grows one tree, or one for each of more than two classes.
The active party encrypts the derivatives of the loss for
each row. Passive parties add them up by bins of their columns, under encryption. The active party decrypts the sums and
finds the best split of each node. A passive party stores the details of its splits, and tells the active party which
rows go to which side. Both derivatives are in one ciphertext, and only the smaller of two siblings is added up, as in
W. Chen et al.: "SecureBoost+: A High Performance Gradient Boosting Tree Framework for Large Scale Vertical Federated
Learning", 2021, https://arxiv.org/abs/2110.10927.

The result is the same as for trees on the joined columns with the same bins.

If all parties follow the protocol, they learn the following (see also parties.py):
- The active party knows each column only by a number. It learns the sums of its own derivatives in the column's bins
  for each node, and for each split which rows go to which side. A sum of one row identifies that row, so the
  active party finds out in which bins of a column rows lie, and the order of the bins. With few values, a bin is a
  value. It does not learn the cuts or the column's name. A passive party has at least `min_rows` training rows in each
  bin, and on each side of its splits.
- Passive parties learn which rows lie in the same node. These rows are similar, and often have the same label. Passive
  parties learn no derivatives and no labels. No side of a split has fewer than `min_rows` rows.
- Passive parties learn nothing else about each other.

With `send = "bins"`, passive parties send the bin of each cell once, and the active party grows the same trees alone.
It then knows the order of the bins too. Passive parties learn only where the trees use their columns.

For a prediction, the parties walk through the trees together, and each passive party answers for its own splits.
"""

import math
from dataclasses import KW_ONLY, dataclass
from typing import Literal

import numpy as np
import torch

from p2pfl.bounds import bounded
from p2pfl.errors import CourseError, require
from p2pfl.learn.columns.block_logistic import Floats, sigmoid
from p2pfl.learn.columns.boosted_trees import Integers
from p2pfl.learn.columns.tree_growing import SplitRules
from p2pfl.learn.columns.tree_objectives import ONE, TreeObjective, fixed
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor
from p2pfl.tables.vertical.parties import vertical_algorithm
from p2pfl.tables.vertical.tree_active import TreeActiveParty
from p2pfl.tables.vertical.tree_passive import BoostPassiveParty
from p2pfl.tables.vertical.tree_settings import VerticalTreeSettings, trees_part

__all__ = ["VERTICAL_BOOST", "BoostActiveParty", "BoostSettings"]


@dataclass(frozen=True, slots=True)
class BoostSettings(VerticalTreeSettings):
    """The table [course] of a course file. A round grows one tree, or one for each of more than two classes."""

    name: str = "vertical-boost"
    lr: float = bounded(0.3, above=0, most=1)
    """The learning rate: the share of each tree that is added."""
    l2: float = bounded(1.0, least=0)
    """The strength with which the values of leaves are pulled towards zero: lambda of XGBoost."""
    min_child_weight: float = bounded(1.0, least=0)
    """The smallest sum of second derivatives on each side of a split, as in XGBoost. At first, 1 means four rows of two
    classes, and one row in a regression."""
    _: KW_ONLY
    loss: Literal["squared", "absolute"] = "squared"
    """The error that a regression minimises: `squared` or `absolute`."""
    patience: int = bounded(0, least=0)
    """Stop when the loss on the test rows has not fallen for so many rounds, and keep the trees up to the best round.
    0: grow and keep all trees."""

    def __post_init__(self) -> None:
        VerticalTreeSettings.__post_init__(self)
        chosen = "course.patience chooses the trees by true labels, which course.label_epsilon would not cover"
        require(not (self.patience and self.label_epsilon), f"{chosen}; leave one of them out")

    def check_labels(self, classes: int) -> None:
        VerticalTreeSettings.check_labels(self, classes)
        sentence = 'course.loss is "absolute", but data.label has classes; leave it out'
        require(not (classes and self.absolute), f'{sentence}, or set data.task to "regression"')

    @property
    def absolute(self) -> bool:
        return self.loss == "absolute"


class BoostActiveParty(TreeActiveParty):
    """The party with the labels: grows each tree on the errors of those before it."""

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context)
        self._boost: BoostSettings = context.settings
        self._objective = TreeObjective.of(len(self.table.classes) or None, absolute=self._boost.absolute)
        self._base, self._unit = 0.0, 1.0  # trees fit (label - base) / unit
        self._best, self._best_loss, self._best_z = 0, math.inf, self.z  # with patience: the best round, from 1

    def begin(self) -> None:
        super().begin()
        if self._boost.patience and not self.has_tests:
            few = "course.patience needs the loss of the test rows, but they are fewer than course.min_rows"
            raise CourseError(f"{few}; raise data.test_share, or leave it out")
        if not self.table.classes:
            y, absolute = self.y[: self.training], self._boost.absolute
            self._base = float(np.median(y) if absolute else y.mean())
            self._unit = float(np.abs(y - self._base).mean() if absolute else y.std()) or 1.0

    def kept(self) -> RoleState:
        best: RoleState = {"best": self._best, "best_loss": self._best_loss, "best_z": torch.from_numpy(self._best_z)}
        return {**super().kept(), **(best if self._best else {})}

    def found(self, kept: RoleState) -> None:
        super().found(kept)
        if "best" in kept:
            self._best, self._best_loss = int(kept["best"]), float(kept["best_loss"])
            self._best_z = as_tensor(kept["best_z"]).numpy()

    def ended_early(self) -> str:
        stalled = 0 < self._boost.patience <= self.round - self._best
        return f"the loss has not fallen since round {self._best}, whose trees are kept" if stalled else ""

    def derivatives(self) -> Integers:
        scores = self.z[: self.training] - (self._base if self.round else 0.0)  # the first tree's leaves have the base
        labels = self.targets[: self.training] - self._base
        if self._objective.loss == "logistic":  # another form of the sigmoid would change last bits of released trees
            chances = sigmoid(scores[:, 0])
            return fixed(np.stack([chances - labels, chances * (1 - chances)], 1))[None]
        return self._objective.derivatives(scores / self._unit, labels / self._unit)

    def split_rules(self, derivatives: Integers) -> SplitRules:
        """Sums have no counts, so each side must weigh as much as `min_rows` of the heaviest rows."""
        heaviest = 1 / 4 if self._objective.loss == "logistic" else int(derivatives[:, 1].max()) / ONE
        least = max(self._boost.min_child_weight, self.least * heaviest)
        return SplitRules(self._boost.l2, least, least_gain=0.0)

    def leaves(self, first: Floats, second: Floats) -> Floats:
        steps: Floats = -self._boost.lr * self._unit * first / np.where(second > 0, second + self._boost.l2, 1.0)
        return steps + self._base if self._base and not self.round else steps

    def measured(self) -> dict[str, float]:
        done, metrics = self.round + 1, self._metrics()
        if not self._boost.patience:
            return metrics
        if metrics["loss"] < self._best_loss:
            self._best, self._best_loss, self._best_z = done, metrics["loss"], self.z
        elif done in (self._best + self._boost.patience, self._boost.rounds):
            self.drop_after(self._best)
            self.z = self._best_z
            return self._metrics()
        return metrics

    def _metrics(self) -> dict[str, float]:
        return self.metrics(self.z if self._objective.outputs > 1 else self.z[:, 0])


VERTICAL_BOOST = vertical_algorithm("vertical-boost", BoostSettings, BoostActiveParty, BoostPassiveParty, trees_part)
"""Gradient-boosted trees. https://arxiv.org/abs/1901.08755"""
