"""Reads labels of any shape: one for each row, several for a row, or one for each token or pixel."""

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.specs import DataSpec, is_import_path
from p2pfl.errors import ConfigError, LabelsNotClasses, require

__all__ = ["WHITE", "ManyLabels", "many_labels"]

Array = npt.NDArray[Any]

_MAX_CLASSES = 1 << 20
WHITE = 255
"""The value of the marked pixels in the image of a mask."""
_NOTES = {
    "multilabel": "y has several labels for each row",
    "masks": "y has masks of 0 and 1",
    "segmentation": "y has a class for each pixel",
    "tagging": "y has a class for each token",
    "spans": "y has the ends of a span",
    "sequences": "y has a second text",
}


class ManyLabels(NamedTuple):
    """The targets of examples that each have more than one label."""

    y: Tensor
    classes: tuple[str, ...]
    task: str
    notes: tuple[str, ...]


def many_labels(path: Path, y: Array, spec: DataSpec, *, sequences: bool) -> ManyLabels | None:
    """The targets, if `data.task` or their shape says that a row has several; else None.

    `sequences`: whether the inputs are tokens, one for each label. Raises ConfigError for labels that do not suit.
    """
    named = spec.task in _NOTES
    task = spec.task if named else _guessed(y, spec.task, sequences=sequences)
    if not task:
        return None
    kind = f"{path}: y is {y.dtype} of shape {y.shape}, but data.task is {task}"
    require(y.ndim > 1 and y.dtype.kind in "biuf" and y.size > 0, f"{kind}; give an array of numbers for each example")
    notes: tuple[str, ...] = ()
    if task in ("segmentation", "masks") and len(spec.labels) < 3 and y.max() == WHITE and _is_binary(y, WHITE):
        y = (y == WHITE).astype(y.dtype)
        notes = (f"y has only 0 and {WHITE}, as images of masks do, so {WHITE} is read as 1",)
    if task == "segmentation" and y.dtype.kind == "f" and _is_binary(y):
        task = "masks"
    notes += () if named or is_import_path(spec.task) else (f"{_NOTES[task]}; set data.task if it is something else",)
    if task in ("multilabel", "masks"):
        require(_is_binary(y), f"{kind}; give 1 where a label applies, and 0 elsewhere")
        require(task == "masks" or y.ndim == 2, f"{kind}; give one row of labels for each example")
        return ManyLabels(torch.from_numpy(y.astype(np.float32)), (), task, notes)
    if not _is_whole(y):
        raise LabelsNotClasses(kind, remedy="give the numbers of classes, or set data.task to regression")
    if task == "spans":
        ends = y.shape[1:] == (2,) and bool(((y[:, 0] >= 0) & (y[:, 0] <= y[:, 1])).all())
        require(ends, f"{kind}; give the first and the last position of each span, counted from 0")
        return ManyLabels(torch.from_numpy(y.astype(np.int64)), (), task, notes)
    count = int(y.max()) + 1
    require(0 < count <= _MAX_CLASSES, f"{kind}, and its highest class is {count - 1}; number the classes from 0")
    if spec.labels and count > len(spec.labels):
        raise ConfigError(f"data.labels names {len(spec.labels)} classes, but {path} has class {count - 1}; name all")
    classes = spec.labels or tuple(map(str, range(max(2, count))))
    narrow = y.dtype == np.uint8  # masks of large images are kept as they are; each batch is widened
    return ManyLabels(torch.from_numpy(y.copy() if narrow else y.astype(np.int64)), classes, task, notes)


def _guessed(y: Array, task: str, *, sequences: bool) -> str:
    """The task that labels are meant for, if `data.task` does not say; empty if a row has a single label."""
    own = is_import_path(task)
    if not (own or task == "classification") or y.ndim < 2 or y[:1].size < 2 or y.dtype.kind not in "biuf":
        return ""
    if not _is_whole(y) or (own and y.dtype.kind == "f" and not _is_binary(y)):
        return ""
    if y.ndim > 2:
        return "segmentation"
    if not _is_binary(y):
        return "" if y.dtype.kind == "f" else "tagging"
    if (y.sum(1) == 1).mean() >= 0.5:  # one-hot, perhaps with mistakes
        return ""
    return "tagging" if sequences and y.dtype.kind != "f" else "multilabel"


def _is_binary(y: Array, yes: int = 1) -> bool:
    return bool(((y == 0) | (y == yes)).all())


def _is_whole(y: Array) -> bool:
    return y.dtype.kind != "f" or bool((np.isfinite(y) & (y == np.rint(y))).all())
