"""The public examples of `data.public`: a share of the training part, or a file without labels that all hosts have."""

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from p2pfl.course.model_inputs import ModelInputs
from p2pfl.data.arrays.arrays import is_channels_last, with_usual_names
from p2pfl.data.arrays.from_arrays import features_of
from p2pfl.data.arrays.images import read_files, unlabelled_files
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.files import read_npz
from p2pfl.data.limits import within_memory
from p2pfl.data.specs import DataSpec, is_table
from p2pfl.errors import ConfigError, require
from p2pfl.modules.pytrees import tree_leaves

__all__ = ["PublicExamples", "public_examples", "set_aside"]

_AT_ONCE = 512


class PublicExamples(NamedTuple):
    """The public examples, and the digest by which hosts compare them."""

    shard: Shard
    digest: str


def set_aside(spec: DataSpec, dataset: Dataset, seed: int) -> tuple[Dataset, Tensor | None]:
    """Take the share `data.public` out of the training part. Returns the rest, and the rows; None without a share."""
    if isinstance(spec.public, str):
        return dataset, None
    require(dataset.edges is None, "data.public is a share, but the nodes of a graph cannot be set aside; leave it out")
    rest, public = dataset.train.split(spec.public, seed ^ 0x5EED)  # other rows than those of partition.holdout
    empty = f"data.public is {spec.public}, which leaves {len(public)} public examples and {len(rest)} others"
    require(len(public) > 1 and len(rest) > 1, f"{empty}; choose another share")
    return replace(dataset, train_indices=rest.indices), public.indices


def public_examples(spec: DataSpec, dataset: Dataset, rows: Tensor | None) -> PublicExamples | None:
    """The public examples, prepared like `dataset`. `rows`: those of `set_aside`. None if the course has none."""
    if spec.public == "":
        return None
    if not isinstance(spec.public, str):
        lacks = "data.public is a share, so each host needs the whole data set"
        require(rows is not None, f"{lacks}; give this node data and partition them, or name a file in data.public")
        assert rows is not None, "it was required"
        shard = Shard(dataset, rows)
        batches = (shard.batch(some).inputs for some in torch.split(rows, _AT_ONCE))
        return PublicExamples(shard, _digest([part for each in batches for part in tree_leaves(each)]))
    path, kind = Path(spec.public).expanduser(), kind_of(dataset)
    texts = len(kind.shape) == 1 and (kind.codes or [each.holds for each in kind.fields] == ["codes"])
    if not texts:
        dataset.require_plain("a file in data.public", "set a share aside instead")
    require(path.exists(), f"data.public is {spec.public!r}, which does not exist; copy it to {Path.cwd()}")
    with within_memory(path):
        raw, notes = (_tokens(path), ()) if texts else _read(path, spec, dataset)
    x = raw
    shapes = f"data.public has examples of shape {tuple(x.shape[1:])}, but the data have {dataset.input_shape}"
    require(kind.shape in (x.shape[1:], (0,)), f"{shapes}; use examples of the same kind")
    require(len(x) > 1, f"data.public has {len(x)} examples; give it at least 2")
    for scaling in filter(None, (dataset.scaling, dataset.standardised)):
        x = scaling.apply(x)
    every = torch.arange(len(x))
    unlabelled = Dataset(
        path.stem, x, dataset.y.new_zeros(len(x), *dataset.y.shape[1:]), dataset.classes, every, every[:0]
    )
    return PublicExamples(replace(unlabelled, notes=notes).train, _digest([raw]))


def _tokens(path: Path) -> Tensor:
    """The texts of an .npz file."""
    x = with_usual_names(path, read_npz(path)).get("x") if path.suffix.lower() == ".npz" else None
    if x is None or x.ndim != 2 or x.dtype.kind not in "iu":
        mend = "save them with numpy.savez(FILE, x=...), as integers (texts, places) that are padded with zeros"
        raise ConfigError(f"data.public: the examples of the course are tokens, but {path} has none; {mend}")
    return torch.from_numpy(x.astype(np.int64))


def _read(path: Path, spec: DataSpec, dataset: Dataset) -> tuple[Tensor, tuple[str, ...]]:
    """The examples of a table, an .npz file or a folder of images, not scaled, and notes on them."""
    if is_table(path) and dataset.features:
        from p2pfl.course.building.new_rows import read_rows  # noqa: PLC0415 - loads polars, for tables only

        return read_rows(path, replace(spec, missing="refuse"), ModelInputs(kind_of(dataset))).x, ()
    if path.suffix.lower() == ".npz":
        members = with_usual_names(path, read_npz(path))
        require("x" in members, f"data.public: {path} has no array 'x'; save it with numpy.savez(FILE, x=...)")
        return features_of(path, members["x"], keeps_axes=is_channels_last(dataset.input_shape)), ()
    files, notes = unlabelled_files(path, spec) if path.is_dir() else ([], [])
    kinds = "name an .npz file, a folder of images, or a table if the data are one"
    require(bool(files), f"data.public is {spec.public!r}, which has no examples of the course's kind; {kinds}")
    pixels = read_files(files, spec, str(path))
    return torch.from_numpy(pixels.x), (*notes, *pixels.notes)


def _digest(parts: list[object]) -> str:
    found = hashlib.blake2b(digest_size=16)
    for part in (each for each in parts if isinstance(each, Tensor)):
        found.update(part.to_dense().numpy().tobytes())
    return found.hexdigest()
