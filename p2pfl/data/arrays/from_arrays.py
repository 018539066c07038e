"""Makes a data set of arrays, whatever they come from: files, other libraries, or the user's own code."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.arrays.arrays import (
    CHANNELS_NOTE,
    array_notes,
    channels_first,
    class_numbers,
    conversions_of,
    has_channels_last,
)
from p2pfl.data.arrays.labels import many_labels
from p2pfl.data.conversions import Conversions
from p2pfl.data.dataset import Dataset, Origin
from p2pfl.data.graphs.edges import (
    given_names,
    read_border,
    read_edges,
    read_given_edges,
    read_masks,
    unlabelled_nodes,
    without_labels,
)
from p2pfl.data.graphs.links import of_edges
from p2pfl.data.limits import SizeLimit
from p2pfl.data.names import is_number
from p2pfl.data.specs import DataSpec, is_import_path
from p2pfl.data.tokens import Passages, cut_notes, token_rows
from p2pfl.errors import ConfigError, require

__all__ = [
    "features_of", "graph_or_arrays", "grouped", "joined_labels", "labelled", "of_arrays", "passages", "targets_of",
    "undivided",
]  # fmt: skip


def of_arrays(
    path: Path,
    members: Mapping[str, npt.NDArray[Any]],
    spec: DataSpec,
    classes: tuple[str, ...] = (),
    *,
    codes: bool = False,
) -> Dataset:
    """A data set from `x` and `y`, and if they exist `x_test`, `y_test`, and `groups` of the training rows.

    `classes`: the names of the numbers in y; by default the values in y, in order. `codes`: whether x holds integers
    that are no quantities, such as tokens.
    """
    if spec.text and path.is_file():
        SizeLimit.of(path).require_tokens(len(text) for name in ("x", "x_test") for text in members.get(name, ()))
    if spec.task == "language":
        return passages(path.stem, members, spec)
    if spec.task == "contrastive" and "y" not in members:  # all examples get one class
        members = {**members, **{f"y{x[1:]}": np.zeros(len(members[x]), int) for x in ("x", "x_test") if x in members}}
    if missing := [name for name in ("x", "y") if name not in members]:
        save = f"save it with numpy.savez({path.name!r}, x=..., y=...)"
        raise ConfigError(f"{path} has no array {missing[0]!r}; {save}; now it has {', '.join(members) or 'none'}")
    if ("x_test" in members) != ("y_test" in members):
        raise ConfigError(f"{path} has only one of x_test and y_test; give both or neither")
    inputs, targets = ([members[name] for name in (role, f"{role}_test") if name in members] for role in "xy")
    types = {str(part.dtype) for part in inputs}
    mixed = "uint8" in types and len(types) > 1 and any(x.ndim == 3 or x.max(initial=0) > 1 for x in inputs[1:])
    require(
        not mixed, f"{path}: x and x_test are {' and '.join(sorted(types))}; make both alike, because uint8 is scaled"
    )
    shapes = {part.shape[1:] for part in inputs}
    require(len(shapes) == 1, f"{path}: x and x_test have examples of different shapes, {shapes}; make both alike")
    x = torch.from_numpy(np.concatenate(inputs)).long() if codes else _inputs(path, inputs, spec)
    size = len(members["x"])
    dataset = labelled(path, x, joined_labels(path, targets), size, spec, classes)
    if not codes:
        last = [CHANNELS_NOTE] if has_channels_last(members["x"]) else []
        dataset = replace(dataset, notes=(*last, *array_notes(members["x"], dataset.row_classes), *dataset.notes))
        dataset = replace(dataset, conversions=dataset.conversions | conversions_of(members["x"]))
    if spec.text and not codes:
        cut = cut_notes(spec.tokenizer, [text for part in inputs for text in part], x)
        dataset = replace(dataset, notes=(*dataset.notes, *cut))
    if "groups" in members and len(members["groups"]) != size:
        raise ConfigError(
            f"{path} has {size} rows of x but {len(members['groups'])} of groups; both need one for each example"
        )
    return grouped(dataset, members, torch.arange(len(x)))


def labelled(
    path: Path, x: Tensor, labels: npt.NDArray[Any], size: int, spec: DataSpec, classes: tuple[str, ...] = ()
) -> Dataset:
    """A data set from inputs and labels. The first `size` rows are for training, the others for testing.

    `classes`: the names of the numbers in `labels`; by default those in `data.labels`, or else the values, in order.
    """
    if len(labels) != len(x):
        raise ConfigError(f"{path} has {len(x)} rows of x but {len(labels)} of y; both need one for each example")
    rows = torch.arange(len(x))
    if many := many_labels(path, labels, spec, sequences=x.shape == labels.shape and not x.is_floating_point()):
        return Dataset(path.stem, x, many.y, many.classes, rows[:size], rows[size:], task=many.task, notes=many.notes)
    if not classes and not any(map(is_number, spec.labels)):
        classes = spec.labels
    if classes and spec.has_classes and labels.dtype.kind in "iu":
        if not bool(np.all((labels >= 0) & (labels < len(classes)))):
            raise ConfigError(
                f"{path} has a row whose {spec.label} is not one of the {len(classes)} classes; remove it"
            )
        return Dataset(path.stem, x, torch.from_numpy(labels.astype(np.int64)), classes, rows[:size], rows[size:])
    y, classes = targets_of(path, labels, spec.task)
    done = Conversions(class_values=bool(classes), one_hot=bool(classes) and labels.size > len(labels))
    return Dataset(path.stem, x, y, classes, rows[:size], rows[size:], conversions=done)


def joined_labels(path: Path, labels: Sequence[npt.NDArray[Any]]) -> npt.NDArray[Any]:
    """The labels of all parts. Raises ConfigError if their shapes differ, or if only some are texts."""
    first = labels[0]
    odd = next((part for part in labels if part.shape[1:] != first.shape[1:]), None)
    if odd is not None:
        raise ConfigError(f"{path}: y has shape {first.shape}, but later {odd.shape}; make both alike")
    texts = len({part.dtype.kind == "U" for part in labels}) > 1
    require(not texts, f"{path}: some labels are texts and others are numbers; make all alike")
    return np.concatenate(labels)


def passages(name: str, members: Mapping[str, npt.NDArray[Any]], spec: DataSpec, test_share: float = 0.0) -> Dataset:
    """Texts for a language model, from `x`, and if they exist `x_test` and `groups` and `persons` of `x`.

    `test_share`: the last part of each text that is for testing.
    """
    texts = [*members["x"], *members.get("x_test", ())]
    found = Passages.of(spec.tokenizer, texts, spec.window, test_share)
    for_test = found.late | (found.text >= len(members["x"]))
    rows = torch.arange(len(found.tokens))
    seen, named = found.tokens[:, :-1], found.tokens[:, 1:]
    dataset = Dataset(name, seen, named, (), rows[~for_test], rows[for_test], vocabulary=found.vocabulary)
    persons = torch.from_numpy(members["persons"])[found.text] if "persons" in members else None
    origin = None if test_share else Origin(found.text, len(texts), len(members["x"]))
    return grouped(replace(dataset, persons=persons, origin=origin), members, found.text)


def grouped(dataset: Dataset, members: Mapping[str, npt.NDArray[Any]], origin: Tensor) -> Dataset:
    """Add the natural ids in `members`, if any.

    `origin`: the place there of each row; places beyond the end have no id.
    """
    if "groups" not in members:
        return dataset
    names, numbers = np.unique(members["groups"], return_inverse=True)
    padded = np.pad(numbers, (0, max(0, int(origin.max()) + 1 - len(numbers))), constant_values=-1)
    groups = torch.from_numpy(padded)[origin]
    return replace(dataset, groups=groups, group_names=tuple(str(name) for name in names))


def _inputs(path: Path, parts: Sequence[npt.NDArray[Any]], spec: DataSpec) -> Tensor:
    if spec.text:
        return token_rows(spec.tokenizer, [text for part in parts for text in part], spec.window)
    return torch.cat([features_of(path, part) for part in parts])


def graph_or_arrays(
    path: Path,
    members: Mapping[str, npt.NDArray[Any]],
    spec: DataSpec,
    classes: tuple[str, ...] = (),
    *,
    codes: bool = False,
) -> Dataset:
    """A data set as from `of_arrays`; with `edges`, a graph. Masks may leave nodes out of both parts."""
    further = given_names(members, spec)
    if spec.task == "links":
        return of_edges(path, members, features_of(path, members["x"]) if "x" in members else None, further)
    if "edges" not in members:
        return of_arrays(path, members, spec, classes, codes=codes)
    masks = {name: members[name] for name in ("train_mask", "test_mask") if name in members}
    blank = unlabelled_nodes(members["y"], masks, classes=spec.task != "regression") if "y" in members else np.arange(0)
    if len(blank):  # they borrow a label, so that theirs does not become a class
        members = {**members, "y": members["y"].copy()}
        members["y"][blank] = np.delete(members["y"], blank, axis=0)[0]
    if "x" in members or "y" not in members:
        dataset = of_arrays(path, members, spec, classes, codes=codes)
    else:
        dataset = of_arrays(path, {**members, "x": np.zeros((*members["y"].shape[:1], 1))}, spec, classes)
        dataset = replace(dataset, x=dataset.x[:, :0])
    count = len(dataset.x)
    if "common_ids" in members:
        edges, border = read_border(path, members["edges"], members["common_ids"], count)
    else:
        edges, border = read_edges(path, members["edges"], count), None
    dataset = replace(dataset, edges=torch.from_numpy(edges), border=border)
    if "edge_index" in further:
        given = read_given_edges(path, {name: members[name] for name in further}, count, members.get("common_ids"))
        dataset = replace(dataset, given_edges=given)
    if masks:
        train, test = (torch.from_numpy(rows) for rows in read_masks(path, masks, count))
        dataset = replace(dataset, train_indices=train, test_indices=test)
    return without_labels(dataset, torch.from_numpy(blank)) if len(blank) else dataset


def features_of(path: Path, x: npt.NDArray[np.generic], first: int = 0, *, keeps_axes: bool = False) -> Tensor:
    """Features as float32. uint8 is read as pixels, and (rows, height, width) as images with one channel.

    `first`: the number of the first row, for error messages. `keeps_axes`: whether floats keep their channels last.
    """
    if x.dtype.kind not in "biuf" or x.ndim < 2:
        raise ConfigError(f"{path}: x is {x.dtype} of shape {x.shape}; it must be numbers of shape (rows, ...)")
    if x.dtype == np.uint8 or not keeps_axes:
        x = channels_first(x)
    if x.dtype == np.uint8:
        pixels = torch.from_numpy(x).float().div_(255)
        return pixels.unsqueeze(1) if x.ndim == 3 else pixels
    features = torch.from_numpy(x.astype(np.float32))
    if not np.isfinite(features.numpy()).all():  # torch's check makes copies, which fragment the heap
        row, *column = torch.nonzero(~torch.isfinite(features))[0].tolist()
        raise ConfigError(
            f"{path}: x has a value that is not a finite number in row {first + row}, column {column}; remove the row"
        )
    return features


def targets_of(path: Path, y: npt.NDArray[np.generic], task: str) -> tuple[Tensor, tuple[str, ...]]:
    if task == "regression" or (is_import_path(task) and y.dtype.kind == "f"):
        if y.dtype.kind not in "biuf" or not np.isfinite(y.astype(np.float64)).all():
            raise ConfigError(f"{path}: y must be finite numbers for data.task regression; it is {y.dtype}")
        return torch.from_numpy(y.astype(np.float32)), ()
    numbers, classes = class_numbers(path, y)
    return torch.from_numpy(numbers), classes


def undivided(name: str, x: Tensor, y: Tensor, classes: tuple[str, ...]) -> Dataset:
    """A data set whose rows are all for training, until a part is held out for testing."""
    rows = torch.arange(len(x))
    return Dataset(name, x, y, classes, rows, rows[:0])
