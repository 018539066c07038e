"""Writes a network or the model of a method on tables as ONNX, with an input for each column of a table.

torch has no texts. So the nodes that read categories and dates are added here, before those of a network's program.
The model of a method on tables computes in doubles, as `TableModel.scores` does.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from typing import Any

import numpy as np
import numpy.typing as npt
import onnx
import onnxruntime
import torch
from onnx import ModelProto, TensorProto, compose, helper, numpy_helper
from torch.export import ExportedProgram

from p2pfl.app.inference.exported import WholeModel
from p2pfl.app.inference.raw_table import CYCLE, Cells, RawColumn, RawTable
from p2pfl.app.inference.table_run import TableRun
from p2pfl.data.names import value_key
from p2pfl.learn.columns.binned_rows import layout_of
from p2pfl.learn.columns.clusters import Clusters, term_scales
from p2pfl.learn.columns.design import Design
from p2pfl.learn.columns.regression.estimates import CoxResult, GlmResult
from p2pfl.learn.columns.tree_model import LEAST_SHARE, TreeEnsemble
from p2pfl.learn.columns.xgboost_file import term_splits

__all__ = ["onnx_of", "run_onnx", "table_onnx"]

_NAMES = {"label": "predicted", "risk": "relative risk", "cluster": "cluster"}
_OF_NODES = ("treeids", "nodeids", "modes", "featureids", "falsenodeids", "truenodeids", "missing_value_tracks_true")
OPSET, ML = 20, "ai.onnx.ml"  # 20 is the first that splits texts
INNER = "p2pfl/"  # before all names but those of the inputs and the outputs
_BLANK = r"[\s\p{Z}]"
_DAY = r"[0-9]{4}-(0[1-9]|1[0-2])-(0[1-9]|[12][0-9]|3[01])"
_MINUTE, _SECOND = r"[T ]([01][0-9]|2[0-3]):[0-5][0-9]", r":[0-6][0-9](\.[0-9]+)?"


class OnnxGraph:
    """Collects nodes. A value is the name of a node's output, or a constant."""

    def __init__(self) -> None:
        self.nodes: list[onnx.NodeProto] = []
        self.inputs: list[onnx.ValueInfoProto] = []
        self._numbers, self._padded = count(), False

    def add(self, operator: str, *values: str | float | npt.NDArray[Any], outputs: int = 1, **attributes: Any) -> str:
        """Add a node, and return its first output. Plain numbers are doubles."""
        inputs = [each if isinstance(each, str) else self.constant(each) for each in values]
        names = [f"{INNER}table/{next(self._numbers)}" for _ in range(outputs)]
        self.nodes.append(helper.make_node(operator, inputs, names, **attributes))
        return names[0]

    def constant(self, value: str | float | npt.NDArray[Any]) -> str:
        kind = object if isinstance(value, str) else None if isinstance(value, np.ndarray) else np.float64
        return self.add("Constant", value=numpy_helper.from_array(np.array(value, kind)))

    def part(self, parts: str, place: int) -> str:
        """One column of a matrix."""
        return self.add("Gather", parts, np.array(place, np.int64), axis=1)

    def split(self, texts: str, mark: str) -> str:
        """(rows, parts)"""
        return self.add("StringSplit", texts, outputs=2, delimiter=mark)

    def rename(self, value: str, name: str) -> None:
        self.nodes.append(helper.make_node("Identity", [value], [name]))

    def fits(self, texts: str, pattern: str) -> str:
        """Whether each text matches a pattern of RE2."""
        return self.add("RegexFullMatch", texts, pattern=pattern)

    def read(self, table: RawTable, numbers: type[np.floating], empty: float = np.nan) -> str:
        """Add an input for each column. Returns (rows, columns) doubles: numbers, days, and places of categories.

        An empty cell is NaN, or `empty` among categories. An unreadable date is infinite. `numbers`: the inputs' type.
        """
        given, self._padded = {}, True  # many operators fail without rows, so one is added here and removed at the end
        for column in table.inputs:
            name = column.name or "(no name)"
            first = np.zeros(1, numbers) if column.kind == "number" else np.array([""], object)
            kind = helper.np_dtype_to_tensor_dtype(first.dtype)
            self.inputs.append(helper.make_tensor_value_info(name, kind, ["rows"]))
            given[column.name] = self.add("Concat", first, name, axis=0)
        cells, missing = [], _any_of(table.missing_texts)
        for column in table.columns:
            if column.name in table.derived:
                days = _days(self, given[table.derived[column.name][0]], missing)
                found = _by_day(self, days, table.places_by_day(column), empty)
            elif column.kind == "number":
                found = given[column.name]
                for code in table.missing_numbers:
                    coded = self.add("Equal", found, np.array(code, numbers))
                    found = self.add("Where", coded, np.array(np.nan, numbers), found)
            elif column.kind == "date":
                found = _days(self, given[column.name], missing)
            else:
                found = _places(self, given[column.name], column, missing, empty)
            cells.append(self.add("Unsqueeze", self.add("Cast", found, to=TensorProto.DOUBLE), np.array([1])))
        return self.add("Concat", *cells, axis=1)

    def finished(
        self, result: onnx.ValueInfoProto, classes: Sequence[str], name: str, inner: onnx.ModelProto, description: str
    ) -> bytes:
        """The file, with the `predicted` class and the result under `name`. A name that a column has gets a number.

        `inner` has the weights and functions that the nodes use.
        """
        taken = {each.name for each in self.inputs}
        predicted, name = (
            next(each for each in (word, *(f"{word} {at}" for at in range(2, len(taken) + 3))) if each not in taken)
            for word in ("predicted", name)
        )
        values, outputs = {name: result.name}, [helper.make_value_info(name, result.type)]
        if classes:
            unknown = self.add("IsNaN", self.part(result.name, 0))
            best = self.add("Where", unknown, np.array(-1), self.add("ArgMax", result.name, axis=1, keepdims=0))
            names: dict[str, Any] = {"keys_int64s": list(range(len(classes))), "values_strings": classes}
            values[predicted] = self.add("LabelEncoder", best, domain=ML, default_string="", **names)
            outputs.insert(0, helper.make_tensor_value_info(predicted, TensorProto.STRING, ["rows"]))
        for output, value in values.items():
            self.rename(self.add("Slice", value, np.array([1]), np.array([2**62])) if self._padded else value, output)
        for node in self.nodes:
            del node.metadata_props[:]  # has paths and source lines of this host
        graph = helper.make_graph(self.nodes, "p2pfl", self.inputs, outputs, inner.graph.initializer)
        opsets = [*inner.opset_import, helper.make_opsetid(ML, 3)]
        whole = helper.make_model(
            graph, opset_imports=opsets, ir_version=inner.ir_version, functions=inner.functions, producer_name="p2pfl"
        )
        helper.set_model_props(whole, {"columns.json": description})
        onnx.checker.check_model(whole)
        content: bytes = whole.SerializeToString()
        return content


def run_onnx(content: bytes, cells: Cells) -> list[npt.NDArray[Any]]:
    """The outputs of a file under onnxruntime. `cells`: its inputs in their order."""
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4  # errors are raised, too
    session = onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
    return list(session.run(None, dict(zip((each.name for each in session.get_inputs()), cells.values(), strict=True))))


def _any_of(values: Iterable[str], flags: str = "i") -> str:
    """A pattern for the spellings of these values: with any blanks, 1.0 for 1, and with the flag "i" in any case."""
    forms = (form for each in values for form in (each, unicodedata.normalize("NFD", each)))
    words = (
        f"{_BLANK}+".join(map(re.escape, form.split())) + r"(,0{0,2}|\.0*)?" * bool(re.fullmatch(r"[+-]?[0-9]+", form))
        for form in dict.fromkeys(forms)
    )
    return f"{_BLANK}*(?{flags}:{'|'.join(words)}){_BLANK}*"


def _places(graph: OnnxGraph, texts: str, column: RawColumn, missing: str, empty: float) -> str:
    """The place of each text among the categories; after the last for any other. An equal one wins over a similar."""
    found, seen = graph.add("Where", graph.fits(texts, missing), empty, len(column.categories)), set()
    for place, value in enumerate(column.categories):
        key = value_key(value)
        pattern = _any_of([value], "") if key in seen else _any_of([value, *filter(None, [key]), f'"{key}"'])
        found = graph.add("Where", graph.fits(texts, pattern), place, found)
        seen.add(key)
    return found


def _by_day(graph: OnnxGraph, days: str, places: npt.NDArray[np.int8], empty: float) -> str:
    """The entry of `places` for each day."""
    add = graph.add
    known = add("Less", days, np.inf)
    day = add("Mod", add("Cast", add("Floor", add("Where", known, days, 0)), to=TensorProto.INT64), np.array(CYCLE))
    found = add("Cast", add("Gather", places, day), to=TensorProto.DOUBLE)
    return add("Where", known, found, add("Where", add("IsNaN", days), empty, np.inf))


def _days(graph: OnnxGraph, texts: str, missing: str) -> str:
    """The days since 1970 of texts such as 2024-01-31 and 2024-01-31T08:30:15Z; NaN if missing, infinity for others."""
    add, text = graph.add, graph.constant
    valid = graph.fits(texts, f" *{_DAY}({_MINUTE}({_SECOND})?Z?)? *")
    plain = graph.part(graph.split(add("Where", valid, texts, text("1970-01-01")), "Z"), 0)
    words = graph.split(add("StringConcat", plain, text(" 0:0")), "")  # at any spaces
    joined = add("StringConcat", add("StringConcat", graph.part(words, 0), text("T")), graph.part(words, 1))
    halves = graph.split(joined, "T")
    day, time = graph.part(halves, 0), add("StringConcat", graph.part(halves, 1), text(":0"))
    year, month, number, hour, minute, second = (
        add("Cast", graph.part(parts, place), to=TensorProto.DOUBLE)
        for parts in (graph.split(day, "-"), graph.split(time, ":"))
        for place in range(3)
    )
    seconds = add("Sum", add("Mul", hour, 3600), add("Mul", minute, 60), second)
    midnight = add("Sum", _first_day(graph, year, month), number, -1)
    valid = add("And", valid, add("Less", midnight, _first_day(graph, year, add("Add", month, 1))))
    days = add("Add", midnight, add("Div", seconds, 86_400))
    return add("Where", valid, days, add("Where", graph.fits(texts, missing), np.nan, np.inf))


def _first_day(graph: OnnxGraph, year: str, month: str) -> str:
    """The days from 1970 to the beginning of a month. Years are counted from March, so that a leap day comes last."""
    add = graph.add

    def whole(value: str, divisor: int) -> str:
        return add("Floor", add("Div", value, divisor))

    months = add("Sum", add("Mul", year, 12), month, -3)
    years = whole(months, 12)
    within = whole(add("Add", add("Mul", add("Sub", months, add("Mul", years, 12)), 153), 2), 5)
    leaps = add("Add", add("Sub", whole(years, 4), whole(years, 100)), whole(years, 400))
    return add("Sum", add("Mul", years, 365), leaps, within, -719_468)


def onnx_of(model: WholeModel, program: ExportedProgram, description: str) -> bytes:
    """The ONNX file of a model's program. `description`: of its inputs and outputs, for the file's metadata."""
    converted = torch.onnx.export(program, opset_version=OPSET, input_names=["x"], verbose=False)
    assert converted is not None, "a program gives one"
    inner, graph = compose.add_prefix(converted.model_proto, INNER), OnnxGraph()
    [x], [result] = inner.graph.input, inner.graph.output
    for each in (x, result):
        each.type.tensor_type.shape.dim[0].dim_param = "rows"
    if model.table.columns:
        cells = graph.read(model.table, np.float32, np.nan if model.missing in ("fill", "keep") else np.inf)
        graph.rename(graph.add("Cast", cells, to=TensorProto.FLOAT), x.name)
    else:
        graph.inputs.append(helper.make_value_info("x", x.type))
        graph.rename("x", x.name)
    graph.nodes.extend(inner.graph.node)
    name = "probabilities" if model.classes or model.has_flags else "predicted"
    return graph.finished(result, model.classes, name, inner, description)


def table_onnx(run: TableRun) -> bytes:
    """The ONNX file of a method on tables."""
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
        needed[[each.feature for each in model.coefficients if each.kind in ("number", "flag")]] = True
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
        else:
            base += each.estimate * (each.centre if each.kind == "site" else 1)
        base -= each.estimate * each.centre * isinstance(model, CoxResult)
    if "offset" in model.design.roles:
        terms.append((len(model.design.features), math.nan))
        weights.append(1.0)
    linear = add("Add", add("MatMul", _terms(graph, cells, terms), np.array(weights).reshape(-1, 1)), base)
    if isinstance(model, CoxResult) or model.family == "poisson":
        return add("Exp", linear)
    return add("Mul", linear, np.array([0.0, 1.0])) if model.family == "binomial" else linear
