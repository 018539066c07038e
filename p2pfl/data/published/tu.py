"""Reads graphs in the text format of TUDataset.

C. Morris et al.: "TUDataset: A collection of benchmark datasets for learning with graphs", 2020,
https://arxiv.org/abs/2007.08663.

The features of a node are its label, one-hot. Without labels they are its attributes, and without those its degree,
one-hot. Edges are treated alike, but may have no features.
"""

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.limits import require_features
from p2pfl.data.stores.small_graphs import SmallGraphs, degree_features
from p2pfl.data.unused import file_notes
from p2pfl.errors import ConfigError, LabelsNotClasses, require

__all__ = ["is_tu", "read_tu", "tu_notes"]

_MARK = "_graph_indicator.txt"
_MEND = "copy all files of the data set again"


def is_tu(folder: Path) -> bool:
    """Whether a folder has the files of a TU data set."""
    return folder.is_dir() and any(folder.glob(f"*{_MARK}"))


def read_tu(folder: Path, *, regression: bool) -> tuple[SmallGraphs, npt.NDArray[Any]]:
    """The graphs and their labels. Raises ConfigError for files that do not fit each other."""
    marks = sorted(folder.glob(f"*{_MARK}"))
    require(len(marks) == 1, f"data.source {folder} has several TU data sets; put each into a folder of its own")
    stem = str(marks[0]).removesuffix(_MARK)
    holder = _numbers(marks[0], np.int64)[:, 0] - 1
    ordered = len(holder) > 0 and holder[0] == 0 and bool(np.isin(np.diff(holder), (0, 1)).all())
    require(ordered, f"{marks[0]} must number the graph of each node in ascending order, from 1; {_MEND}")
    counts, pairs = np.bincount(holder), _numbers(Path(f"{stem}_A.txt"), np.int64) - 1
    within = pairs.shape[1] == 2 and bool(((pairs >= 0) & (pairs < len(holder))).all())
    within = within and bool((holder[pairs[:, 0]] == holder[pairs[:, 1]]).all())
    require(within, f"{stem}_A.txt has a line that does not name two nodes of one graph; {_MEND}")
    order = np.argsort(holder[pairs[:, 0]], kind="stable")
    of_edge = holder[pairs[order, 0]]
    x, edge_attr = _features(f"{stem}_node", len(holder)), _features(f"{stem}_edge", len(pairs))
    if x is None:
        x = degree_features(torch.from_numpy(pairs[:, 1]), len(holder))
    edges = torch.from_numpy(pairs[order] - (np.cumsum(counts) - counts)[of_edge, None])
    sizes = torch.from_numpy(counts), torch.from_numpy(np.bincount(of_edge, minlength=len(counts)))
    graphs = SmallGraphs.of(*sizes, x, edges, None if edge_attr is None else edge_attr[order])
    return graphs, _labels(stem, len(counts), regression=regression)


def tu_notes(folder: Path, *, regression: bool) -> tuple[str, ...]:
    """Notes on the files and columns that `read_tu` leaves out."""
    mark = next(folder.glob(f"*{_MARK}"))
    stem = str(mark).removesuffix(_MARK)
    labels = _label_file(stem, regression=regression)
    used = [mark, Path(f"{stem}_A.txt"), labels, _feature_file(f"{stem}_node"), _feature_file(f"{stem}_edge")]
    advice = "nodes and edges use their attributes only without a file of labels, and graphs in a regression"
    notes = file_notes(folder, used, advice)
    if _has_labels(labels) and _numbers(labels, np.int64).shape[1] > 1:
        notes += (f"only the first column of {labels.name} is used",)
    return notes


def _has_labels(path: Path) -> bool:
    return path.name.endswith("_labels.txt")


def _label_file(stem: str, *, regression: bool) -> Path:
    classes, values = Path(f"{stem}_graph_labels.txt"), Path(f"{stem}_graph_attributes.txt")
    if values.exists() and (regression or not classes.exists()):
        return values
    return classes


def _feature_file(stem: str) -> Path:
    labels = Path(f"{stem}_labels.txt")
    return labels if labels.exists() else Path(f"{stem}_attributes.txt")


def _labels(stem: str, graphs: int, *, regression: bool) -> npt.NDArray[Any]:
    path = _label_file(stem, regression=regression)
    if _has_labels(path):
        return _numbers(path, np.int64, graphs)[:, 0]
    if not regression:
        problem = f"{path} has numbers to predict, and there are no classes"
        raise LabelsNotClasses(problem, remedy="set data.task to regression")
    found = _numbers(path, np.float32, graphs)
    return found[:, 0] if found.shape[1] == 1 else found


def _features(stem: str, rows: int) -> Tensor | None:
    path = _feature_file(stem)
    if _has_labels(path):
        labels = _numbers(path, np.int64, rows)
        labels -= labels.min(0, initial=0)
        widths = [int(highest) + 1 for highest in labels.max(0, initial=0)]
        require_features(path, rows, sum(widths))
        columns = zip(torch.from_numpy(labels).T, widths, strict=True)
        return torch.cat([torch.zeros(rows, width).scatter_(1, each[:, None], 1.0) for each, width in columns], 1)
    if path.exists():
        return torch.from_numpy(_numbers(path, np.float32, rows))
    return None


def _numbers(path: Path, kind: type[np.generic], rows: int | None = None) -> npt.NDArray[Any]:
    """(rows, columns) the finite numbers in a file, which are separated by commas."""
    try:
        with warnings.catch_warnings(action="ignore"):  # of an empty file, which the checks of its length report
            found = np.loadtxt(path, kind, delimiter=",", ndmin=2)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); {_MEND}") from error
    require(rows in (None, len(found)), f"{path} has {len(found)} lines, but the other files need {rows}; {_MEND}")
    require(bool(np.isfinite(found).all()), f"{path} has a value that is not a finite number; correct it")
    return found
