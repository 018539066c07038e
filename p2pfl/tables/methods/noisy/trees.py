"""`boost` with noise. The splits are drawn, so each tree takes one sum: that of the derivatives in its leaves.

S. Maddock and others: "Federated Boosted Decision Trees with Differential Privacy", CCS 2022,
https://arxiv.org/abs/2210.02910. Deviations: the bins come from one noisy histogram, and each level of a tree has one
split.
"""

import math
from collections.abc import Generator, Sequence
from random import Random

import msgspec
import numpy as np
from msgspec.structs import asdict, replace

from p2pfl.data.site_table import Numbers
from p2pfl.errors import require
from p2pfl.learn.columns.tree_growing import BinLayout
from p2pfl.privacy.noisy_sums import CellTerms, NoisyTotal, RowTerms, SumNoise
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.methods.noisy.measuring import MeasureModel, measured
from p2pfl.tables.methods.noisy.public import LabelKind, ListedMethod, PublicColumns, PublicRows, RowQuestion
from p2pfl.tables.methods.noisy.survey import CountColumns, CountRows, NoisySurvey, surveyed
from p2pfl.tables.models.binned_rows import TreeNodes, binned_cells, layout_of
from p2pfl.tables.models.tree_model import GrownTrees, TreeEnsemble, TreeTask
from p2pfl.tables.sums.noisy import MAX_SUMS, NoisyQuestion
from p2pfl.tables.variables.portable import combined, portable_log

__all__ = ["NoisyBoost"]

_SURVEY, _VERDICT = 0.1, 0.05  # shares of the budget; the verdict needs one only if no rows are held out
_BINS, _MAX_DEPTH = 32, 10
_LEAF_ROWS = 150  # in deviations of the whole budget's noise
_BOLDER = 6  # a drawn split finds less than a chosen one, so more of its tree is added
_LARGEST_STEP = 2.0


def _factors(task: TreeTask) -> tuple[float, float]:
    """The factors of a row's first and second derivatives with which their length is at most 1.

    With two classes, g² + (2 p (1 - p))² is at most 1. In a regression, errors are cut at one deviation of the label.
    """
    if task.label.values is None:
        return 2 / math.sqrt(5), 1 / math.sqrt(5)
    return (1.0, 2.0) if len(task.label.values) == 2 else (1 / math.sqrt(2), math.sqrt(2))


class SumLeaves(RowQuestion):
    """Asks for the derivatives in the leaves of a tree. The history is the `TreeTask`, and the trees so far."""

    levels: list[int]
    """The split of each level."""
    start: list[float]
    """The scores before the first tree, which then includes them."""

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        site = rows.kept.get("trees")
        if site is None or site.history != list(history[: len(site.history)]):
            site = rows.kept["trees"] = _Scores(history[0], rows)
        task, scores = site.task, site.after(history) + np.array(self.start)
        if len(self.levels) > _MAX_DEPTH:
            raise ValueError("the tree is too deep")
        leaves = TreeNodes(np.array(_splits(self.levels, 1)), site.layout).leaves(site.cells)[0]
        predicted = task.objective.predictions(scores)
        errors = task.objective.targets(site.labels) - predicted
        if task.label.values is None:
            errors, weights = np.sign(errors) if task.absolute else errors.clip(-1, 1), np.ones_like(errors)
        else:
            weights = predicted * (1 - predicted)
        first, second = _factors(task)
        size, values = 1 << len(self.levels), np.hstack([first * errors, second * weights]) * rows.used[:, None]
        return {"leaves": CellTerms(size, leaves - (size - 1), values)}


class _Scores:
    """The rows of a site in bins, with their scores after the trees of a history."""

    def __init__(self, task: bytes, rows: PublicRows) -> None:
        self.task, self.history = msgspec.msgpack.decode(task, type=TreeTask), [task]
        self.layout, self.labels = layout_of(self.task.design), self.task.labels(rows.table)
        self.cells = binned_cells(self.task.design, rows.table, self.layout)
        self._scores = np.zeros((len(self.labels), self.task.objective.outputs))

    def after(self, history: Sequence[bytes]) -> Numbers:
        for entry in history[len(self.history) :]:
            trees, outputs = msgspec.msgpack.decode(entry, type=GrownTrees), self._scores.shape[1]
            nodes = trees.nodes(self.layout, outputs)
            self._scores = self._scores + nodes.added(np.array(trees.values), nodes.leaves(self.cells), outputs)
            self.history.append(entry)
        return self._scores


def _splits(levels: Sequence[int], outputs: int) -> list[int]:
    """The splits of whole trees with these levels, one for each output; see TreeNodes."""
    return [split for level, split in enumerate([*levels, -1]) for _ in range(outputs << level)]


class NoisyBoost(ListedMethod):
    """The method `boost` in a course with noise."""

    questions = CountRows | CountColumns | SumLeaves | MeasureModel
    result = TreeEnsemble

    def __init__(self, context: SeatContext) -> None:
        label: LabelKind = "number" if context.data.task == "regression" else "classes"
        super().__init__(context, PublicColumns(context.data, context.seed, label))
        settings = context.settings
        self.holdout = settings.holdout
        for name, most in (("rounds", MAX_SUMS // 2), ("depth", _MAX_DEPTH)):
            value = getattr(settings, name)
            require(value <= most, f"course.{name} is {value}, but with noise it can be at most {most}")
        absolute = settings.loss == "absolute" and label == "classes"
        require(not absolute, "course.loss is 'absolute', which is for a number; set data.task to 'regression'")

    def steps(self, noise: SumNoise) -> Generator[NoisyQuestion, NoisyTotal, TreeEnsemble]:
        """Find the bins, grow the trees, and measure them."""
        settings = self.settings
        survey = yield from surveyed(self, noise, _SURVEY)
        features = [
            each if each.values else replace(each, cuts=survey.histograms[each.name].cuts(settings.bins or _BINS))
            for each in survey.design.features
        ]
        design = replace(survey.design, features=features)
        task = TreeTask(design=design, absolute=settings.loss == "absolute", holdout=self.holdout)
        draws, layout, start = Random(design.seed), layout_of(design), _start(task, survey)
        choices, history, rounds = _choices(layout, survey), [msgspec.msgpack.encode(task)], []
        depth = settings.depth or _depth(task, survey, noise)
        share = (1 - _SURVEY - _VERDICT * (not self.holdout)) / settings.rounds
        odds = [len(splits).bit_length() for splits, _ in choices]  # a column with more splits has more to learn
        for number in range(settings.rounds):
            columns = [number % len(choices), *draws.choices(range(len(choices)), odds, k=depth - 1)]
            levels = [draws.choices(*choices[column])[0] for column in columns]
            total = yield NoisyQuestion(SumLeaves(levels, start.tolist()), share, False, tuple(history), number > 0)
            rounds.append(self._tree(task, levels, total, start))
            history.append(msgspec.msgpack.encode(GrownTrees(rounds[-1].splits, rounds[-1].values)))
            start = 0 * start
        model = TreeEnsemble(**asdict(task), rounds=rounds, grown=len(rounds), drawn=True)
        held_out = self.holdout > 0
        quality = yield from measured(model, survey, noise, 1.0 if held_out else _VERDICT, held_out=held_out)
        return replace(model, quality=quality)

    def _tree(self, task: TreeTask, levels: Sequence[int], total: NoisyTotal, start: Numbers) -> GrownTrees:
        """The trees of a round. The noisier the sums of a leaf are, the more its value is pulled towards zero."""
        (first, second), outputs = _factors(task), len(start)
        sums = total.sums["leaves"].reshape(-1, 2, outputs).transpose(1, 2, 0)
        errors, weights = sums[0] / first, np.maximum(sums[1] / second, 0)
        pull = self.settings.l2 + (6 if task.label.values is None else 10) * total.deviation / first
        values, masses = list[float](), list[float]()
        for level in range(len(levels) + 1):
            error, weight = (combined(each.reshape(outputs << level, -1), 1.0) for each in (errors, weights))
            steps = (error / (weight + pull)).clip(-_LARGEST_STEP, _LARGEST_STEP)
            values += (min(1.0, _BOLDER * self.settings.lr) * steps + start.repeat(1 << level)).tolist()
            masses += weight.tolist()
        return GrownTrees(_splits(levels, outputs), values, [0.0] * len(values), masses)


def _depth(task: TreeTask, survey: NoisySurvey, noise: SumNoise) -> int:
    """The depth at which the leaves still stand out from the noise. A rare class counts like fewer rows."""
    rows = float(survey.design.rows)
    if task.label.values is not None:
        usual = min(rows, float(survey.histograms[task.label.name].counts[:-1].max()))
        rows = 2 * math.sqrt(usual * (rows - usual))
    return min(5, max(2, int(rows / noise.deviation(1) / _LEAF_ROWS).bit_length() - 1))


def _start(task: TreeTask, survey: NoisySurvey) -> Numbers:
    """The scores of a model without features."""
    if task.label.values is None:
        return np.zeros(1)
    logs = portable_log(np.maximum(survey.histograms[task.label.name].counts[:-1], max(1.0, survey.deviation)))
    return np.asarray(logs[1:] - logs[0] if len(logs) == 2 else logs - logs.max())


def _choices(layout: BinLayout, survey: NoisySurvey) -> list[tuple[list[int], list[float]]]:
    """The splits of each column that has some, with their odds. A category is drawn by the rows that it parts."""
    found = []
    for column, feature in enumerate(survey.design.features):
        splits, counts = np.flatnonzero(layout.column == column).tolist(), survey.histograms[feature.name].counts
        parted = np.minimum(counts, math.fsum(counts) - counts)[: len(splits)] + survey.deviation
        found.append((splits, parted.tolist() if feature.values else [1.0] * len(splits)))
    return [each for each in found if each[0]]
