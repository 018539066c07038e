"""Tries the attacks of totals.py on totals with noise, by rounding their counts."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import product

import msgspec
import numpy as np
from msgspec.structs import replace

from p2pfl.algorithms.tables.noisy.clusters import FACTORS, SumClusters
from p2pfl.algorithms.tables.noisy.public import ListedMethod
from p2pfl.algorithms.tables.noisy.regression import PARTS, SumStep
from p2pfl.algorithms.tables.noisy.survey import CountColumns, grid_of
from p2pfl.algorithms.tables.noisy.survival import CountTimes
from p2pfl.algorithms.tables.noisy.trees import SumLeaves
from p2pfl.attacks.tables.guesses import Guess, Span, alone, spans_of
from p2pfl.attacks.tables.totals import HeardTotal, cluster_guesses, regression_guesses
from p2pfl.attacks.tables.trees import cell_spans
from p2pfl.learn.columns.binned_rows import layout_of
from p2pfl.learn.columns.regression.newton import Curvature
from p2pfl.learn.columns.site_table import Numbers
from p2pfl.learn.columns.tree_model import TreeTask
from p2pfl.rounds.sums.noisy import NoisyMethod

__all__ = ["noisy_guesses"]

_TOLERANCE = 0.1  # for a number, in deviations


def noisy_guesses(heard: Sequence[HeardTotal], method: NoisyMethod, one: int = 1) -> Iterator[Guess]:
    """The guesses from the totals of one run. With another count than 1 for `one`, they are right only by chance."""
    listed = method.method
    assert isinstance(listed, ListedMethod), "all methods with noise are"
    columns, design, clusters, rows = listed.columns, listed.columns.design, list[Numbers](), 0.0
    groups = spans_of(design.roles["by"]) if "by" in design.roles else []
    for question, total in heard:
        content, share, _ = msgspec.msgpack.decode(question.content)
        asked, noisy = msgspec.msgpack.decode(content, type=listed.questions), method.noise.decode(total.counts, share)
        rows = rows or float(noisy.sums["rows"][0])  # the first question asks for them
        match asked:
            case CountColumns():
                for each in columns.features:
                    grid = np.zeros(0) if each.values else grid_of(*columns.range(each), asked.cells)
                    cuts = [*(grid[:1] - 1e-9), *(grid[1:] + grid[:-1]) / 2, *grid[-1:]]
                    counts = noisy.sums[each.name] * math.sqrt(len(columns.features))
                    yield from alone(counts, (groups[:-1] * asked.grouped, spans_of(each, cuts)), one)
            case CountTimes() if design.label:
                axes = groups[:-2], spans_of(design.label)[:2], spans_of(design.roles["time"], asked.times)[:-1]
                yield from alone(noisy.sums["times"], axes, one, whole=True)
            case SumClusters():
                centres, factor = np.concatenate(asked.centres), math.sqrt(len(asked.centres))
                sums = np.concatenate([noisy.sums[str(at)] for at in range(len(asked.centres))]) * factor
                sizes, _, apart = np.split(sums.reshape(len(centres), -1), (1, 2), 1)
                sums = np.c_[sizes / FACTORS[0], centres * sizes / FACTORS[0] + apart * asked.radius / FACTORS[2]]
                clusters = [*(each for each in clusters[-1:] if each.shape == sums.shape), sums]
                yield from cluster_guesses(asked.design, clusters, one, _TOLERANCE)
            case SumStep() if np.array_equal(asked.whitening, np.eye(len(asked.model))):
                by_gradient, by_information = asked.longest / np.sqrt(PARTS[:2])
                step = Curvature(
                    0, noisy.sums["gradient"] * by_gradient, noisy.products("information") * by_information
                )
                label = design.label and replace(design.label, mean=asked.label[0], deviation=asked.label[1])
                yield from regression_guesses(replace(design, label=label), asked.model, step, rows, one, _TOLERANCE)
            case SumLeaves():
                sums = noisy.sums["leaves"].reshape(1 << len(asked.levels), 2, -1)[:, 1].sum(1)
                leaves = _leaves(msgspec.msgpack.decode(question.history[0], type=TreeTask), asked.levels)
                yield from (Guess(leaves[at], False) for at in np.flatnonzero(np.rint(sums * rows / sums.sum()) == one))


def _leaves(task: TreeTask, levels: Sequence[int]) -> list[tuple[Span, ...]]:
    """The spans of each leaf of a tree with one split for each level. Left of a category are all of them."""
    layout, spans, sides = layout_of(task.design), cell_spans(task.design), []
    for split in levels:
        first, last = spans[layout.low[split]], spans[layout.high[split] - 1]
        sides.append(
            (
                first._replace(low=-math.inf, high=math.inf if first.values else first.low),
                first._replace(high=last.high),
            )
        )
    return list(product(*sides))
