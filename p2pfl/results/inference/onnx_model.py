"""Writes a network as ONNX, with an input for each column of a table.

torch has no texts. So the nodes that read categories and dates are added here, before those of a network's program.
"""

import numpy as np
import torch
from onnx import TensorProto, compose, helper
from torch.export import ExportedProgram

from p2pfl.results.inference.exported import WholeModel
from p2pfl.results.inference.onnx_graph import INNER, OPSET, OnnxGraph

__all__ = ["onnx_of"]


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
