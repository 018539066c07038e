"""Boosted trees or a forest on whole rows, as the result of a course."""

import math

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.host.monitoring.elements import TextTable
from p2pfl.learn.columns.tree_growing import BinLayout, importance
from p2pfl.learn.columns.tree_objectives import TreeObjective
from p2pfl.tables.models.binned_rows import TreeNodes, binned_cells, held_rows, layout_of
from p2pfl.tables.models.xgboost_file import xgboost_model, xgboost_tree
from p2pfl.tables.results.method_result import Sheet, TableModel
from p2pfl.tables.results.shown import MAX_BARS, Bars, ShownResult
from p2pfl.tables.variables.design import Design, Feature

__all__ = ["LEAST_SHARE", "MAX_DEPTH", "GrownTrees", "TreeEnsemble", "TreeTask"]

MAX_DEPTH = 16
LEAST_SHARE = 1e-6  # of a class, if no tree of a forest votes for it
_LARGEST = 1e30
_DRAWN = "The splits were drawn, so they tell nothing about the importance of columns."


class TreeTask(Struct, kw_only=True):
    """The task of all trees of a run."""

    design: Design
    averaged: bool = False
    """Whether the trees are a forest. They then fit the label itself, or the share of each class."""
    absolute: bool = False
    holdout: float = 0.0

    def __post_init__(self) -> None:
        label, features = self.design.label, self.design.features
        if label is None or not features or (label.values is not None and len(label.values) < 2):
            raise ValueError("trees need features, and a label that varies")
        if any(each.values == [] or each.cuts != sorted(each.cuts) for each in features):
            raise ValueError("a feature has no categories, or its cuts are not in order")

    @property
    def label(self) -> Feature:
        """The column to predict."""
        assert self.design.label is not None, "it is checked"
        return self.design.label

    @property
    def objective(self) -> TreeObjective:
        """The loss of boosting. A forest takes only its targets."""
        return TreeObjective.of(None if self.label.values is None else len(self.label.values), absolute=self.absolute)

    @property
    def units(self) -> tuple[float, float]:
        """The label's value for a score of 0, and its step for a score of 1. So any scale has the same precision."""
        return (self.label.mean, self.label.deviation or 1.0) if self.label.values is None else (0.0, 1.0)

    def labels(self, table: SiteTable) -> Numbers:
        """(rows,) class numbers, or standardised values. NaN: the row is left out."""
        return (self.design.labels(table) - self.units[0]) / self.units[1]

    def logits(self, scores: Numbers) -> Numbers:
        """(rows, classes) the logits that follow from the sums of leaves."""
        binary = scores.shape[1] == 1
        if not self.averaged:
            return np.hstack([np.zeros_like(scores), scores]) if binary else scores
        shares = np.hstack([1 - scores, scores]) if binary else scores
        found: Numbers = np.log(np.maximum(shares, LEAST_SHARE))
        return found


class GrownTrees(Struct):
    """The trees of one round, with one entry for each of their `TreeNodes`."""

    splits: list[int]
    values: list[float]
    """The amount that a node would add to a score if it were a leaf."""
    gains: list[float] = []
    weights: list[float] = []
    """The sums of second derivatives. Sites need neither these nor the gains."""

    def nodes(self, layout: BinLayout, outputs: int) -> TreeNodes:
        """Their shape. Raises ValueError if they are malformed."""
        if not all(abs(each) < _LARGEST for part in (self.values, self.gains, self.weights) for each in part):
            raise ValueError("a number of a tree is too large")
        if len(self.values) != len(self.splits) or not all(-1 <= each < _LARGEST**0.5 for each in self.splits):
            raise ValueError("the values of a tree do not fit its splits")
        nodes = TreeNodes(np.array(self.splits, np.int64), layout)
        if nodes.roots % outputs or nodes.depth > MAX_DEPTH:
            raise ValueError("the trees are too deep, or do not fit the classes")
        return nodes


class TreeEnsemble(TableModel, kw_only=True):
    """The result of `boost` and `forest`."""

    design: Design
    averaged: bool
    absolute: bool
    holdout: float
    rounds: list[GrownTrees]
    grown: int
    """The trees that were grown for each output. With `patience`, the last of them are not kept."""
    drawn: bool = False
    """Whether the splits were drawn, as in a course with noise. They then have no gains."""

    def __post_init__(self) -> None:
        outputs, layout = self.task.objective.outputs, layout_of(self.design)
        for trees in self.rounds:
            trees.nodes(layout, outputs)
            if not len(trees.splits) == len(trees.gains) == len(trees.weights) or min(trees.gains) < 0:
                raise ValueError("the gains or weights of a tree do not fit its splits")
        if not self.rounds or not all(map(math.isfinite, self.task.units)):
            raise ValueError("the model has no trees, or its label has no scale")

    @property
    def task(self) -> TreeTask:
        """The task of the trees."""
        return TreeTask(design=self.design, averaged=self.averaged, absolute=self.absolute, holdout=self.holdout)

    def scores(self, table: SiteTable) -> Numbers:
        """Logits, or predictions in the units of the label."""
        task, layout = self.task, layout_of(self.design)
        cells, outputs = binned_cells(self.design, table, layout), task.objective.outputs
        scores = np.zeros((len(table), outputs))
        for trees in self.rounds:
            nodes = trees.nodes(layout, outputs)
            scores += nodes.added(np.array(trees.values), nodes.leaves(cells), outputs)
        return task.units[0] + task.units[1] * scores[:, 0] if task.label.values is None else task.logits(scores)

    def held_out(self, table: SiteTable) -> NDArray[np.bool_] | None:
        """The rows that no tree has learned from, and that have a label."""
        if not self.holdout:
            return None
        return held_rows(self.design, table, self.holdout) & ~np.isnan(self.design.labels(table))

    def importance(self) -> dict[str, float]:
        """The share of each column in the gain of all splits, largest first."""
        splits = np.concatenate([trees.splits for trees in self.rounds])
        gains = np.concatenate([trees.gains for trees in self.rounds])[splits >= 0]
        shares = importance(layout_of(self.design).column[splits[splits >= 0]], gains, len(self.design.features))
        return {self.design.features[at].name: float(shares[at]) for at in np.argsort(-shares, kind="stable")}

    def shown(self) -> ShownResult:
        """The importance of the columns."""
        design, shares, outputs = self.design, self.importance(), self.task.objective.outputs
        kept = sum(2 * trees.splits.count(-1) - len(trees.splits) for trees in self.rounds) // outputs
        trees = f"{kept:,} {'averaged' if self.averaged else 'boosted'} tree{'s' * (kept != 1)}"
        each = f" for each of {outputs} classes" * (outputs > 1)
        notes = [*design.notes]
        if kept < self.grown:
            notes.append(f"{self.grown - kept:,} more were grown, but did not lower the loss on held-out rows")
        if not (self.drawn or any(shares.values())):
            more = "persons" if design.by_person else "rows"
            notes.append(f"no tree has a split, so all rows get one prediction; add {more}, or lower course.min_rows")
        rows = [[name, f"{100 * share:.1f} %"] for name, share in shares.items() if not self.drawn]
        return ShownResult(
            f"{trees}{each}, from {design.rows:,} rows of {design.site_count} site{'s' * (design.site_count != 1)}",
            _DRAWN if self.drawn else "Importance is a column's share in the gain of all splits.",
            notes,
            [TextTable("Importance of all columns", ["column", "importance"], rows)] if len(rows) > MAX_BARS else [],
            [Bars("Importance of columns", shares)] if any(shares.values()) else [],
        )

    def sheets(self) -> dict[str, Sheet]:
        return {} if self.drawn else {"importance": (["column", "importance"], self.importance().items())}

    def files(self) -> dict[str, bytes]:
        """The model for XGBoost, and the importance of the columns."""
        task, layout = self.task, layout_of(self.design)
        outputs, (base, step), trees = task.objective.outputs, task.units, []
        for each in self.rounds:
            nodes = each.nodes(layout, outputs)
            numbers = np.array([each.values, each.gains, each.weights]) * [[step], [step * step], [1]]
            trees += [xgboost_tree(self.design, nodes, root, numbers) for root in range(nodes.roots)]
        loss = "squared" if self.averaged else task.objective.loss
        return {"model.json": xgboost_model(self.design, trees, loss, outputs, base), **super().files()}
