"""The two ends of every ONNX model: nodes that read a table's columns as `predict` does, and those for the result."""

import re
import unicodedata
from collections.abc import Iterable, Sequence
from itertools import count
from typing import Any

import numpy as np
import numpy.typing as npt
import onnx
import onnxruntime
from onnx import TensorProto, helper, numpy_helper

from p2pfl.course.trained_models.raw_table import CYCLE, Cells, RawColumn, RawTable
from p2pfl.data.names import told_apart, value_key

__all__ = ["INNER", "ML", "OPSET", "OnnxGraph", "run_onnx"]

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
    """The place of each text among the categories; after the last for any other. It matches as `places_of` does."""
    apart = told_apart(column.categories)
    found, seen = graph.add("Where", graph.fits(texts, missing), empty, len(column.categories)), set()
    for place, value in enumerate(column.categories):
        key = value_key(value)
        is_exact = key in seen or key in apart
        pattern = _any_of([value], "") if is_exact else _any_of([value, *filter(None, [key]), f'"{key}"'])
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
