"""Makes the files of `p2pfl export` for a network, and tries each model among them against `predict`."""

import io
from collections.abc import Collection
from typing import Any

import numpy as np
import numpy.typing as npt
import orjson
import torch

from p2pfl.course.trained_models.predicted_rows import PredictedRows
from p2pfl.course.trained_models.predictions import named_outputs, outputs_of
from p2pfl.course.trained_models.raw_table import PROBES
from p2pfl.course.trained_models.trained_model import TrainedModel
from p2pfl.data.rating_ids import PAIR
from p2pfl.data.site_table import Numbers
from p2pfl.errors import require
from p2pfl.results.inference.by_place import mask_chances
from p2pfl.results.inference.exported import TableProgram, WholeModel, program_of
from p2pfl.results.inference.probing import COLUMNS, ONNX, Predict, exporting, predicted_probes, require_equal

__all__ = ["network_files"]

_PROGRAM = "model.pt2"


def network_files(trained: TrainedModel, formats: Collection[str], predict: Predict) -> dict[str, bytes]:
    """The files of a network by name. Raises ConfigError if one cannot be made, or predicts something else."""
    sentence = f"{trained.folder} has a model for examples that are put together for each batch"
    require(not trained.kind.fields, f"{sentence}; load it with p2pfl.load_run, and export it with torch")
    model, subject = WholeModel(trained), f"model.name {trained.config.model.name!r}"
    table, x = model.table, model.examples(5)
    cells = table.probes(*_of_network(model)) if table.columns else {"x": x.numpy()}
    x = torch.from_numpy(table.matrix(cells)) if table.columns else x
    described: dict[str, object] = {"columns": table.inputs, "classes": model.classes, "shape": x.shape[1:]}
    if trained.kind.sizes and (ids := trained.inputs.ids):  # x has the places of a user and an item in these lists
        described["ids"] = {kind: ids[kind].names for kind in PAIR}
    description = orjson.dumps(described, default=list, option=orjson.OPT_INDENT_2).decode()
    files, found = {COLUMNS: description.encode()}, {}
    if "torch" in formats:
        with exporting(subject, "a torch.export program"), torch.no_grad():
            program = program_of(TableProgram(model) if table.columns else model, x[:3].clone())
            torch.export.save(program, saved := io.BytesIO(), extra_files={COLUMNS: description})
            files[_PROGRAM] = saved.getvalue()
            found[_PROGRAM] = torch.export.load(io.BytesIO(files[_PROGRAM])).module()(x).numpy()
    if "onnx" in formats:
        from p2pfl.results.inference.onnx_graph import run_onnx  # noqa: PLC0415 - needs the extra
        from p2pfl.results.inference.onnx_model import onnx_of  # noqa: PLC0415 - the same

        with exporting(subject, "ONNX"):
            files[ONNX] = onnx_of(model, program_of(model, model.examples(3)), description)
            found[ONNX] = run_onnx(files[ONNX], cells)[-1]
    if table.columns and trained.kind.task != "contrastive":
        expected = predicted_probes(predict, cells, trained.inputs.own.names)
    else:
        expected = _of_arrays(trained, TableProgram(model) if table.columns else model, x)
    for name, outputs in found.items():
        require_equal(name, outputs, expected, gaps=name == ONNX)
    return files


def _of_network(model: WholeModel) -> tuple[dict[str, npt.NDArray[Any]], list[str]]:
    """Usual numbers of each column, and the columns that `predict` lets be empty."""
    numbers = dict(zip((each.name for each in model.columns), model.examples(PROBES).numpy().T, strict=True))
    filled = [each.name for each in model.columns if each.categories or each.fill is not None]
    return numbers, {"refuse": [], "fill": filled}.get(model.missing, list(numbers))


def _of_arrays(trained: TrainedModel, model: torch.nn.Module, x: torch.Tensor) -> Numbers:
    """The numbers of `predict`; for features and for the next tokens, which it does not give, those of the module."""
    kind = trained.kind
    if kind.vocabulary or kind.task in ("contrastive", "tagging", "spans", "sequences"):
        with torch.no_grad():
            return np.asarray(model(x).double())
    outputs = outputs_of(trained, x if kind.codes else trained.prepared(x))
    if kind.task == "masks":
        return mask_chances(outputs, trained).double().numpy()
    return PredictedRows({}, named_outputs(outputs, trained), np.ones(len(x), np.bool_)).numbers()
