"""Finds the entries of a sharded tensor that a rank has, from its placements. It needs no other rank.

Torch's checkpoints record a shard as one block, which is wrong for interleaved shards, such as those of packed layers.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.wire.arrays import is_sharded

__all__ = ["Region", "check_cover", "incomplete", "region_of", "shape_of", "slices_of"]

Runs = list[list[int]]
"""The start and the stop of each run of indices, in ascending order."""
Region = list[Runs] | None
"""The indices of a part in each dimension; None on a rank outside the tensor's mesh."""


class _Cut(NamedTuple):
    """One dimension of a mesh divides each of some blocks among its ranks. A plain `Shard` has one block."""

    blocks: int
    ranks: int
    own: int


def region_of(name: str, tensor: Any) -> Region:
    """The place of this rank's part in the whole tensor. Raises ConfigError."""
    if not is_sharded(tensor):
        return [[[0, size]] for size in tensor.shape]
    mesh = tensor.device_mesh
    if (coordinate := mesh.get_coordinate()) is None:
        return None
    cuts: list[list[_Cut]] = [[] for _ in tensor.shape]
    for placement, ranks, own in zip(tensor.placements, mesh.shape, coordinate, strict=True):
        if not placement.is_replicate():
            cut = _Cut(_blocks_of(name, placement), ranks, own)
            cuts[placement.dim].append(cut)
    region = [_left_by(each, [[0, size]]) for each, size in zip(cuts, tensor.shape, strict=True)]
    found = tensor.detach().to_local().shape
    expected = shape_of(region)
    if found != expected and (math.prod(found) or math.prod(expected)):
        raise ConfigError(
            f"a shard of {name} has the shape {tuple(found)}, but its placements give {expected}; shard it with "
            "distribute_tensor"
        )
    return region


def _blocks_of(name: str, placement: Any) -> int:
    if placement.is_partial():
        raise ConfigError(f"{name} is a sum over ranks that torch has not made yet; pass its full_tensor()")
    if type(placement).__name__ == "Shard":  # a subclass may order its entries in any way
        return 1
    if not hasattr(placement, "split_factor"):
        raise ConfigError(f"{name} has the unknown placement {type(placement).__name__}; pass its full_tensor()")
    return int(placement.split_factor)


def _left_by(cuts: Sequence[_Cut], runs: Runs) -> Runs:
    """The indices that this rank keeps of one dimension."""
    if not cuts:
        return runs
    (blocks, ranks, own), *later = cuts
    if blocks > 1 and blocks == math.prod(cut.ranks for cut in later):
        return _chunk(_left_by(later, runs), ranks, own)  # FSDP2 divides what tensor parallelism has left
    kept = [run for block in range(blocks) for run in _chunk(_chunk(runs, blocks, block), ranks, own)]
    return _left_by(later, kept)


def _chunk(runs: Runs, count: int, number: int) -> Runs:
    """As `torch.chunk` divides: the last chunks may be short or empty."""
    size = math.ceil(_length(runs) / count)
    skipped = number * size
    found = []
    for start, stop in runs:
        found.append([max(start, start + skipped), min(stop, start + skipped + size)])
        skipped -= stop - start
    return [[start, stop] for start, stop in found if start < stop]


def _length(runs: Runs) -> int:
    return sum(stop - start for start, stop in runs)


def shape_of(region: Region) -> tuple[int, ...]:
    """The shape of the part that fills a region."""
    return (0,) if region is None else tuple(map(_length, region))


def slices_of(region: Region) -> Any:
    """The index that takes a region out of the whole tensor. It gives a view, unless the region is interleaved."""
    if region is None:
        return False  # selects nothing, also of a scalar
    filled = [runs or [[0, 0]] for runs in region]
    if all(len(runs) == 1 for runs in filled):
        return tuple(slice(*runs[0]) for runs in filled)
    return np.ix_(*(np.concatenate([np.arange(*run) for run in runs]) for runs in filled))


def check_cover(name: str, shape: Sequence[int], regions: Sequence[Region]) -> None:
    """Raise ConfigError unless each entry is in exactly one region. Equal regions are copies, and count once.

    A gap would be sent to other sites as uninitialised memory.
    """
    distinct = [each for at, each in enumerate(regions) if each is not None and regions.index(each) == at]
    edges = [
        sorted({0, size, *(edge for region in distinct for run in region[dim] for edge in run)})
        for dim, size in enumerate(shape)
    ]
    owners = np.zeros([len(each) - 1 for each in edges], int)  # a count for each entry would be as large as the tensor
    for region in distinct:
        cells = [np.searchsorted(each, runs).tolist() for each, runs in zip(edges, region, strict=True)]
        owners[slices_of(cells)] += 1
    if (owners == 0).any():
        raise ConfigError(incomplete(name))
    if (owners > 1).any():
        raise ConfigError(f"the ranks' shards of {name} overlap; give it the same mesh and placements on every rank")


def incomplete(name: str) -> str:
    """The sentence for a site that lacks a part of a tensor."""
    return (
        f"{name} is sharded over ranks that are not part of this site; run the same lines on every rank, with the "
        "same peers, listen and folder, and without a node of your own"
    )
