"""Makes the files of `p2pfl export` for a method on tables, and tries each model among them against `predict`."""

from collections.abc import Collection

import numpy as np
import numpy.typing as npt

from p2pfl.course.runs.method_results import reading_result
from p2pfl.course.trained_models.predicted_rows import log_chances, tell_notes
from p2pfl.course.trained_models.raw_table import PROBES
from p2pfl.course.trained_models.table_run import TableRun
from p2pfl.data.names import listed
from p2pfl.data.site_table import Numbers
from p2pfl.results.inference.probing import (
    COLUMNS,
    ONNX,
    Predict,
    exporting,
    predicted_probes,
    probe_frame,
    require_equal,
)
from p2pfl.tables.models.tree_model import TreeEnsemble
from p2pfl.tables.results.method_result import TableModel
from p2pfl.tables.variables.design import Feature

__all__ = ["table_files"]

_XGBOOST = "model.json"
_EXACT = 2**24  # float32 lacks some whole numbers above it


def table_files(run: TableRun, formats: Collection[str], predict: Predict) -> dict[str, bytes]:
    """The files of a method on tables by name. Raises ConfigError if one predicts something else."""
    name, table, model = run.config.course.name, run.table, run.model
    with reading_result(name):
        files = {COLUMNS: run.preparation(), **(model.files() if "native" in formats else {})}
    numbers = {each.name: _usual(model, each) for each in run.inputs if each.values is None}
    cells = table.probes(numbers, [each.name for each in table.inputs])
    expected = predicted_probes(predict, cells, run.spec.own.names)
    if "onnx" in formats:
        from p2pfl.results.inference.onnx_graph import run_onnx  # noqa: PLC0415 - needs the extra
        from p2pfl.results.inference.table_onnx import table_onnx  # noqa: PLC0415 - the same

        with exporting(f"the model of {name}", "ONNX"):
            files[ONNX] = table_onnx(run)
            require_equal(ONNX, run_onnx(files[ONNX], cells)[-1], expected, gaps=True)
    if isinstance(model, TreeEnsemble) and _XGBOOST in files:
        terms = model.design.matrix(run.read("the probes", frame=probe_frame(cells, run.spec.own.names)).table)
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
        f"XGBoost rounds {listed(coarse)} to 7 digits, so {_XGBOOST} may misplace rows near a cut; {ONNX} does not"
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
        found = np.exp(log_chances(model.task.logits(found)))
    require_equal(_XGBOOST, found, expected[:, -found.shape[1] :], gaps=False)
