"""Tries an exported model on made-up rows against `predict`. No torch."""

import io
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stderr
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.course.trained_models.predicted_rows import PredictedRows
from p2pfl.course.trained_models.raw_table import Cells
from p2pfl.data.site_table import Numbers
from p2pfl.errors import ConfigError, require
from p2pfl.text import one_line

__all__ = ["COLUMNS", "ONNX", "Predict", "exporting", "predicted_probes", "probe_frame", "require_equal"]

Predict = Callable[[str], PredictedRows]
COLUMNS = "columns.json"
ONNX = "model.onnx"
_TOLERANCE = 1e-4  # relative to the largest result; a larger difference is no rounding
_MEND = "apply it in Python, with p2pfl.load_run"


@contextmanager
def exporting(subject: str, target: str) -> Iterator[None]:
    """Silence the advice that exporters give to developers of torch, and turn their errors into a ConfigError."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"), redirect_stderr(io.StringIO()):
            yield
    except ConfigError:
        raise
    except Exception as error:
        cause: BaseException = error
        while cause.__cause__ is not None:
            cause = cause.__cause__
        reason = one_line(str(cause).strip().partition("\n")[0])[:300]
        raise ConfigError(f"{subject} cannot be written as {target} ({reason}); {_MEND}") from error
    finally:
        logging.disable(before)


def probe_frame(cells: Cells, names: Mapping[str, str]) -> pl.DataFrame:
    """Probes under this site's own `names`."""
    return pl.DataFrame({names.get(name, name): each.tolist() for name, each in cells.items()}).fill_nan(None)


def predicted_probes(predict: Predict, cells: Cells, names: Mapping[str, str]) -> Numbers:
    """The numbers that `p2pfl predict` gives for the probes."""
    with TemporaryDirectory() as folder:
        probe_frame(cells, names).write_parquet(path := Path(folder, "probes.parquet"))
        return predict(str(path)).numbers()


def require_equal(name: str, found: npt.NDArray[Any], expected: Numbers, *, gaps: bool) -> None:
    """Raise ConfigError if a file predicts other values. `gaps`: it must give NaN where `predict` gives nothing."""
    known = ~np.isnan(expected)
    reach = _TOLERANCE * np.abs(expected[np.isfinite(expected)]).max(initial=0)
    equal = found.shape == expected.shape and np.allclose(found[known], expected[known], rtol=0, atol=reach)
    sentence = f"{name} would predict other values than p2pfl predict, so no file is written"
    mend = "choose another format with --format, or apply the model in Python, with p2pfl.load_run"
    require(equal and bool(known.any()) and not (gaps and np.isfinite(found[~known]).any()), f"{sentence}; {mend}")
