"""Reads the newest weights of an unfinished course whose model only the sites' own code can run."""

from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pfl.course.hosting.joining.first_model import stored_first
from p2pfl.course.hosting.joining.resume import StoredRun
from p2pfl.course.run_files import MODEL
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.learn.arrays import ArrayLayout, Floats

__all__ = ["UnfinishedWeights", "unfinished_weights"]


class UnfinishedWeights(NamedTuple):
    """The model of a node after its last committed round."""

    rounds: int
    arrays: dict[str, Floats]


def unfinished_weights(folder: Path) -> UnfinishedWeights | None:
    """None if the folder is not of such a run, or if its node has committed no whole model."""
    mark = read_mark(folder)
    if mark is None or (folder / MODEL).is_file():
        return None
    run = StoredRun(folder, mark)
    first = stored_first(run)  # only runs with the sites' own code store it
    commit = None if first is None else run.journal.last()
    if first is None or commit is None or "params" not in commit.state:
        return None
    params = np.asarray(commit.state["params"])
    if params.shape != first.params.shape:  # the server of a course with local layers has only the others
        return None
    return UnfinishedWeights(commit.rounds, ArrayLayout(first.layout).views(params))
