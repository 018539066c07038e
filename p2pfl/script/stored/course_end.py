"""Reads the model with which a script's course has ended."""

from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file

from p2pfl.course.run_files import FIRST_LAYOUT, MODEL
from p2pfl.course.runs.run_folder import read_mark
from p2pfl.errors import ConfigError
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import ArrayLayout, Laid
from p2pfl.sums.vectors import Vector

__all__ = ["OTHER_HOST", "FirstLayout", "agreed_members", "final_arrays", "final_vector", "first_layout"]

OTHER_HOST = "take the model from another host's folder"


@dataclass(frozen=True, slots=True)
class FirstLayout:
    layout: Laid
    frozen: str


def final_vector(folder: Path) -> Vector:
    """The model with which a course has ended, in the order of its layout. Raises ConfigError."""
    mark = read_mark(folder)
    first = None if mark is None else first_layout(Journal(Folder(folder), mark.run))
    if first is None:
        raise ConfigError(f"{folder} has lost the names of its model's tensors; {OTHER_HOST}")
    arrays = final_arrays(folder)
    return np.concatenate([arrays[name].ravel() for name in ArrayLayout(first.layout).shapes])


def agreed_members(folder: Path) -> int:
    """The number of sites in the mean with which a node in gossip has ended; 0 if it has ended with none."""
    if not (folder / "model.safetensors").exists():
        return 0
    kept = Journal(Folder(folder), "").kept(JournalEntry.AGREED)
    return 0 if kept is None else int(kept["members"])


def final_arrays(folder: Path) -> dict[str, Vector]:
    try:
        return load_file(folder / MODEL)
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"the model in {folder} cannot be read ({error}); {OTHER_HOST}") from error


def first_layout(journal: Journal) -> FirstLayout | None:
    kept = journal.kept(FIRST_LAYOUT)
    return None if kept is None else msgspec.json.decode(str(kept["layout"]), type=FirstLayout)
