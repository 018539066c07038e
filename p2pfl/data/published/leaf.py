"""Reads data sets of LEAF, whose users are natural ids: a JSON file, or folders of such files.

S. Caldas et al., "LEAF: A Benchmark for Federated Settings", 2018, https://arxiv.org/abs/1812.01097.
"""

import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.arrays.arrays import array_notes
from p2pfl.data.arrays.from_arrays import features_of, grouped, targets_of
from p2pfl.data.conversions import Conversions
from p2pfl.data.dataset import Dataset
from p2pfl.data.limits import SizeLimit
from p2pfl.data.specs import DataSpec, is_leaf_file
from p2pfl.data.unused import file_notes, not_used
from p2pfl.errors import ConfigError, require

__all__ = ["ALPHABET", "is_leaf", "read_leaf"]

Array = npt.NDArray[Any]

ALPHABET = "\n !\"&'(),-.0123456789:;>?ABCDEFGHIJKLMNOPQRSTUVWXYZ[]abcdefghijklmnopqrstuvwxyz}"
"""The characters of LEAF's Shakespeare, in order. They are the same for all hosts."""
_MAX_BYTES = 8 << 30  # of one file
_SIDE = 28  # FEMNIST and MNIST have images of 28 x 28, written as 784 numbers
_FIELDS = ("users", "num_samples", "user_data")  # the first two only repeat the last


def is_leaf(path: Path) -> bool:
    """Whether the path is a JSON file in LEAF's format, a folder of them, or has such folders `train` and `test`."""
    if path.is_file():
        return is_leaf_file(path)
    return any(is_leaf(files[0]) for files in _parts(path) if files)


def _parts(path: Path) -> tuple[list[Path], list[Path]]:
    """The files for training and for testing."""
    if path.is_file():
        return [path], []
    with os.scandir(path) as entries:  # faster than iterdir for folders of many images
        folders = {entry.name.lower(): Path(entry) for entry in entries if entry.is_dir()}
    if "train" in folders:
        return _json(folders["train"]), _json(folders["test"]) if "test" in folders else []
    return _json(path), []


def _json(folder: Path) -> list[Path]:
    return sorted(entry for entry in folder.iterdir() if entry.suffix.lower() == ".json" and entry.name[0] != ".")


def read_leaf(path: Path, spec: DataSpec) -> Dataset:
    """Read the examples of all users: numbers, or texts with the character that follows each.

    Raises ConfigError, with the file and the user, for damaged files and for other kinds of examples.
    """
    xs, ys, users, sizes = list[Array](), list[Array](), list[str](), list[int]()
    parts, others = _parts(path), set[str]()
    for files in parts:
        for file in files:
            by_user, fields = _content(file)
            others |= fields
            for user, x, y in _users(file, by_user):
                xs.append(x)
                ys.append(y)
                users += [user] * len(y)
        sizes.append(len(users))
    require(sizes[0] > 0, f"{path} has no examples for training; check its files")
    forms = {f"{x.dtype} of shape {x.shape[1:]}" for x in xs}
    require(len(forms) == 1, f"{path} has examples of {' and '.join(sorted(forms))}; use files of one data set")
    _require_short(path, len(users), max(*(part.itemsize // 4 for part in ys), *map(len, set(users))))
    x, y = np.concatenate(xs), np.concatenate(ys)
    if x.dtype == np.uint8:  # texts, as places in the alphabet
        inputs, targets, classes = torch.from_numpy(x), torch.from_numpy(y), tuple(ALPHABET)
    else:
        x = x.reshape(-1, 1, _SIDE, _SIDE) if x.shape[1:] == (_SIDE * _SIDE,) else x
        inputs, (targets, classes) = features_of(path, x), targets_of(path, y, spec.task)
    rows, notes = torch.arange(len(x)), tuple(array_notes(x, 0))
    notes += not_used("field", others, "only x and y of each user are read")
    notes += file_notes(path, [*parts[0], *parts[1]], "only .json files are read: those in train and test, if any")
    dataset = Dataset(path.stem, inputs, targets, classes, rows[: sizes[0]], rows[sizes[0] :], notes=notes)
    dataset = replace(dataset, conversions=Conversions(class_values=bool(classes) and x.dtype != np.uint8))
    return grouped(dataset, {"groups": np.array(users)}, rows)


def _require_short(path: Path, rows: int, longest: int) -> None:
    """Check names and labels before they become an array, in which each is as long as the longest."""
    cause = f"has {rows:,} examples and a user or label of {longest:,} characters"
    SizeLimit.of(path).require(4 * rows * longest, cause, "shorten it")


def _content(path: Path) -> tuple[Mapping[str, Any], set[str]]:
    """The examples of a file by user, and the names of the fields that are left out."""
    size = path.stat().st_size
    require(size <= _MAX_BYTES, f"{path} has {size} bytes, more than the {_MAX_BYTES} allowed; split it")
    try:
        content = json.loads(path.read_bytes())
        users = content["user_data"]
        if not isinstance(users, Mapping):
            raise TypeError("user_data is not an object")
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read as a JSON file of LEAF ({error!r}); create it again") from error
    of_users = {name for examples in users.values() if isinstance(examples, Mapping) for name in examples}
    return users, set(content).difference(_FIELDS) | (of_users - {"x", "y"})


def _users(path: Path, users: Mapping[str, Any]) -> Iterator[tuple[str, Array, Array]]:
    for user, examples in users.items():
        try:
            if len(examples["x"]) != len(examples["y"]):
                raise ValueError(f"{len(examples['x'])} x and {len(examples['y'])} y")
            labels = np.array(examples["y"], object).ravel()
            if longest := max((len(label) for label in labels if isinstance(label, str)), default=0):
                _require_short(path, len(labels), longest)
            if examples["y"]:
                yield user, *_examples(examples["x"], examples["y"])
        except (ValueError, LookupError, TypeError, OverflowError) as error:
            raise ConfigError(f"{path}: user {user!r} has examples that cannot be read ({error}); remove it") from error


def _examples(x: list[Any], y: list[Any]) -> tuple[Array, Array]:
    if not isinstance(x[0], str):
        texts = isinstance(x[0], list) and any(isinstance(value, str) for value in x[0])
        if texts:
            raise ValueError("texts with other columns; save them as a .csv file, and set data.text")
        return np.array(x, np.float32), np.array(y)
    if any(not isinstance(following, str) or len(following) != 1 for following in y):
        raise ValueError("texts or file names, without the character that follows each")
    places = {letter: place for place, letter in enumerate(ALPHABET)}
    if strange := set("".join([*x, *y])) - places.keys():
        raise ValueError(f"the character {min(strange)!r}, which is not in LEAF's alphabet")
    codes = [np.array([[places[letter] for letter in text] for text in part], np.uint8) for part in (x, y)]
    return codes[0], codes[1][:, 0]
