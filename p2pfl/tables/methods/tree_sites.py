"""The side of a site in `boost` and `forest`: the questions, and its answers.

The history of a question is the `TreeTask`, and then the `GrownTrees` of each round. An answer follows from these, the
question and the table alone. The scores and places of the rows are kept only to save time.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from fractions import Fraction

import msgspec
import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from p2pfl.data.draws import drawn_rows
from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.errors import CourseError, require
from p2pfl.learn.columns.tree_growing import histograms
from p2pfl.learn.columns.tree_objectives import FRACTION_BITS, TreeObjective
from p2pfl.sums.protocols.exact import Summand, exact_sum
from p2pfl.tables.models.binned_rows import TreeNodes, binned_cells, held_rows, keys_of, layout_of
from p2pfl.tables.models.tree_model import MAX_DEPTH, GrownTrees, TreeTask
from p2pfl.tables.sums.method import TableSettings
from p2pfl.tables.variables.measuring import quality_totals, quality_units, related_rows
from p2pfl.tables.variables.persons import persons_in, row_shares

__all__ = [
    "DEEPEST", "MAX_BATCH", "MAX_CELLS", "USUAL_BINS", "USUAL_DEPTH", "TreeQuestion", "TreeSettings", "TreeSite",
    "channels_of",
]  # fmt: skip

MAX_CELLS = 1 << 24
"""The most cells of all nodes in one sum. They take up to 400 MB."""
MAX_BATCH = 10
"""The most trees of a forest that grow in the same sums, for each output."""
DEEPEST = 8
"""The most levels of trees whose depth and bins are both 0, and so follow from the rows."""
USUAL_DEPTH, USUAL_BINS = 6, 256
_MAX_BINS = 4096
_ROW_BITS = 19  # sums have one width for up to half a million rows


@dataclass(frozen=True, slots=True)
class TreeSettings(TableSettings):
    """The settings that `boost` and `forest` share (table [course])."""

    _: KW_ONLY
    depth: int = USUAL_DEPTH
    """The most splits from the root of a tree to a leaf. Each takes one sum."""
    bins: int = USUAL_BINS
    """The most bins into which the numbers of a column are sorted. Splits lie between two bins."""
    row_share: float = 1.0
    """The share of the training rows that is drawn for each tree."""
    column_share: float = 1.0
    """The share of the columns that is drawn for each node."""
    holdout: float = 0.1
    """The share of the rows that no tree learns from. They give the metrics."""

    def __post_init__(self) -> None:
        TableSettings.__post_init__(self)
        if self.depth or self.bins:
            require(1 <= self.depth <= MAX_DEPTH, f"course.depth is {self.depth}; it must be 1 to {MAX_DEPTH}")
            require(2 <= self.bins <= _MAX_BINS, f"course.bins is {self.bins}; it must be 2 to {_MAX_BINS}")
        require(0 <= self.holdout < 1, f"course.holdout is {self.holdout}; it must lie in [0, 1)")
        for name, share in (("row_share", self.row_share), ("column_share", self.share_of_columns(classes=True))):
            require(0 < share <= 1, f"course.{name} is {share}; it must lie in (0, 1]")

    def share_of_columns(self, *, classes: bool) -> float:
        """The share that is drawn for a label of classes, or of numbers."""
        return self.column_share


class TreeQuestion(Struct):
    """Asks for the histograms of some nodes of the growing trees. Without nodes, it asks for the metrics."""

    first: int = 0
    """The number of the first growing tree, which seeds its draws."""
    splits: list[int] = []
    nodes: list[int] = []
    loss: bool = False
    """Whether it also asks for the held-out rows and their loss."""


def channels_of(task: TreeTask) -> int:
    """The numbers that a site sends for a cell. Rows need no count where each has the second derivative 1.

    With persons, the third has the `row_shares` in place of a count.
    """
    if task.design.by_person:
        return 3
    return 2 if task.averaged or task.objective.loss == "squared" or task.design.min_rows == 0 else 3


def _bits_of(task: TreeTask) -> int:
    """The width of the sums in a histogram, with their sign.

    Derivatives for classes are at most 1. In a regression their mean is below 16: the second are at most 8, and the
    errors start at one deviation.
    """
    bits = 1 + FRACTION_BITS + max(_ROW_BITS, task.design.rows.bit_length()) + 4 * (task.label.values is None)
    return min(64, bits + -bits % 4)


@contextmanager
def _reading_question() -> Iterator[None]:
    """Blame the question for an error. Only checks belong in here: any other error is the site's own."""
    try:
        yield
    except (ValueError, OverflowError, msgspec.DecodeError) as error:
        raise CourseError(f"the question about trees is malformed: {error}") from error


class _ScoredRows:
    """Some rows, with their scores after some rounds."""

    def __init__(self, site: TreeSite, rows: Counts) -> None:
        self.cells, self.labels, self.keys = site.cells[rows], site.labels[rows], site.keys[rows]
        self._layout, self._outputs = site.layout, site.task.objective.outputs
        self._scores: Numbers = np.zeros((len(rows), self._outputs))
        self._added: list[bytes] = []
        self._walked: tuple[TreeNodes, Counts] | None = None

    def places(self, nodes: TreeNodes) -> Counts:
        """The leaves of the rows. Trees that have grown since the last call are walked from where that ended."""
        self._walked = nodes, nodes.leaves(self.cells, self._walked)
        return self._walked[1]

    def scores(self, rounds: Sequence[bytes]) -> Numbers:
        """The scores after these rounds. Values of leaves add up without rounding, so a round can be taken back."""
        while self._added != list(rounds[: len(self._added)]):
            self._scores = self._scores - self._step(self._added.pop())
        for entry in rounds[len(self._added) :]:
            self._scores = self._scores + self._step(entry)
            self._added.append(entry)
        return self._scores

    def _step(self, entry: bytes) -> Numbers:
        with _reading_question():
            trees = msgspec.msgpack.decode(entry, type=GrownTrees)
            nodes = trees.nodes(self._layout, self._outputs)
        return nodes.added(np.array(trees.values), self.places(nodes), self._outputs)


class TreeSite:
    """The rows of one site in one run."""

    def __init__(self, task: bytes, table: SiteTable, settings: TreeSettings) -> None:
        self.task, self._settings = msgspec.msgpack.decode(task, type=TreeTask), settings
        design = self.task.design
        self.layout = layout_of(design)
        self.cells, self.keys = binned_cells(design, table, self.layout), keys_of(design, table)
        self.labels = self.task.labels(table)
        held, known = held_rows(design, table, self.task.holdout), ~np.isnan(self.labels)
        self._training, self._held = (_ScoredRows(self, np.flatnonzero(known & part)) for part in (~held, held))
        self._units = (units := related_rows(table)) and units.take(known & held)
        self._derived: tuple[object, list[Counts], list[NDArray[np.bool_]]] = None, [], []
        self._turn = threading.Lock()  # the thread of a cancelled answer may still run

    def answer(self, rounds: Sequence[bytes], asked: TreeQuestion) -> Summand:
        """The share of this site after these rounds. Raises CourseError."""
        with self._turn:
            loss = self._loss(rounds) if asked.loss else {}
            if asked.nodes:
                sums = self._histograms(rounds, asked).transpose(2, 0, 1).ravel()
                return Summand({"histograms": sums}, loss, _bits_of(self.task))
            return self._metrics(rounds, loss)

    def _nodes(self, asked: TreeQuestion) -> TreeNodes:
        """The trees of a question. Raises CourseError."""
        outputs = self.task.objective.outputs
        with _reading_question():
            nodes = TreeNodes(np.array(asked.splits, np.int64), self.layout)
            trees = nodes.roots // outputs
            if nodes.depth >= (self._settings.depth or DEEPEST) or trees > MAX_BATCH or nodes.roots % outputs:
                raise ValueError("its trees are deeper than course.depth, or too many")
            are_known = 0 <= min(asked.nodes) <= max(asked.nodes) < len(nodes.splits)
            if len(asked.nodes) * self.layout.cells > MAX_CELLS or not are_known:
                raise ValueError("it asks for too many nodes, or for some that its trees do not have")
            if not 0 <= asked.first < 1 << 31:
                raise ValueError("the number of its first tree is impossible")
        return nodes

    def _histograms(self, rounds: Sequence[bytes], asked: TreeQuestion) -> Counts:
        nodes, outputs = self._nodes(asked), self.task.objective.outputs
        many, trees = len(asked.nodes), nodes.roots // outputs
        values, drawn = self._derivatives(rounds, range(asked.first, asked.first + trees))
        numbers = np.full(len(nodes.splits), -1)
        numbers[asked.nodes] = np.arange(many)
        found = np.zeros((values[0].shape[1], many, self.layout.cells), np.int64).transpose(1, 2, 0)
        for root, places in enumerate(self._training.places(nodes)):
            own = np.where(drawn[root // outputs], numbers.take(places), -1)
            histograms(self._training.cells, values[root % outputs], own, many, self.layout, found)
        return found

    def _derivatives(self, rounds: Sequence[bytes], trees: range) -> tuple[list[Counts], list[NDArray[np.bool_]]]:
        """The channels of the training rows for each output, and the drawn rows for each tree."""
        if self._derived[0] != (rounds, trees):
            rows, objective = self._training, self.task.objective
            scores = rows.scores(rounds)
            if self.task.averaged:
                targets = objective.targets(rows.labels).T
                both = [TreeObjective("squared").derivatives(0 * scores[:, :1], each)[0] for each in targets]
            else:
                both = list(objective.derivatives(scores, rows.labels))
            shares = row_shares(rows.keys) if self.task.design.by_person else np.ones(len(scores), np.int64)
            counted = [shares[:, None]] * (channels_of(self.task) - 2)
            drawn = [drawn_rows(rows.keys, self._settings.row_share, self.task.design.seed, tree) for tree in trees]
            self._derived = (rounds, trees), [np.hstack([each, *counted]) for each in both], drawn
        return self._derived[1:]

    def _loss(self, rounds: Sequence[bytes]) -> dict[str, list[Fraction]]:
        losses = self.task.objective.losses(self._held.scores(rounds), self._held.labels)
        return {"loss": [Fraction(len(losses)), exact_sum(losses, self.task.label.name)]}

    def _metrics(self, rounds: Sequence[bytes], loss: dict[str, list[Fraction]]) -> Summand:
        """The `quality_totals` of the held-out rows. Those of a regression are exact, and in standardised units."""
        scores, labels, name = self._held.scores(rounds), self._held.labels, self.task.label.name
        design, classes = self.task.design, self.task.label.values or ()
        persons = self._held.keys if design.by_person else None
        members = [np.ones(len(labels), bool), *(labels == at for at in range(len(classes)))]
        counts = {} if persons is None else {"persons": [persons_in(persons, rows) for rows in members]}
        outputs = self.task.logits(scores) if classes else scores[:, 0]
        units = quality_units(outputs, labels, self._units, design.merged_rows)
        if classes:
            metrics = quality_totals(outputs, labels, design.merged_rows, persons)
            return Summand({"metrics": metrics.astype(np.int64), **counts}, {**loss, **units})
        errors = np.abs(scores[:, 0] - labels)
        sums = [exact_sum(each, name) for each in (errors, errors * errors, labels * labels, labels)]
        return Summand(counts, {"metrics": [len(labels), 0, *sums], **loss, **units})
