"""Writes the model of a method on tables as ONNX. It computes in doubles, as `TableModel.scores` does."""

import math
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any

import numpy as np
from onnx import ModelProto, TensorProto, helper, numpy_helper

from p2pfl.course.trained_models.table_run import TableRun
from p2pfl.errors import require
from p2pfl.results.inference.onnx_graph import ML, OPSET, OnnxGraph
from p2pfl.tables.models.binned_rows import layout_of
from p2pfl.tables.models.clusters import Clusters, term_scales
from p2pfl.tables.models.tree_model import LEAST_SHARE, TreeEnsemble
from p2pfl.tables.models.xgboost_file import term_splits
from p2pfl.tables.regression.estimates import CoxResult, GlmResult
from p2pfl.tables.variables.design import Design

__all__ = ["table_onnx"]

_NAMES = {"label": "predicted", "risk": "relative risk", "cluster": "cluster"}
_OF_NODES = ("treeids", "nodeids", "modes", "featureids", "falsenodeids", "truenodeids", "missing_value_tracks_true")


def table_onnx(run: TableRun) -> bytes:
    """The ONNX file of a method on tables."""
    require(bool(run.inputs), "the model reads no column, so ONNX has no input for it; take it from coefficients.csv")
    graph, model, table = OnnxGraph(), run.model, run.table
    add, cells = graph.add, graph.read(table, np.float64)
    needed = np.full(len(table.columns), model.design.complete)
    if isinstance(model, TreeEnsemble):
        found = _of_trees(graph, model, cells)
    elif isinstance(model, Clusters):
        found = _of_clusters(graph, model, cells)
    else:
        assert isinstance(model, GlmResult | CoxResult), "there are no other models"
        found = _of_regression(graph, model, cells)
        needed[[at for each in model.coefficients for at, _ in each.factors]] = True
    found = add("Softmax", found, axis=1) if run.classes else found
    lacking = add("Cast", add("Or", add("IsInf", cells), add("And", add("IsNaN", cells), needed)), to=TensorProto.FLOAT)
    found = add("Where", add("Cast", add("ReduceMax", lacking, np.array([1])), to=TensorProto.BOOL), np.nan, found)
    result = helper.make_tensor_value_info(found, TensorProto.DOUBLE, ["rows", len(run.classes) or 1])
    inner = ModelProto(ir_version=9, opset_import=[helper.make_opsetid("", OPSET)])
    name = "probabilities" if run.classes else _NAMES[model.predicts]
    return graph.finished(result, run.classes, name, inner, run.preparation().decode())


def _terms(graph: OnnxGraph, cells: str, terms: Sequence[tuple[int, float]]) -> str:
    """(rows, terms) Each term is the place of a column, and that of a category for a flag or NaN for the number."""
    places = np.array([place for _, place in terms], np.float64)
    own = graph.add("Gather", cells, np.array([column for column, _ in terms], np.int64), axis=1)
    flags = graph.add("Cast", graph.add("Equal", own, places), to=TensorProto.DOUBLE)
    return graph.add("Where", np.isnan(places), own, flags)


def _all_terms(design: Design) -> list[tuple[int, float]]:
    """The terms of `Design.matrix`."""
    places = ([math.nan] if each.values is None else range(len(each.values)) for each in design.features)
    return [(column, place) for column, own in enumerate(places) for place in own]


def _of_trees(graph: OnnxGraph, model: TreeEnsemble, cells: str) -> str:
    add, task = graph.add, model.task
    *nodes, cuts, targets, values = zip(*_nodes(model), strict=True)
    leaves = [at for at, mode in enumerate(nodes[2]) if mode == "LEAF"]
    trees: dict[str, Any] = {f"nodes_{name}": each for name, each in zip(_OF_NODES, nodes, strict=True)}
    for name, each in (("treeids", nodes[0]), ("nodeids", nodes[1]), ("ids", targets)):
        trees[f"target_{name}"] = [each[at] for at in leaves]
    trees["nodes_values_as_tensor"] = numpy_helper.from_array(np.array(cuts, np.float64))
    trees["target_weights_as_tensor"] = numpy_helper.from_array(np.array(values, np.float64)[leaves])
    terms, outputs = _terms(graph, cells, _all_terms(model.design)), task.objective.outputs
    sums = add(
        "Cast", add("TreeEnsembleRegressor", terms, domain=ML, n_targets=outputs, **trees), to=TensorProto.DOUBLE
    )
    if task.label.values is None:
        return add("Add", add("Mul", sums, task.units[1]), task.units[0])
    if outputs == 1:
        sums = add("Concat", add("Sub", 1 if model.averaged else sums, sums), sums, axis=1)
    return add("Log", add("Max", sums, LEAST_SHARE)) if model.averaged else sums


def _nodes(model: TreeEnsemble) -> Iterator[tuple[Any, ...]]:
    """For each node the entries of `_OF_NODES`, its cut, its output and its value. Rows above the cut go right."""
    layout, outputs, numbers = layout_of(model.design), model.task.objective.outputs, count()
    for trees in model.rounds:
        nodes = trees.nodes(layout, outputs)
        for root in range(nodes.roots):
            own, tree = nodes.of_root(root), next(numbers)
            found = [
                (tree, at, "LEAF", 0, 0, 0, 0, 0.0, root % outputs, trees.values[node]) for at, node in enumerate(own)
            ]
            for place, (at, term, cut, right) in enumerate(term_splits(model.design, nodes, own)):
                found[at] = tree, at, "BRANCH_GT", term, 2 * place + 1, 2 * place + 2, int(right), cut, 0, 0.0
            yield from found


def _of_clusters(graph: OnnxGraph, model: Clusters, cells: str) -> str:
    add, (means, deviations), centres = graph.add, term_scales(model.design), np.array(model.centres)
    points = add("Div", add("Sub", _terms(graph, cells, _all_terms(model.design)), means), deviations)
    products = add("MatMul", add("Where", add("IsNaN", points), 0, points), centres.T)
    nearest = add("ArgMax", add("Sub", products, (centres**2).sum(1) / 2), axis=1)
    return add("Add", add("Cast", nearest, to=TensorProto.DOUBLE), 1)


def _of_regression(graph: OnnxGraph, model: GlmResult | CoxResult, cells: str) -> str:
    add, terms, weights, base = graph.add, [], [], 0.0
    for each in model.coefficients:
        if each.kind in ("number", "flag"):
            terms.append((each.feature, each.value if each.kind == "flag" else math.nan))
            weights.append(each.estimate)
        elif each.kind != "product":
            base += each.estimate * (each.centre if each.kind == "site" else 1)
        base -= each.estimate * each.centre * isinstance(model, CoxResult)
    if "offset" in model.design.roles:
        terms.append((len(model.design.features), math.nan))
        weights.append(1.0)
    linear = add("Add", add("MatMul", _terms(graph, cells, terms), np.array(weights).reshape(-1, 1)), base)
    for each in (each for each in model.coefficients if each.kind == "product"):
        value: str | float = each.estimate
        for at, places in each.factors:  # an unknown category has no place of its own here
            known = range(len(model.design.features[at].terms()))
            rest = len(known) in places
            own = _terms(graph, cells, [(at, place if places else math.nan) for place in known])
            signs = np.array([[float(not places or place in places) - rest] for place in known])
            value = add("Mul", add("Add", add("MatMul", own, signs), float(rest)), value)
        linear = add("Add", linear, value)
    if isinstance(model, CoxResult) or model.family == "poisson":
        return add("Exp", linear)
    return add("Mul", linear, np.array([0.0, 1.0])) if model.family == "binomial" else linear
