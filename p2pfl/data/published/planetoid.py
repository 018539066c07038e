"""Reads citation graphs (Cora, CiteSeer, PubMed) in their usual files.

Z. Yang et al., "Revisiting Semi-Supervised Learning with Graph Embeddings", ICML 2016, https://arxiv.org/abs/1603.08861.
"""

from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.limits import OBJECT_BYTES, SizeLimit
from p2pfl.data.published.pickled import as_array, as_table, read_pickle
from p2pfl.errors import ConfigError, require
from p2pfl.text import joined

__all__ = ["is_planetoid", "planetoid_files", "read_planetoid", "require_one_graph"]

_PARTS = ("x", "y", "allx", "ally", "tx", "ty", "test.index", "graph")  # x repeats the first rows of allx


def is_planetoid(folder: Path) -> bool:
    """Whether a folder has files such as ind.cora.graph."""
    return any(folder.glob("ind.*.graph"))


def require_one_graph(folder: Path) -> None:
    """Raise ConfigError if a folder has the files of several graphs, as that of Planetoid's authors does."""
    names = sorted(path.stem.removeprefix("ind.") for path in folder.glob("ind.*.graph"))
    several = f"data.source {folder} holds several data sets ({joined(names)})"
    require(len(names) == 1, f"{several}; copy the eight files of one of them into a folder of its own")


def planetoid_files(folder: Path) -> dict[str, Path]:
    """The files of the graph in a folder, by their endings."""
    graph = next(folder.glob("ind.*.graph"))
    return {part: graph.with_suffix(f".{part}") for part in _PARTS}


def read_planetoid(folder: Path) -> dict[str, npt.NDArray[Any]]:
    """The same arrays as from an .npz file: x, y, edges, train_mask, test_mask.

    The first nodes are for training, as many as the file `x` has. Then come nodes for neither part, and last the nodes
    for testing, in the order of `test.index`. Numbers that `test.index` leaves out are nodes without features or class.
    Raises ConfigError if a file is missing, damaged, or does not fit the others.
    """
    files = {part: path for part, path in planetoid_files(folder).items() if part != "x"}
    for path in files.values():
        require(path.is_file(), f"{folder} has no file {path.name}; copy all eight files into the folder")
    features, test_features = (as_table(files[part], read_pickle(files[part])) for part in ("allx", "tx"))
    labels, test_labels, trained = (as_array(files[part], read_pickle(files[part])) for part in ("ally", "ty", "y"))
    neighbors = read_pickle(files["graph"])
    try:
        places = np.array(files["test.index"].read_text(encoding="ascii").split(), np.int64)
        n = max(len(features), int(places.max()) + 1, len(neighbors))
        size = n * (4 * features.shape[1] + 8 * labels.shape[1] + OBJECT_BYTES)
        cause = f"has {n:,} nodes with {features.shape[1]:,} features and {labels.shape[1]:,} classes"
        SizeLimit.of(folder).require(size, cause, f"number the nodes in {files['test.index'].name} without gaps")
        x, y = np.zeros((n, features.shape[1]), np.float32), np.zeros((n, labels.shape[1]))
        x[: len(features)], y[: len(features)] = features, labels
        x[places], y[places] = test_features, test_labels
        edges = np.array([(node, other) for node, others in neighbors.items() for other in others], np.int64).T
        if edges.ndim != 2:
            raise ValueError("the graph has no edges")
        classes = y.argmax(1)
    except (ValueError, IndexError, TypeError, AttributeError, OverflowError) as error:
        raise ConfigError(f"{folder}: its files do not fit each other ({error}); copy them again") from error
    rows = np.arange(n)
    masks = {"train_mask": rows < len(trained), "test_mask": np.isin(rows, places)}
    return {"x": x, "y": classes, "edges": edges, **masks}
