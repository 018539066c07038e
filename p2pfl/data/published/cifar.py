"""Reads CIFAR-10 and CIFAR-100 in their published formats, https://www.cs.toronto.edu/~kriz/cifar.html."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pfl.data.arrays.from_arrays import of_arrays
from p2pfl.data.dataset import Dataset
from p2pfl.data.published.pickled import as_array, read_pickle
from p2pfl.data.specs import DataSpec
from p2pfl.data.unused import file_notes, not_used, with_notes
from p2pfl.errors import ConfigError, require

__all__ = ["is_cifar", "read_cifar"]

Array = npt.NDArray[Any]

_BATCH = re.compile(r"(data_batch_?\d*|test_batch)(\.bin)?", re.IGNORECASE)
_SHAPE = (3, 32, 32)
_PIXELS = 3 * 32 * 32
_NAME_FILES = ("batches.meta.txt", "batches.meta", "meta")
_DESCRIPTIONS = ("batch_label", "filenames")  # fields that no model learns from


def is_cifar(path: Path) -> bool:
    """Whether the path is one batch of CIFAR-10, a folder of batches, or a folder with the parts of CIFAR-100."""
    if path.is_file():
        return _BATCH.fullmatch(path.name) is not None
    hundred = all((path / name).is_file() for name in ("train", "test", "meta"))
    return hundred or any(_BATCH.fullmatch(entry.name) for entry in path.iterdir())


def read_cifar(path: Path, spec: DataSpec) -> Dataset:
    """The training part, and the test part if there is one. Raises ConfigError if a file is damaged.

    Without their file of names, classes are numbers. Of the five training batches, those that exist are read.
    """
    folder = path if path.is_dir() else path.parent
    files = [path] if path.is_file() else [entry for entry in folder.iterdir() if _BATCH.fullmatch(entry.name)]
    if not files:
        files = [folder / "train", folder / "test"]
    of_test = [file for file in files if file.name.lower().startswith("test")]
    of_train = [file for file in files if file not in of_test] or of_test
    members: dict[str, Array] = {}
    others: set[str] = set()
    for suffix, part in (("", of_train), ("_test", of_test if of_test != of_train else [])):
        if part:
            batches = [_batch(file) for file in sorted(part, key=lambda file: (len(file.name), file.name))]
            members["x" + suffix] = np.concatenate([pixels for pixels, _, _ in batches])
            members["y" + suffix] = np.concatenate([labels for _, labels, _ in batches])
            others.update(*(fields for _, _, fields in batches))
    notes = not_used("field", others, "the classes are those of labels, or else of fine_labels")
    if path.is_dir():
        used = [*files, *(folder / name for name in _NAME_FILES)]
        notes += file_notes(folder, used, "only the batches and the names of the classes are read")
    return with_notes(of_arrays(path, members, spec, _names(folder)), *notes)


def _batch(path: Path) -> tuple[Array, Array, list[str]]:
    """The images, their labels, and the names of the fields that are left out."""
    if path.suffix.lower() == ".bin":
        data = np.fromfile(path, np.uint8)
        require(len(data) % (_PIXELS + 1) == 0, f"{path} does not hold whole images of CIFAR-10; download it again")
        rows = data.reshape(-1, _PIXELS + 1)
        return rows[:, 1:].reshape(-1, *_SHAPE), rows[:, 0].astype(np.int64), []
    found = _table(path)
    label = "labels" if "labels" in found else "fine_labels"
    pixels, labels = as_array(path, found.get("data")), found.get(label)
    listed = isinstance(labels, list) and all(isinstance(label, int) for label in labels)
    numbers = np.array(labels) if listed else as_array(path, labels)
    fits = pixels.dtype == np.uint8 and pixels.shape == (len(numbers), _PIXELS) and numbers.dtype.kind in "iu"
    shapes = f"data of shape {pixels.shape} and labels of shape {numbers.shape}"
    require(fits, f"{path} has {shapes}; it needs {_PIXELS} bytes and a number for each image; download it again")
    others = [str(name) for name in found if name not in ("data", label, *_DESCRIPTIONS)]
    return pixels.reshape(-1, *_SHAPE), numbers.astype(np.int64), others


def _table(path: Path) -> Mapping[str, Any]:
    found = read_pickle(path)
    if not isinstance(found, Mapping):
        raise ConfigError(f"{path} does not hold a dict, as files of CIFAR do; download it again")
    return found


def _names(folder: Path) -> tuple[str, ...]:
    if (folder / "batches.meta.txt").is_file():
        return tuple((folder / "batches.meta.txt").read_text("utf-8").split())
    path = next((folder / name for name in ("batches.meta", "meta") if (folder / name).is_file()), None)
    found = {} if path is None else _table(path)
    names = found.get("label_names", found.get("fine_label_names", ()))
    require(isinstance(names, list | tuple), f"{path} does not hold a list of names; download it again")
    return tuple(map(str, names))
