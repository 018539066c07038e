"""The side that adds in `boost` and `forest`: it grows trees level by level, with one sum for each level.

Sites send the histograms of the smaller of two siblings only; the other's are the difference to their parent. All sums
are integers, and all draws follow from the seed and the content of rows. So the dealing of rows changes no bit.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import msgspec
import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from p2pfl.data.site_table import Counts, SiteTable
from p2pfl.errors import CourseError
from p2pfl.learn.columns.tree_growing import BinLayout, LevelSplits, SplitRules, best_splits, drawn_columns, leaf_values
from p2pfl.learn.columns.tree_objectives import ONE
from p2pfl.learn.evaluation.totals import Quality
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.preparing import TableLearner, Wanted
from p2pfl.tables.methods.tree_sites import (
    DEEPEST,
    MAX_BATCH,
    MAX_CELLS,
    USUAL_BINS,
    USUAL_DEPTH,
    TreeQuestion,
    TreeSettings,
    TreeSite,
    channels_of,
)
from p2pfl.tables.models.binned_rows import layout_of
from p2pfl.tables.models.tree_model import MAX_DEPTH, GrownTrees, TreeEnsemble, TreeTask
from p2pfl.tables.sums.method import Question
from p2pfl.tables.variables.design import Design, Feature
from p2pfl.tables.variables.measuring import pooled_quality
from p2pfl.tables.variables.persons import PERSON
from p2pfl.tables.variables.small_cells import is_small

__all__ = ["TreeLearner"]

_LEAF_STEP, _LARGEST_LEAF = 2.0**-30, 4096.0  # multiples of this step add up exactly in float64
_BATCH_CELLS = 1 << 22  # a forest grows as many trees at once as keep a level below this
_FEW_KINDS = 1000  # of different rows
_FEWEST_BINS, _ROWS_PER_BIN = 8, 4
_WORTH_GOING_ON = 0.5  # of the best gain: a split with so much is preferred if its sides can be summed
_encode = msgspec.msgpack.encode


class _Growth(Struct, kw_only=True):
    """All that whoever adds knows so far."""

    history: list[bytes]
    """The task, and the finished rounds as sites need them."""
    finished: list[bytes] = []
    """The same rounds with their gains and weights."""
    grown: int = 0
    losses: list[float] = []
    """On the held-out rows, after each round, if there is `patience`."""
    trees: GrownTrees | None = None
    """The growing trees. None: the metrics are asked for."""
    asked: list[int] = []
    names: list[int] = []
    """For each node that is split next: the number of its tree, and its path as bits after a 1. They seed draws."""
    parents: bytes = b""
    """The histograms of the parents of the asked nodes."""
    level: int = 0


@lru_cache(maxsize=4)
def _task_of(entry: bytes) -> tuple[TreeTask, BinLayout]:
    task = msgspec.msgpack.decode(entry, type=TreeTask)
    return task, layout_of(task.design)


@dataclass(eq=False)
class TreeLearner(TableLearner):
    """Grows the trees of a course. Its further fields are the points in which `boost` and `forest` differ."""

    settings: TreeSettings
    averaged: bool
    rate: float
    """The share of each tree that is added."""
    l2: float = 0.0
    min_child_weight: float = 0.0
    absolute: bool = False
    patience: int = 0
    result = TreeEnsemble

    def __post_init__(self) -> None:
        self.wanted = Wanted(bins=self.settings.bins or USUAL_BINS)
        self._sites: dict[SiteTable, tuple[bytes, TreeSite]] = {}

    def most_bins(self, rows: int, least: int) -> int:
        """Those of the course or, if it leaves them open and has a `min_rows`, half the root of the rows."""
        if self.settings.bins or least <= 1:
            return self.wanted.bins
        return min(max(_FEWEST_BINS, math.isqrt(rows) // 2), USUAL_BINS)

    def _limits(self, design: Design) -> tuple[int, int]:
        """The depth of the trees, and the fewest rows or persons of a node that is summed."""
        if self.settings.depth or design.min_rows <= 1:
            return self.settings.depth or USUAL_DEPTH, 0
        return DEEPEST, _ROWS_PER_BIN * max(_FEWEST_BINS, *(len(each.cuts) + 1 for each in design.features))

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The histograms or the metrics of a site."""
        if not history:
            raise CourseError("the question about trees lacks its history")
        if table not in self._sites or self._sites[table][0] != history[0]:
            self._sites[table] = history[0], TreeSite(history[0], table, self.settings)
        return self._sites[table][1].answer(history[1:], msgspec.msgpack.decode(question, type=TreeQuestion))

    def begin(self, design: Design, counts: Mapping[str, list[int]]) -> Question:
        """Ask for the roots of the first round."""
        holdout = self.settings.holdout
        assert design.label is not None, "it is wanted"
        if self.absolute and design.label.values is not None:
            raise CourseError(
                f"course.loss is 'absolute', but {design.label.name!r} has classes",
                remedy="remove it, or set data.task to 'regression'",
            )
        if holdout and not design.by_person and _kinds(design, counts) < min(design.rows, _FEW_KINDS):
            note = "no rows are held out: the columns have so few values that whole groups of equal rows would be lost"
            design, holdout = msgspec.structs.replace(design, notes=[*design.notes, note]), 0.0
        design = msgspec.structs.replace(design, features=[each.bare() for each in design.features])
        task = TreeTask(design=design, averaged=self.averaged, absolute=self.absolute, holdout=holdout)
        return self._roots(_Growth(history=[_encode(task)]))

    def advance(self, state: bytes, total: Total) -> Question | bytes:
        """Split a level, and ask for the next one."""
        growth = msgspec.msgpack.decode(state, type=_Growth)
        if "loss" in total.reals:
            rows, loss = total.reals["loss"]
            if not rows:
                raise CourseError("course.patience needs held-out rows, but this table has none", remedy="set it to 0")
            growth.losses.append(float(loss / rows))
            if (late := len(growth.losses) - 1 - int(np.argmin(growth.losses))) and (
                growth.trees is None or late >= self.patience
            ):
                del growth.history[-late:], growth.finished[-late:]
                return self._metrics(growth, loss=False)
        if growth.trees is None:
            return self._result(growth, total)
        self._split(growth, growth.trees, total.counts["histograms"])
        if growth.asked:
            return self._level(growth)
        growth.finished.append(_encode(growth.trees))
        growth.history.append(_encode(GrownTrees(growth.trees.splits, growth.trees.values)))
        growth.grown += self._batch(growth)
        if growth.grown < self.settings.rounds:
            return self._roots(growth)
        return self._metrics(growth, loss=self.patience > 0)

    # -- questions ---------------------------------------------------------------------------------------------------

    def _batch(self, growth: _Growth) -> int:
        """The trees of the present round, for each output."""
        task, layout = _task_of(growth.history[0])
        fitting = _BATCH_CELLS // (task.objective.outputs * layout.cells << self._limits(task.design)[0] - 1)
        return max(1, min(MAX_BATCH, fitting, self.settings.rounds - growth.grown)) if task.averaged else 1

    def _roots(self, growth: _Growth) -> Question:
        outputs = _task_of(growth.history[0])[0].objective.outputs
        roots, first = self._batch(growth) * outputs, growth.grown * outputs
        growth.trees, growth.level = GrownTrees([-1] * roots, [0.0] * roots, [0.0] * roots, [0.0] * roots), 0
        growth.asked = list(range(roots))
        growth.names = [(first + root) << MAX_DEPTH + 1 | 1 for root in range(roots)]
        return replace(self._level(growth), same_round=False)

    def _level(self, growth: _Growth) -> Question:
        assert growth.trees is not None, "trees are growing"
        if (cells := len(growth.asked) * _task_of(growth.history[0])[1].cells) > MAX_CELLS:
            raise CourseError(
                f"level {growth.level + 1} of the trees needs a sum of {cells:,} bins, more than {MAX_CELLS:,}",
                remedy="lower course.depth or course.bins",
            )
        loss = bool(self.patience and growth.grown and not growth.level)
        content = _encode(TreeQuestion(growth.grown, growth.trees.splits, growth.asked, loss))
        history = growth.history[: 1 if self.averaged else None]  # a forest's trees do not build on each other
        return Question(_encode(growth), content, same_round=True, history=tuple(history))

    def _metrics(self, growth: _Growth, *, loss: bool) -> Question:
        growth.trees = None
        content = _encode(TreeQuestion(loss=loss))
        return Question(_encode(growth), content, same_round=True, history=tuple(growth.history))

    # -- totals ------------------------------------------------------------------------------------------------------

    def _split(self, growth: _Growth, trees: GrownTrees, total: Counts) -> None:
        """Split the asked nodes and their siblings, and choose the nodes to ask for next."""
        task, layout = _task_of(growth.history[0])
        nodes, sums = _with_siblings(growth, total.reshape(channels_of(task), len(growth.asked), layout.cells))
        counted, (depth, summed) = len(sums) == 3, self._limits(task.design)
        least = task.design.min_rows * (PERSON if task.design.by_person else 1)
        weight = self.min_child_weight if counted else max(self.min_child_weight, least)
        rules, names = SplitRules(self.l2, weight, least * counted), np.array(growth.names, np.int64)
        allowed = None
        classes = bool(task.design.label and task.design.label.values)
        if (share := self.settings.share_of_columns(classes=classes)) < 1:
            allowed = drawn_columns(names, len(layout.columns), share, task.design.seed)
        found = best_splits(sums.transpose(1, 2, 0), layout, rules, allowed)
        summed *= 1 if counted and not task.design.by_person else ONE
        if summed and growth.level + 1 < depth:
            found = _with_large_sides(found, sums, layout, rules, allowed, summed)
        parted = np.flatnonzero(found.split >= 0)
        children = np.stack([found.left[parted], found.right[parted]], 1)
        pairs = len(trees.splits) + np.arange(2 * len(parted)).reshape(-1, 2)
        self._record(trees, nodes, found, children.reshape(-1, len(sums)))
        growth.level += 1
        large = children[..., 1] >= 2 * weight * ONE
        if counted:
            large &= children[..., 2] >= 2 * least
        further = large.any(1) & (children[..., -1] >= summed).all(1) & (growth.level < depth)
        smaller = children[further, :, -1].argmin(1)
        growth.asked = (pairs[further, 0] + smaller).tolist()
        above = names[parted[further], None]
        growth.names = (above + above % (2 << MAX_DEPTH) + np.arange(2)).ravel().tolist()
        growth.parents = sums[:, parted[further]].astype("<i8", copy=False).tobytes()

    def _record(self, trees: GrownTrees, nodes: Counts, found: LevelSplits, children: Counts) -> None:
        """Enter the splits of a level, and add its children as leaves."""
        sums = np.concatenate([found.left + found.right, children])
        steps = (self.rate * leaf_values(sums, self.l2)).clip(-_LARGEST_LEAF, _LARGEST_LEAF)
        values, weights = (np.rint(steps / _LEAF_STEP) * _LEAF_STEP).tolist(), (sums[:, 1] / ONE).tolist()
        for at, (node, split, gain) in enumerate(zip(nodes, found.split.tolist(), found.gain.tolist(), strict=True)):
            trees.splits[node], trees.gains[node] = split, abs(gain)
            trees.values[node], trees.weights[node] = values[at], weights[at]
        trees.splits += [-1] * len(children)
        trees.gains += [0.0] * len(children)
        trees.values += values[len(nodes) :]
        trees.weights += weights[len(nodes) :]

    def _result(self, growth: _Growth, total: Total) -> bytes:
        task, _ = _task_of(growth.history[0])
        rounds = [msgspec.msgpack.decode(each, type=GrownTrees) for each in growth.finished]
        design = msgspec.structs.replace(task.design.changed(Feature.bare), label=task.label.unbounded())
        fields: dict[str, Any] = msgspec.structs.asdict(task) | {"design": design}
        model = TreeEnsemble(**fields, rounds=rounds, grown=growth.grown, quality=_quality(task, total))
        return msgspec.json.encode(model)


def _with_large_sides(
    best: LevelSplits, sums: Counts, layout: BinLayout, rules: SplitRules, allowed: NDArray[np.bool_] | None, size: int
) -> LevelSplits:
    """Prefer splits whose sides have this size in the last channel, since a tree ends at any other."""
    large = replace(rules, min_child_weight=max(rules.min_child_weight, size / ONE))
    large = replace(rules, min_rows=max(rules.min_rows, size)) if len(sums) == 3 else large
    other = best_splits(sums.transpose(1, 2, 0), layout, large, allowed)
    taken = other.gain >= _WORTH_GOING_ON * best.gain
    return LevelSplits(*(np.where(taken, theirs.T, ours.T).T for ours, theirs in zip(best, other, strict=True)))


def _with_siblings(growth: _Growth, sums: Counts) -> tuple[Counts, Counts]:
    """The asked nodes and their siblings, in order, and their histograms as (channels, nodes, cells)."""
    asked = np.array(growth.asked)
    if not growth.level:
        return asked, sums
    assert growth.trees is not None, "trees are growing"
    right = (len(growth.trees.splits) - asked) % 2  # the last node is a right child
    places, both = 2 * np.arange(len(asked)), np.empty((len(sums), 2 * len(asked), sums.shape[2]), np.int64)
    both[:, places + right] = sums
    both[:, places + 1 - right] = np.frombuffer(growth.parents, "<i8").reshape(sums.shape) - sums
    return ((asked - right)[:, None] + np.arange(2)).ravel(), both


def _quality(task: TreeTask, total: Total) -> Quality | None:
    """The metrics, unless fewer than `min_rows` rows are behind them, without those that count a small class."""
    if task.label.values is not None:
        totals = total.counts["metrics"].astype(np.float64)
    else:
        step = task.units[1]
        scales = (1, 1, step, step * step, step * step, step)
        totals = np.array([float(each) * by for each, by in zip(total.reals["metrics"], scales, strict=True)])
    found = pooled_quality(totals, len(task.label.values or ()), task.design, total.reals)
    if found is None:
        return None
    rows = total.counts.get("metrics", np.zeros(0, np.int64))[2:][: len(task.label.values or ())].tolist()
    least = task.design.min_rows
    persons, *classes = total.counts.get("persons", np.array([found.rows, *rows])).tolist()
    found = found.of_merged_rows() if task.design.merged_rows and classes else found
    if persons < least or (is_small(others := sum(sorted(classes)[:-1]), least) and found.by != "auc"):
        return None
    if not any(is_small(count, least) for count in classes):
        return found
    shown = ["auc", *["accuracy"] * (others >= least)]
    return replace(
        found,
        metrics={name: round(value, 2) for name, value in found.metrics.items() if name in shown},
        guessing={name: round(value, 2) for name, value in found.guessing.items() if name in shown},
        chance=math.ceil(10 * found.chance) / 10,
        rare=None,
        interval=found.interval and (math.floor(10 * found.interval[0]) / 10, math.ceil(10 * found.interval[1]) / 10),
    )


def _kinds(design: Design, counts: Mapping[str, list[int]]) -> float:
    """An estimate of how many different rows there can be."""
    assert design.label is not None, "it is wanted"
    return math.prod(
        float(np.count_nonzero(counts[each.name]))
        if each.values is not None
        else math.inf
        if counts[each.name][2]
        else 1 + 3 * each.deviation
        for each in (*design.features, design.label)
    )
