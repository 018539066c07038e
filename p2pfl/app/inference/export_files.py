"""Makes the files of `p2pfl export`, and tries each model among them on made-up rows against `predict`."""

from __future__ import annotations

import io
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import numpy.typing as npt
import orjson
import polars as pl
import torch

from p2pfl.app.inference.by_place import mask_chances
from p2pfl.app.inference.exported import TableProgram, WholeModel, exporting, program_of
from p2pfl.app.inference.predictions import PredictedRows, named_outputs, outputs_of, tell_notes
from p2pfl.app.inference.raw_table import PROBES, Cells
from p2pfl.app.inference.table_run import TableRun
from p2pfl.app.inference.trained_model import TrainedModel
from p2pfl.app.runs.method_results import reading_result
from p2pfl.data.names import listed
from p2pfl.data.site_table import Numbers
from p2pfl.errors import require
from p2pfl.tables.columns.design import Feature
from p2pfl.tables.models.tree_model import TreeEnsemble
from p2pfl.tables.results.method_result import TableModel

__all__ = ["network_files", "table_files"]

Predict = Callable[[str], PredictedRows]
_COLUMNS, _ONNX, _PROGRAM, _XGBOOST = "columns.json", "model.onnx", "model.pt2", "model.json"
_TOLERANCE = 1e-4  # relative to the largest result; a larger difference is no rounding
_EXACT = 2**24  # float32 lacks some whole numbers above it


def network_files(trained: TrainedModel, formats: Collection[str], predict: Predict) -> dict[str, bytes]:
    """The files of a network by name. Raises ConfigError if one cannot be made, or predicts something else."""
    sentence = f"{trained.folder} has a model for examples that are put together for each batch"
    require(not trained.kind.fields, f"{sentence}; load it with p2pfl.load_run, and export it with torch")
    model, subject = WholeModel(trained), f"model.name {trained.config.model.name!r}"
    table, x = model.table, model.examples(5)
    cells = table.probes(*_of_network(model)) if table.columns else {"x": x.numpy()}
    x = torch.from_numpy(table.matrix(cells)) if table.columns else x
    described = {"columns": table.inputs, "classes": model.classes, "shape": x.shape[1:]}
    description = orjson.dumps(described, default=list, option=orjson.OPT_INDENT_2).decode()
    files, found = {_COLUMNS: description.encode()}, {}
    if "torch" in formats:
        with exporting(subject, "a torch.export program"), torch.no_grad():
            program = program_of(TableProgram(model) if table.columns else model, x[:3].clone())
            torch.export.save(program, saved := io.BytesIO(), extra_files={_COLUMNS: description})
            files[_PROGRAM] = saved.getvalue()
            found[_PROGRAM] = torch.export.load(io.BytesIO(files[_PROGRAM])).module()(x).numpy()
    if "onnx" in formats:
        from p2pfl.app.inference.onnx_graph import run_onnx  # noqa: PLC0415 - needs the extra
        from p2pfl.app.inference.onnx_model import onnx_of  # noqa: PLC0415 - the same

        with exporting(subject, "ONNX"):
            files[_ONNX] = onnx_of(model, program_of(model, model.examples(3)), description)
            found[_ONNX] = run_onnx(files[_ONNX], cells)[-1]
    if table.columns and trained.kind.task != "contrastive":
        expected = _predicted(predict, cells, trained.inputs.own.names)
    else:
        expected = _of_arrays(trained, TableProgram(model) if table.columns else model, x)
    for name, outputs in found.items():
        _require_equal(name, outputs, expected, gaps=name == _ONNX)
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


def table_files(run: TableRun, formats: Collection[str], predict: Predict) -> dict[str, bytes]:
    """The files of a method on tables by name. Raises ConfigError if one predicts something else."""
    name, table, model = run.config.course.name, run.table, run.model
    with reading_result(name):
        files = {_COLUMNS: run.preparation(), **(model.files() if "native" in formats else {})}
    numbers = {each.name: _usual(model, each) for each in run.inputs if each.values is None}
    cells = table.probes(numbers, [each.name for each in table.inputs])
    expected = _predicted(predict, cells, run.spec.own.names)
    if "onnx" in formats:
        from p2pfl.app.inference.onnx_graph import run_onnx  # noqa: PLC0415 - needs the extra
        from p2pfl.app.inference.onnx_model import table_onnx  # noqa: PLC0415 - the same

        with exporting(f"the model of {name}", "ONNX"):
            files[_ONNX] = table_onnx(run)
            _require_equal(_ONNX, run_onnx(files[_ONNX], cells)[-1], expected, gaps=True)
    if isinstance(model, TreeEnsemble) and _XGBOOST in files:
        terms = model.design.matrix(run.read("the probes", frame=_frame(cells, run.spec.own.names)).table)
        _try_xgboost(files[_XGBOOST], model, terms, expected)
    return files


def _usual(model: TableModel, feature: Feature) -> Numbers:
    """Numbers of the size that the model knows. For trees: on both sides of each cut, where float32 keeps the side."""
    if not feature.cuts:
        terms = (each for each in getattr(model, "coefficients", ()) if each.name == feature.name)
        centre, scale = next(((each.centre, each.scale) for each in terms), (feature.mean, feature.deviation or 1.0))
        return np.linspace(centre - 2 * scale, centre + 2 * scale, PROBES)
    cuts = np.array(feature.cuts)
    ends = np.array([cuts[0] - abs(cuts[0]) - 1, *cuts, cuts[-1] + abs(cuts[-1]) + 1])
    values = np.concatenate([cuts, (ends[1:] + ends[:-1]) / 2]).clip(-1e38, 1e38)
    values = (4 * values).round() / 4 if feature.date else values  # as the probes have them
    found: Numbers = values[cuts.searchsorted(values) == _single(cuts).searchsorted(_single(values))]
    return found


def _single(numbers: Numbers) -> npt.NDArray[np.float32]:
    return numbers.clip(-3e38, 3e38).astype(np.float32)


def _try_xgboost(content: bytes, model: TreeEnsemble, terms: Numbers, expected: Numbers) -> None:
    """Try the file, and tell what XGBoost cannot do."""
    coarse = [
        each.name
        for each in model.design.features
        if any(abs(cut) >= _EXACT or (each.date and cut % 0.5 > 0) for cut in each.cuts)
        or len(set(_single(np.array(each.cuts)))) < len(set(each.cuts))
    ]
    rounded = (
        f"XGBoost rounds {listed(coarse)} to 7 digits, so {_XGBOOST} may misplace rows near a cut; {_ONNX} does not"
    )
    shares = f"{_XGBOOST} gives a forest's share of each class; divide them by their sum to get probabilities"
    tell_notes([rounded] * bool(coarse) + [shares] * (model.averaged and expected.shape[1] > 2))
    try:
        import xgboost  # noqa: PLC0415 - optional
    except ImportError:
        tell_notes([f"{_XGBOOST} is not tried against p2pfl predict, because XGBoost is missing: pip install xgboost"])
        return
    with exporting("the trees", "a model for XGBoost"):
        found = xgboost.Booster(model_file=bytearray(content)).inplace_predict(terms).reshape(len(terms), -1)
    if model.averaged and model.task.label.values is not None:
        found = torch.from_numpy(model.task.logits(found)).softmax(1).numpy()
    _require_equal(_XGBOOST, found, expected[:, -found.shape[1] :], gaps=False)


def _frame(cells: Cells, names: Mapping[str, str]) -> pl.DataFrame:
    """Probes under this site's own `names`."""
    return pl.DataFrame({names.get(name, name): each.tolist() for name, each in cells.items()}).fill_nan(None)


def _predicted(predict: Predict, cells: Cells, names: Mapping[str, str]) -> Numbers:
    with TemporaryDirectory() as folder:
        _frame(cells, names).write_parquet(path := Path(folder, "probes.parquet"))
        return predict(str(path)).numbers()


def _require_equal(name: str, found: npt.NDArray[Any], expected: Numbers, *, gaps: bool) -> None:
    """`gaps`: the file, too, must give NaN where `predict` gives nothing."""
    known = ~np.isnan(expected)
    reach = _TOLERANCE * np.abs(expected[np.isfinite(expected)]).max(initial=0)
    equal = found.shape == expected.shape and np.allclose(found[known], expected[known], rtol=0, atol=reach)
    sentence = f"{name} would predict other values than p2pfl predict, so no file is written"
    mend = "choose another format with --format, or apply the model in Python, with p2pfl.load_run"
    require(equal and bool(known.any()) and not (gaps and np.isfinite(found[~known]).any()), f"{sentence}; {mend}")
