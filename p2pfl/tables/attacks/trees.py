"""Reads single rows from the histograms of `boost` and `forest`.

A cell with one row tells that row's bin and derivatives, and so its label. Its derivatives are the same in every
column, which joins such cells. The other columns are those with which the trees so far give these derivatives. A row
that is known in full is subtracted from the histograms of all rounds, which leaves further rows alone in their cells.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate, groupby, islice, product
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.learn.columns.tree_objectives import ONE
from p2pfl.tables.attacks.guesses import Guess, Span, near, spans_of
from p2pfl.tables.methods.tree_sites import TreeQuestion
from p2pfl.tables.models.binned_rows import TreeNodes, layout_of
from p2pfl.tables.models.tree_model import GrownTrees, TreeTask
from p2pfl.tables.variables.design import Design

__all__ = ["HeardLevel", "HistogramReader", "cell_spans"]

HeardLevel = tuple[TreeQuestion, Sequence[bytes], Counts]
"""A question, its history, and the total of its histograms."""
_CANDIDATES = 1024  # the most combinations of bins that are tried for a row
_TOLERANCE = 1e-3  # of a label of numbers, in deviations


def cell_spans(design: Design) -> list[Span]:
    """The span of each cell of `layout_of`."""
    found = []
    for each in design.features:
        *spans, missing = spans_of(each, each.cuts)
        rest = [spans.pop()._replace(high=math.inf)] if each.values else [missing] * each.has_missing
        found += spans + rest
    return found


class _Round(NamedTuple):
    """The deepest nodes of a round whose sums are known."""

    nodes: TreeNodes
    places: Counts  # for each node of the trees, the known one that has its rows
    outputs: Sequence[int]
    sums: Counts  # (known nodes, cells, channels)


class HistogramReader:
    """The histograms of a run, less the rows that are known so far."""

    def __init__(self, levels: Sequence[HeardLevel]) -> None:
        history = levels[-1][1]
        self._task = task = msgspec.msgpack.decode(history[0], type=TreeTask)
        self._layout, self._spans = layout_of(task.design), cell_spans(task.design)
        self._outputs = task.objective.outputs
        grown = (msgspec.msgpack.decode(each, type=GrownTrees) for each in history[1:])
        self._trees = [(each.nodes(self._layout, self._outputs), np.array(each.values)) for each in grown]
        self._rounds = [self._deepest([*own]) for _, own in groupby(levels, lambda level: level[0].first)]
        self._read: set[object] = set()  # nodes and searches
        self._searches: list[tuple[int, int, int, NDArray[np.int32]]] = []  # output, derivatives, combinations of cells

    def _deepest(self, levels: Sequence[HeardLevel]) -> _Round:
        known: dict[int, tuple[int, Counts]] = {}
        for asked, _, total in levels:
            nodes, shape = TreeNodes(np.array(asked.splits), self._layout), (-1, len(asked.nodes), len(self._spans))
            for node, sums in zip(asked.nodes, total.reshape(shape).transpose(1, 2, 0), strict=True):
                if (place := node - nodes.roots) < 0:
                    known[node] = node % self._outputs, sums
                else:  # the sibling has the rest of the parent
                    output, above = known.pop(int(nodes.inner[place // 2]))
                    known |= {node: (output, sums), nodes.roots + (place ^ 1): (output, above - sums)}
        places = np.full(len(nodes.splits), -1)
        places[[*known]] = range(len(known))
        for node in nodes.inner.tolist():
            children = places[nodes.left[node] :][:2]
            children[children < 0] = places[node]
        channels = 2 if self._task.design.by_person else 3  # the third one then has shares of persons, and no counts
        outputs, known_sums = zip(*known.values(), strict=True)
        return _Round(nodes, places, outputs, np.stack(known_sums)[..., :channels])

    def guesses(self) -> Iterator[Guess]:
        """Read the rounds, the last one first, for as long as that brings further rows."""
        is_new = True
        while is_new:
            is_new = False
            for round, (_, _, outputs, sums) in reversed([*enumerate(self._rounds)]):
                for place, (output, own) in enumerate(zip(outputs, sums, strict=True)):
                    if self._is_new(round, place, own[:, 1].sum()):
                        yield from self._node(output, own.T)
                whole: set[tuple[int, ...]] = set()
                yield from self._searched(round, whole) if self._searches else ()
                is_new |= bool(whole) and self._subtract(np.array([*whole], np.int32))

    def _is_new(self, *key: object) -> bool:
        before = len(self._read)
        self._read.add(key)
        return len(self._read) > before

    def _scores(self, cells: NDArray[np.int32]) -> Iterator[Numbers]:
        """The scores of some rows before each round."""
        steps = (nodes.added(values, nodes.leaves(cells), self._outputs) for nodes, values in self._trees)
        return accumulate(steps, initial=np.zeros((len(cells), self._outputs)))

    def _subtract(self, rows: NDArray[np.int32]) -> bool:
        """Take these rows out, if all rounds have room for them. Returns whether there was one."""
        cells, fits, parts = np.ascontiguousarray(rows[:, :-1]), np.ones(len(rows), bool), []
        for each, scores in zip(self._rounds, self._scores(cells), strict=False):
            derivatives = self._task.objective.derivatives(scores, rows[:, -1].astype(np.float64))
            for leaves, both in zip(each.nodes.leaves(cells), derivatives, strict=True):
                parts.append((each.sums, places := each.places[leaves], np.c_[both, np.ones(len(rows), np.int64)]))
                fits &= (each.sums[places[:, None], cells, 1] >= both[:, 1:]).all(1)
        for sums, places, values in parts:
            np.subtract.at(sums, (places[fits, None], cells[fits]), values[fits, None, : sums.shape[2]])
        return bool(fits.any())

    def _node(self, output: int, sums: Counts) -> Iterator[Guess]:
        """The guesses from (channels, cells) sums. A forest's derivatives count the rows of each class apart."""
        if self._task.averaged and self._task.label.values:
            for first, rows in ((-ONE, -sums[0] // ONE), (0, sums.sum(0) // ONE)):
                yield from self._rows(output, rows, np.full_like(sums, first), joins=False)
        elif len(sums) == 2 and self._task.label.values:  # without counts, one row is known by p (1 - p)
            expected = np.abs(sums[0]) * (1 - np.abs(sums[0]) / ONE) * (1 + (self._outputs > 1))
            yield from self._rows(output, (sums[1] > 0) * (1 + (np.abs(sums[1] - expected) > 3)), sums)
        else:
            yield from self._rows(output, sums[2] if len(sums) == 3 else sums[1] // ONE, sums)

    def _rows(self, output: int, counts: Counts, sums: Counts, *, joins: bool = True) -> Iterator[Guess]:
        """A guess for each cell with one row; `joins`: and a search for those with the same derivatives."""
        filled, starts = np.flatnonzero(counts), self._layout.starts
        columns = [each.tolist() for each in np.split(filled, filled.searchsorted(starts[1:-1]))]
        rows: dict[tuple[int, int], dict[int, list[int]]] = {}
        for cell in np.flatnonzero(counts == 1).tolist() if all(columns) else ():
            column, (first, second) = int(starts.searchsorted(cell, "right")) - 1, sums[:2, cell].tolist()
            rows.setdefault((first, second), {}).setdefault(column, []).append(cell)
            yield self._guess([*columns[:column], [cell], *columns[column + 1 :]], self._class(output, first))
        shared = [[cell for cell in each if counts[cell] > 1] for each in columns]
        for (first, second), own in rows.items():
            options = tuple(tuple(own.get(column, each)) for column, each in enumerate(shared))
            if joins and 0 < math.prod(map(len, options)) <= _CANDIDATES and self._is_new(first, options):
                self._searches.append((output, first, second, np.array([*product(*options)], np.int32)))

    def _searched(self, round: int, whole: set[tuple[int, ...]]) -> Iterator[Guess]:
        """The rows of the searches in a round. Those that are known in full are added to `whole`, with their class."""
        task, searches, self._searches = self._task, self._searches, []
        every = next(
            islice(self._scores(np.concatenate([cells for *_, cells in searches])), 0 if task.averaged else round, None)
        )
        for output, first, second, cells in searches:
            scores, every, label = every[: len(cells)], every[len(cells) :], self._class(output, first)
            fitting = cells
            if task.label.values:
                fitting = cells[np.abs((task.objective.predictions(scores)[:, output] - (first < 0)) * ONE - first) < 1]
                whole |= {(*fitting[0], int(label[0].high))} if len(fitting) == 1 and label else set()
            elif len(cells) == 1:
                mean, unit = task.units
                label = [near(task.label, mean + unit * (scores[0, 0] - first / second), _TOLERANCE * unit)]
            if len(fitting):
                yield self._guess([sorted(set(each)) for each in fitting.T.tolist()], label)

    def _class(self, output: int, first: int) -> list[Span]:
        """The class of a row with this first derivative, if that tells it."""
        label, is_binary = self._task.label, self._outputs == 1
        return [near(label, first < 0 if is_binary else output, 0)] if label.values and (is_binary or first < 0) else []

    def _guess(self, columns: Sequence[Sequence[int]], label: list[Span]) -> Guess:
        spans = (self._spans[each[0]]._replace(high=self._spans[each[-1]].high) for each in columns)
        return Guess((*spans, *label), bool(label) and all(len(each) == 1 for each in columns))
