"""Makes a data set of what the user's own code gives: arrays, data frames, a torch `Dataset`, or batches."""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from p2pfl.data.arrays.arrays import role_of, with_usual_names
from p2pfl.data.arrays.from_arrays import graph_or_arrays, grouped, of_arrays
from p2pfl.data.arrays.graph_objects import (
    graph_parts,
    link_split,
    members_of,
    read_graph_objects,
    read_link_split,
    single_graph,
)
from p2pfl.data.arrays.items import NoLabelError, inputs_of_item, is_several, split_item
from p2pfl.data.arrays.redraws import frozen_notes
from p2pfl.data.arrays.saved import arrays_of, saved_notes, saved_settings
from p2pfl.data.arrays.streams import ExamplesApart, Given, as_array, holds_codes, is_stream, read_streams
from p2pfl.data.arrays.unused_arrays import unused_notes
from p2pfl.data.dataset import Dataset
from p2pfl.data.graphs.edges import given_names
from p2pfl.data.specs import DataSpec
from p2pfl.data.unused import setting_notes, with_notes
from p2pfl.errors import ConfigError, require

__all__ = ["of_datasets", "read_given"]

_FORMS = "it must give x and y; x_train, y_train, x_test and y_test; a data frame; a torch Dataset; or batches (x, y)"
_ARRAYS = (
    "x",
    "y",
    "x_test",
    "y_test",
    "groups",
    "edges",
    "train_mask",
    "test_mask",
    "edge_type",
    "common_ids",
    "num_nodes",
)
_LISTS_OF_NAMES = ("class_names", "target_names", "feature_names")
_BESIDES = ("edge_index", "val_mask", *_LISTS_OF_NAMES)
_PARTS = (("x", "y"), ("x_test", "y_test"))


def read_given(given: Given, spec: DataSpec) -> Dataset:
    """The data set in what a function has returned. Raises ConfigError if it is none."""
    name, value = given.name, given.value
    if isinstance(value, Dataset):  # over a live store
        dataset = value
    elif (graph := single_graph(value)) is not None:
        dataset = _of_members(name, members_of(name, graph, spec), spec)
    elif spec.task == "links" and (parts := link_split(value)):
        dataset = read_link_split(name, parts, spec)
    elif graphs := graph_parts(value):
        dataset = read_graph_objects(name, graphs, spec)
    elif is_stream(value) and not _is_of_datasets(value):
        dataset = read_streams(given, [value], spec)
    elif isinstance(value, tuple | list):
        dataset = _of_several(given, value, spec)
    elif _is_of_datasets(value):
        dataset = of_datasets(Path(name), value, spec)
    elif _is_frame(value):
        dataset = _of_frames(name, [value], spec)
    elif isinstance(value, Mapping):
        dataset = _of_members(name, value, spec)
    else:
        what = "None" if value is None else f"an object of type {type(value).__name__}"
        raise ConfigError(f"{name} gives {what}; {_FORMS}")
    return replace(dataset, name=name.rpartition(":")[2], notes=(*dataset.notes, *frozen_notes(given)))


def of_datasets(path: Path, value: Any, spec: DataSpec, folder: Path | None = None) -> Dataset:
    """The data set in a `Dataset` or `DatasetDict` of Hugging Face. `folder`: where it was saved."""
    found = arrays_of(value, spec)
    dataset = of_arrays(path, found.members, spec, found.classes)
    dataset = replace(dataset, has_deep_images=found.has_deep_images, column_order=found.column_order)
    dataset = with_notes(dataset, *found.notes)
    settings = setting_notes(spec, dataset, "these data of `datasets`", saved_settings(value, spec))
    return with_notes(dataset, *saved_notes(value, spec, folder), *settings)


def _of_several(given: Given, values: Sequence[Any], spec: DataSpec) -> Dataset:
    """The data set in two or four values: inputs and labels, or parts for training and testing."""
    require(len(values) in (2, 4), f"{given.name} gives {len(values)} values; {_FORMS}")
    if len(values) == 2 and all(isinstance(each, tuple) and len(each) == 2 and _axes(each[0]) > 1 for each in values):
        values = (*values[0], *values[1])
    if len(values) == 4:
        as_sklearn = _axes(values[0]) == _axes(values[1]) > _axes(values[2])  # the order of train_test_split
        order = ("x", "x_test", "y", "y_test") if as_sklearn else ("x", "y", "x_test", "y_test")
        return _of_members(given.name, dict(zip(order, values, strict=True)), spec)
    first, second = values
    if _is_of_datasets(first) and _is_of_datasets(second):
        return of_datasets(Path(given.name), {"train": first, "test": second}, spec)
    if _is_frame(first) and _is_frame(second) and len(second.columns) > 1:
        return _of_frames(given.name, values, spec)
    if is_stream(first) and is_stream(second):
        return read_streams(given, values, spec)
    return _of_members(given.name, {"x": first, "y": second}, spec)


def _of_members(name: str, given: Mapping[Any, Any], spec: DataSpec) -> Dataset:
    """The data set in arrays with names. Other names are left out."""
    kept = {str(key): value for key, value in given.items() if key not in spec.drop}
    if others := _other_inputs(kept, spec):
        used = {key: value for key, value in kept.items() if key in (*others, spec.label) or role_of(key)}
        x, y = split_item(name, 0, used, spec)
        kept = {key: value for key, value in kept.items() if key not in used} | {"x": x, "y": y}
    named = with_usual_names(Path(name), kept)
    members = {key: named[key] for key in (*_ARRAYS, *given_names(named, spec)) if key in named}
    needed: tuple[str, ...] = ("x",) if spec.task in ("language", "contrastive") else ("x", "y")
    if "edges" in members:  # nodes may have no features, and links need no labels
        needed = () if spec.task == "links" else needed[-1:]
    missing = [key for key in needed if key not in members]
    if missing:
        sentence = f"{name} gives a dict with {', '.join(map(str, given)) or 'nothing'}; name its arrays x and y"
        raise (NoLabelError if kept and "y" in missing and spec.label not in kept else ConfigError)(sentence)
    if _is_frame(members.get("x")):
        return _of_labelled_frames(name, members, spec)
    if members.keys() >= {"x", "y"} and (
        is_several(members["x"]) or _is_ragged(members["x"]) or _is_ragged(members["y"])
    ):
        return _of_fields(name, members, spec)
    codes = "x" in members and holds_codes(members["x"])
    arrays = {key: as_array(name, key, value) for key, value in members.items()}
    for key in needed:
        require(arrays[key].ndim > 0, f"{name}: {key} is a {type(members[key]).__name__}; {_FORMS}")
        require(len(arrays[key]) > 0, f"{name} gives no examples: {key} is empty; check what it reads")
    dataset = graph_or_arrays(Path(name), arrays, spec, _names(named, "class_names", "target_names"), codes=codes)
    settings = setting_notes(spec, dataset, "these arrays", ("label", "drop", "text", "window"))
    dataset = with_notes(dataset, *unused_notes(kept, spec, _LISTS_OF_NAMES), *settings)
    features = _names(named, "feature_names")
    return replace(dataset, features=features) if dataset.input_shape == (len(features),) else dataset


def _unused(given: Mapping[str, Any], rows: int, spec: DataSpec) -> list[str]:
    """The names of arrays with a row for each example that have no meaning of their own."""
    known = (*_ARRAYS, *_BESIDES, spec.label, spec.group, *spec.drop)
    unknown = {key: value for key, value in given.items() if key not in known and not role_of(key)}
    arrays = {key: value for key, value in unknown.items() if hasattr(value, "__array__") or isinstance(value, list)}
    return [key for key, value in arrays.items() if _axes(value) and len(value) == rows and not _is_frame(value)]


def _other_inputs(given: Mapping[str, Any], spec: DataSpec) -> list[str]:
    """The further fields of a dict that has one array of labels, and neither a test part nor edges."""
    labels = [key for key in given if role_of(key) == "y" or key == spec.label]
    inputs = [given[key] for key in given if role_of(key) == "x"]
    simple = len(labels) == 1 and len(inputs) < 2 and not given.keys() & {"edges", "edge_index"}
    if not simple or not _axes(given[labels[0]]) or any(_is_frame(each) or is_several(each) for each in inputs):
        return []
    return _unused(given, len(given[labels[0]]), spec)


def _of_fields(name: str, members: Mapping[str, Any], spec: DataSpec) -> Dataset:
    """The data set in inputs that are several fields, or of uneven lengths."""
    require("edges" not in members, f"{name} has edges, so x must be one array with a row for each node")
    require(("x_test" in members) == ("y_test" in members), f"{name} has only one of x_test and y_test; give both")
    parts = [ExamplesApart(inputs_of_item(name, members[x], spec), members[y]) for x, y in _PARTS if x in members]
    dataset = read_streams(Given(members, name), parts, spec)
    if "groups" not in members:
        return dataset
    groups = as_array(name, "groups", members["groups"])
    require(groups.shape == (len(members["y"]),), f"{name} has groups of shape {groups.shape}; give one for each row")
    return grouped(dataset, {"groups": groups}, torch.arange(len(dataset.y)))


def _is_ragged(value: Any) -> bool:
    """Whether a value is a list of sequences that differ in length."""
    rows = isinstance(value, list) and all(isinstance(row, list) or getattr(row, "ndim", 0) for row in value)
    return rows and len({*map(len, value)}) > 1


def _axes(value: Any) -> int:
    """The number of axes of an array. Several fields count as more than any labels have."""
    if is_several(value):
        return sys.maxsize
    return 1 + _axes(value[0]) if isinstance(value, list) and value else int(np.ndim(value))


def _names(given: Mapping[str, Any], *keys: str) -> tuple[str, ...]:
    """The first list of names that a dict has under one of the keys; empty if it has none."""
    return next((tuple(map(str, given[key])) for key in keys if given.get(key) is not None), ())


def _of_frames(name: str, frames: Sequence[Any], spec: DataSpec) -> Dataset:
    from p2pfl.data.table_readers.frames import of_frames  # noqa: PLC0415 - loads polars, for tables only

    return of_frames(Path(name), frames, spec)


def _of_labelled_frames(name: str, members: Mapping[str, Any], spec: DataSpec) -> Dataset:
    """The data set in frames of features, with labels apart from them."""
    from p2pfl.data.table_readers.frames import with_label  # noqa: PLC0415 - loads polars, for tables only

    parts = [(x, y) for x, y in _PARTS if x in members and y in members]
    dataset = _of_frames(name, [with_label(Path(name), members[x], members[y], spec) for x, y in parts], spec)
    left = ", ".join(sorted(set(members).difference(*parts)))
    note = f"{left} is not used beside a data frame; give x_test with y_test, and groups as the column data.group"
    return replace(dataset, notes=(*dataset.notes, note)) if left else dataset


def _is_frame(value: Any) -> bool:
    """Whether a value is a data frame of pandas or polars. It loads neither of them."""
    return type(value).__name__ == "DataFrame" and _library(value) in ("pandas", "polars")


def _is_of_datasets(value: Any) -> bool:
    """Whether a value is a `Dataset` or `DatasetDict` of Hugging Face's library `datasets`."""
    return _library(value) == "datasets" and hasattr(value, "column_names")


def _library(value: Any) -> str:
    return type(value).__module__.partition(".")[0]
