"""Reads single rows from the exact totals of a method on tables: cells with one row, and sums that differ by one.

On totals with noise, the same attacks are tried by rounding the counts.

rows = dict(checked(guesses_of(heard), tables))  # `heard`: each question with its total; see TableNode.watch
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import combinations, pairwise, product

import msgspec
import numpy as np
from msgspec.structs import replace

from p2pfl.data.site_table import Numbers
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.attacks.guesses import Guess, Span, alone, near, row_of, spans_of
from p2pfl.tables.attacks.trees import HeardLevel, HistogramReader, cell_spans
from p2pfl.tables.methods.noisy.clusters import FACTORS, SumClusters
from p2pfl.tables.methods.noisy.public import ListedMethod
from p2pfl.tables.methods.noisy.regression import PARTS, SumStep
from p2pfl.tables.methods.noisy.survey import CountColumns, grid_of
from p2pfl.tables.methods.noisy.survival import CountTimes
from p2pfl.tables.methods.noisy.trees import SumLeaves
from p2pfl.tables.methods.questions import Enquiry
from p2pfl.tables.methods.tree_sites import TreeQuestion
from p2pfl.tables.models.binned_rows import layout_of
from p2pfl.tables.models.tree_model import TreeTask
from p2pfl.tables.regression.estimates import Term
from p2pfl.tables.regression.newton import Curvature
from p2pfl.tables.regression.time_grid import TimeGrid, TimeIntervals
from p2pfl.tables.sums.method import Question
from p2pfl.tables.sums.noisy import NoisyMethod
from p2pfl.tables.variables.design import Design, Feature

__all__ = ["HeardTotal", "cluster_guesses", "guesses_of", "noisy_guesses", "regression_guesses"]

HeardTotal = tuple[Question, Total]
_EXACT = 1e-5  # the tolerance for a number, in deviations
_STEP, _RISK = 2.0**-32, 2.0**40  # the units of the sums of kmeans, and of risks
_TOLERANCE = 0.1  # for a number, in deviations


class _Asked(msgspec.Struct):
    """The fields that the attacks read, of all questions that follow or belong to the preparation."""

    enquiry: Enquiry | None = None
    design: Design | None = None
    terms: list[Term] = []
    fitted: list[float] = []
    grid: TimeGrid | None = None
    intervals: TimeIntervals | None = None


def guesses_of(heard: Sequence[HeardTotal], by: str = "") -> Iterator[Guess]:
    """The guesses from the totals of one run. `by`: the setting of `statistics`."""
    levels, clusters, rows = list[HeardLevel](), list[Numbers](), 0
    for question, total in heard:
        with suppress(msgspec.DecodeError):  # the questions of `statistics` have no first byte for their stage
            yield from _described(msgspec.msgpack.decode(question.content, type=Enquiry), total, by)
            continue
        asked, counts = msgspec.msgpack.decode(question.content[1:], type=_Asked), total.counts
        if asked.enquiry is not None:
            yield from _described(asked.enquiry, total, "")
        elif (design := asked.design) is None:
            level = msgspec.msgpack.decode(question.content[1:], type=TreeQuestion)
            levels += [(level, question.history, counts["histograms"])] if level.nodes else []
        elif "centres" in counts:
            steps = np.r_[1, np.full(len(design.terms()), _STEP)]
            clusters = [*clusters[-1:], counts["centres"].reshape(-1, len(steps)) * steps]
            yield from cluster_guesses(design, clusters, 1, _EXACT)
        elif "times" in counts and design.label:
            groups = spans_of(design.roles["by"])[:-2] if "by" in design.roles else []
            axes = groups, spans_of(design.label)[:2], spans_of(design.roles["time"], _ends(asked.grid))[:-1]
            yield from alone(counts["times"], axes, whole=not design.features)
        elif "risks" in total.reals and not any(asked.fitted):
            yield from _leaving(asked, np.array(total.reals["risks"], np.float64) / _RISK)
        elif "rows" in counts:
            rows = int(counts["rows"][0])
        elif "information" in total.reals and asked.terms[0].kind == "intercept" and not any(asked.fitted[1:]):
            yield from regression_guesses(design, asked.terms, Curvature.of(total), rows, 1, _EXACT)
    yield from HistogramReader(levels).guesses() if levels else ()


def _ends(grid: TimeGrid | None) -> list[float]:
    return [grid.time(cell) for cell in range(grid.size - 1)] if grid else []


def _described(asked: Enquiry, total: Total, by: str) -> Iterator[Guess]:
    """Categories and fine cells with one row, and the rows that stand out in the products of columns."""
    groups = spans_of(Feature(name=by, values=asked.groups)) if by else []
    groups = [*groups[:-2], *(each._replace(high=np.inf) for each in groups[-2:-1] if asked.rest)]
    columns = {each.name: Feature(name=each.name, values=each.values, mean=each.mean or 0.0) for each in asked.columns}
    for each in asked.columns:
        if asked.stage == "counts" and each.values is not None:
            counts = total.counts[each.name].reshape(asked.size, -1)[:, :-2]
            yield from alone(counts, (groups, spans_of(columns[each.name])[:-2]))
        elif asked.stage == "cells" and each.mean is not None:
            counts = total.counts[each.name].reshape(asked.size, -1)[:, : len(each.edges) - 1]
            yield from alone(counts, (groups, spans_of(columns[each.name], each.edges[1:-1].tolist())[:-1]))
    if asked.stage != "products" or not asked.paired:
        return
    size, units = len(asked.paired), np.array([each.unit for each in asked.measured[: len(asked.paired)]])
    features = [columns[name] for name in asked.paired]
    reals = np.array([total.reals[name] for name in asked.paired], np.float64).reshape(size, asked.size, -1)
    both = np.array([total.counts[name] for name in asked.paired]).reshape(size, asked.size, size)
    for group in range(asked.size):  # the terms: whether each column is there, and its distance from the mean
        products, sums = (reals[:, group, 3 + at * size :][:, :size] * units[:, None] for at in (0, 1))
        gram = np.block([[both[:, group], sums.T], [sums, products * units]])
        tolerances = _EXACT * np.sqrt(gram.diagonal()[size:] / gram.diagonal()[:size].clip(1))
        means = np.eye(2 * size) + np.diag([each.mean for each in features], -size)
        for x, _ in _lone_rows(means @ gram @ means.T, int(gram.diagonal()[:size].argmax()), 1):
            known = zip(features, x[:size] > 0.5, x[size:], tolerances, strict=True)
            spans = (near(each, value, by) if has else spans_of(each)[-1] for each, has, value, by in known)
            yield Guess((*groups[group : group + 1], *spans), size == len(columns))


def _lone_rows(gram: Numbers, constant: int, one: int) -> Iterator[tuple[Numbers, Numbers]]:
    """The rows in which alone a term is not 0, or two terms differ, by 1; each with the weights that single it out.

    `gram`: the sums of the products of all pairs of terms. The term at `constant` is 1 in all rows.
    """
    padded, units = np.pad(gram, (0, 1)), np.eye(len(gram) + 1, len(gram))
    squares = np.rint(padded.diagonal()[:, None] + padded.diagonal() - 2 * padded)
    sums = np.rint(padded[constant, :, None] - padded[constant])
    for first, second in np.argwhere((squares == one) & (sums == one)):
        yield gram @ (units[first] - units[second]), units[first] - units[second]


def regression_guesses(
    design: Design, terms: Sequence[Term], step: Curvature, rows: float, one: int, tolerance: float
) -> Iterator[Guess]:
    """The guesses from the first step of `glm`, in which all rows weigh the same. With counts, that is their mean."""
    label, raw, weight = design.label, np.diag([term.scale for term in terms]), step.information[0, 0] / rows
    assert label is not None, "a regression has one"
    raw[:, 0] += [term.centre for term in terms]
    products = raw @ step.information @ raw.T / weight
    for x, weights in _lone_rows(products, 0, one):
        spans, residual = row_of(design, terms, x, tolerance, unflagged=0), float(weights @ raw @ step.gradient)
        for value in [residual > 0] if label.values else [label.mean + residual * label.deviation, weight + residual]:
            yield Guess((*spans, near(label, value, tolerance * label.deviation)), True)
    raised = {
        at: near(design.features[term.feature], term.value if term.kind == "flag" else 1, 0.5)
        for at, term in enumerate(terms)
        if term.kind in ("flag", "number") and abs(products[at, at] - products[0, at]) < 0.5
    }
    yield from (
        Guess((raised[a], raised[b]), False) for a, b in combinations(raised, 2) if round(products[a, b]) == one
    )


def cluster_guesses(design: Design, rounds: Sequence[Numbers], one: int, tolerance: float) -> Iterator[Guess]:
    """The guesses from the size and the standardised sums of each cluster, in the last of one or two rounds."""
    terms = [
        Term(name=name, kind="flag" if each.values else "number", feature=at, value=value, scale=each.deviation or 1.0)
        for at, each in enumerate(design.features)
        for value, name in enumerate(each.terms())
    ]
    means, scales = np.array([(design.features[term.feature].mean, term.scale) for term in terms]).T
    changes = [sign * (after - before) for before, after in pairwise(rounds) for sign in (1, -1)]
    for sums in (sums for each in (rounds[-1], *changes) for sums in each[np.rint(each[:, 0]) == one]):
        yield Guess(tuple(row_of(design, terms, means + scales * sums[1:], tolerance, unflagged=-2)), True)


def _leaving(asked: _Asked, risks: Numbers) -> Iterator[Guess]:
    """The rows that leave the risk set of `cox` alone. In the first step, each has the risk 1."""
    design, intervals, ends = asked.design, asked.intervals, _ends(asked.grid)
    assert intervals and design and design.label, "they come before the risks"
    times = spans_of(design.roles["time"], [ends[start - 1] for start in intervals.starts[1:]])
    centres, scales = np.array([(term.centre, term.scale) for term in asked.terms]).T
    sums = risks.reshape(len(intervals.starts), 2, -1)
    for at, event in np.argwhere(np.rint(sums[..., 0]) == 1).tolist():
        spans = row_of(design, asked.terms, centres + scales * sums[at, event, 1:], _EXACT, unflagged=0)
        yield Guess((*spans, times[at], near(design.label, event, 0)), True)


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
