"""Converts an exported program to ONNX, with an input for each column of a table, and the names of the classes.

torch has no texts. So the nodes that read categories and dates are added here, before those of the program.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any

import numpy as np
import numpy.typing as npt
import onnx
import onnxruntime
import torch
from onnx import TensorProto, compose, helper, numpy_helper
from torch.export import ExportedProgram

from p2pfl.app.inference.exported import RawColumn, WholeModel, exporting
from p2pfl.data.names import places_of
from p2pfl.errors import require

__all__ = ["onnx_of"]

_OPSET, _ML, _ML_OPSET = 20, "ai.onnx.ml", 2  # 20 is the first that splits texts
_INNER = "p2pfl/"  # before all names but those of the inputs and the outputs
_TOLERANCE = 1e-4  # relative; a larger difference from torch is no rounding
_DAY = r"[0-9]{4}-(0[1-9]|1[0-2])-(0[1-9]|[12][0-9]|3[01])"
_MINUTE, _SECOND = r"[T ]([01][0-9]|2[0-3]):[0-5][0-9]", r":[0-6][0-9](\.[0-9]+)?"


class _Graph:
    """Collects nodes. A value is the name of a node's output, or a constant."""

    def __init__(self) -> None:
        self.nodes: list[onnx.NodeProto] = []
        self._numbers = count()

    def add(self, operator: str, *values: str | float | npt.NDArray[Any], outputs: int = 1, **attributes: Any) -> str:
        """Add a node, and return its first output. Plain numbers are doubles."""
        inputs = [each if isinstance(each, str) else self.constant(each) for each in values]
        names = [f"{_INNER}table/{next(self._numbers)}" for _ in range(outputs)]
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


def onnx_of(model: WholeModel, program: ExportedProgram, name: str, description: str) -> bytes:
    """The ONNX file of a program, after a trial under onnxruntime. Raises ConfigError if that fails.

    `name`: of the model, for errors. `description`: of its inputs and outputs, for the file's metadata.
    """
    with exporting(name, "ONNX"):
        converted = torch.onnx.export(program, opset_version=_OPSET, input_names=["x"], verbose=False)
        assert converted is not None, "a program gives one"
        whole = _with_columns(compose.add_prefix(converted.model_proto, _INNER), model)
        helper.set_model_props(whole, {"columns.json": description})
        onnx.checker.check_model(whole)
        content: bytes = whole.SerializeToString()
        _require_equal(content, model, name)
    return content


def _with_columns(whole: onnx.ModelProto, model: WholeModel) -> onnx.ModelProto:
    """Put the nodes for a table's columns before those of the program, and those for the classes behind them."""
    graph, front = whole.graph, _Graph()
    [x], [result] = graph.input, graph.output
    for each in (x, result):
        each.type.tensor_type.shape.dim[0].dim_param = "rows"
    names = [column.name or "(no name)" for column in model.columns] or ["x"]
    if model.columns:
        kinds = (TensorProto.FLOAT if each.kind == "number" else TensorProto.STRING for each in model.columns)
        inputs = [helper.make_tensor_value_info(*pair, ["rows"]) for pair in zip(names, kinds, strict=True)]
        cells = (_numbers(front, *pair) for pair in zip(names, model.columns, strict=True))
        upright = [front.add("Unsqueeze", each, np.array([1], np.int64)) for each in cells]
        front.rename(front.add("Concat", *upright, axis=1), x.name)
    else:
        inputs = [helper.make_value_info("x", x.type)]
        front.rename("x", x.name)
    front.nodes.extend(graph.node)
    outputs = _outputs(front, result, model.classes, names)
    for node in front.nodes:
        del node.metadata_props[:]  # has paths and source lines of this host
    joined = helper.make_graph(front.nodes, "p2pfl", inputs, outputs, graph.initializer)
    opsets = [*whole.opset_import, helper.make_opsetid(_ML, _ML_OPSET)]
    return helper.make_model(
        joined, opset_imports=opsets, ir_version=whole.ir_version, functions=whole.functions, producer_name="p2pfl"
    )


def _numbers(graph: _Graph, name: str, column: RawColumn) -> str:
    """(rows,) the cells of an input, as the program takes them."""
    if column.kind == "number":
        return name
    if column.kind == "date":
        return graph.add("Cast", _days(graph, name), to=TensorProto.FLOAT)
    texts = list(dict.fromkeys(each for value in column.categories for each in _spellings(value)))
    codes = [float(place) for place in places_of(texts, column.categories)]
    return graph.add("LabelEncoder", name, domain=_ML, keys_strings=texts, values_floats=codes, default_float=-1.0)


def _spellings(value: str) -> Sequence[str]:
    """The usual spellings of a category. ONNX can change the case of a text only by a locale, which hosts may lack."""
    return value, value.lower(), value.upper(), value.title(), value.capitalize(), *[f"{value}.0"] * value.isdecimal()


def _days(graph: _Graph, texts: str) -> str:
    """The days since 1970 of texts such as 2024-01-31 and 2024-01-31T08:30:15Z; NaN for "", infinity for others."""
    add = graph.add

    def fits(value: str, pattern: str) -> str:
        return add("RegexFullMatch", value, pattern=pattern)

    def choose(condition: str, then: str, otherwise: str) -> str:
        return add("Where", condition, graph.constant(then), graph.constant(otherwise))

    valid = fits(texts, f"{_DAY}({_MINUTE}({_SECOND})?Z?)?")
    plain = graph.part(graph.split(add("Where", valid, texts, graph.constant("1970-01-01")), "Z"), 0)
    padded = add("StringConcat", plain, choose(fits(plain, _DAY), " 0:0:0", ":0"))
    halves = [graph.split(add("StringConcat", padded, graph.constant(mark)), mark) for mark in "T "]
    with_t = fits(padded, ".*T.*")
    day, time = (add("Where", with_t, *(graph.part(each, place) for each in halves)) for place in (0, 1))
    year, month, number, hour, minute, second = (
        add("Cast", graph.part(parts, place), to=TensorProto.DOUBLE)
        for parts in (graph.split(day, "-"), graph.split(time, ":"))
        for place in range(3)
    )
    seconds = add("Sum", add("Mul", hour, 3600), add("Mul", minute, 60), second)
    midnight = add("Sum", _first_day(graph, year, month), number, -1)
    valid = add("And", valid, add("Less", midnight, _first_day(graph, year, add("Add", month, 1))))
    days = add("Add", midnight, add("Div", seconds, 86_400))
    return add("Where", valid, days, add("Where", fits(texts, ""), np.nan, np.inf))


def _first_day(graph: _Graph, year: str, month: str) -> str:
    """The days from 1970 to the beginning of a month. Years are counted from March, so that a leap day comes last."""
    add = graph.add

    def whole(value: str, divisor: int) -> str:
        return add("Floor", add("Div", value, divisor))

    months = add("Sum", add("Mul", year, 12), month, -3)
    years = whole(months, 12)
    within = whole(add("Add", add("Mul", add("Sub", months, add("Mul", years, 12)), 153), 2), 5)
    leaps = add("Add", add("Sub", whole(years, 4), whole(years, 100)), whole(years, 400))
    return add("Sum", add("Mul", years, 365), leaps, within, -719_468)


def _outputs(
    graph: _Graph, result: onnx.ValueInfoProto, classes: Sequence[str], taken: Sequence[str]
) -> list[onnx.ValueInfoProto]:
    """`predicted`, and for classes `probabilities`. A name that a column has gets a number, as in `predict`."""
    predicted, chances = (
        next(each for each in (name, *(f"{name} {at}" for at in range(2, len(taken) + 3))) if each not in taken)
        for name in ("predicted", "probabilities")
    )
    graph.rename(result.name, chances if classes else predicted)
    if not classes:
        return [helper.make_value_info(predicted, result.type)]
    unknown = graph.add("IsNaN", graph.part(result.name, 0))
    best = graph.add("Where", unknown, np.array(-1, np.int64), graph.add("ArgMax", result.name, axis=1, keepdims=0))
    names: dict[str, Any] = {"keys_int64s": list(range(len(classes))), "values_strings": classes, "default_string": ""}
    graph.rename(graph.add("LabelEncoder", best, domain=_ML, **names), predicted)
    return [
        helper.make_tensor_value_info(predicted, TensorProto.STRING, ["rows"]),
        helper.make_value_info(chances, result.type),
    ]


def _require_equal(content: bytes, model: WholeModel, name: str) -> None:
    """Compare with torch, on another number of rows than the program was traced with."""
    x = model.examples(5)
    cells = [x.numpy()] if not model.columns else []
    for place, column in enumerate(model.columns):
        if column.kind == "date":
            x[:, place] = x[:, place].round().clamp(0, 100_000)
        values = x[:, place].numpy().copy()
        if column.kind == "date":
            values = values.astype(np.int64).astype("datetime64[D]").astype(str)
        cells.append(np.array(column.categories)[values.astype(np.int64)] if column.categories else values)
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4  # errors are raised, too
    session = onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
    found = session.run(None, {each.name: values for each, values in zip(session.get_inputs(), cells, strict=True)})[-1]
    with torch.no_grad():
        expected = model(x).numpy()
    equal = found.shape == expected.shape and np.abs(found - expected).max() <= _TOLERANCE * np.abs(expected).max()
    require(bool(equal), f"model.name {name!r} gives other results in ONNX than in torch; use --format torch")
