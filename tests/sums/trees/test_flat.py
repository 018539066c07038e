"""Trees become flat bytes, and come back as they were."""

from collections import Counter, namedtuple
from types import MappingProxyType

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.errors import InvalidTree, RemoteProtocolError
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeLayout, stored, values_of
from p2pfl.wire import memory

Pair = namedtuple("Pair", "left right")


def again(tree):
    flat = FlatTree.of(tree)
    return flat.rebuilt(flat.content)


def test_containers_and_numbers_keep_their_types_and_their_order():
    tree = {"z": [1, 2.5, (True, None)], "a": Pair(np.float32(3), {7: np.int8(-4)}), "m": MappingProxyType({"k": 1.0})}
    assert repr(again(tree)) == repr(tree)


@pytest.mark.parametrize(
    "array",
    [
        np.arange(6, dtype=">i4").reshape(2, 3),
        np.arange(12.0).reshape(3, 4).T,
        np.arange(9, dtype=np.float16)[::-2],
        np.zeros((0, 3), np.uint64),
        np.array(True),
    ],
    ids=str,
)
def test_arrays_come_back_equal_and_writable(array):
    found = again(array)
    assert (found.dtype, found.shape, found.tolist()) == (array.dtype, array.shape, array.tolist())
    assert found.flags.writeable and not np.shares_memory(found, array)


@pytest.mark.parametrize(
    "tensor",
    [
        torch.arange(6).reshape(2, 3).T,
        torch.tensor([1.5, -2.25], dtype=torch.bfloat16),
        torch.tensor(3.0, requires_grad=True),
        torch.ones(1).expand(4),
        torch.arange(8.0)[::4][:1],
        torch.empty(0, 2),
        torch.arange(24.0).reshape(1, 2, 3, 4).contiguous(memory_format=torch.channels_last),
        torch.tensor([True, False]),
    ],
)
def test_tensors_come_back_equal(tensor):
    found = again(tensor)
    assert found.dtype == tensor.dtype and torch.equal(found, tensor) and not found.requires_grad


def test_a_state_dict_keeps_the_versions_of_its_modules():
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    found = again(model.state_dict())
    assert found._metadata == model.state_dict()._metadata
    model.load_state_dict(found)


def test_libraries_and_the_order_of_a_dict_do_not_change_the_bytes():
    one = FlatTree.of({"a": torch.ones(2), "b": 3})
    other = FlatTree.of({"b": np.int64(3), "a": np.ones(2, np.float32)})
    assert one.layout.digest == other.layout.digest and one.content.tobytes() == other.content.tobytes()


@pytest.mark.parametrize(
    ("tree", "cause"),
    [
        ({"a": [1, "x"]}, r"a\[1\] is a str"),
        ({"c": np.ones(2, complex)}, "c has the type complex128"),
        (2**70, "the value has the type object"),
        ({"s": torch.eye(2).to_sparse()}, "s is sparse"),
        ({"m": np.ma.array([1.0], mask=[True])}, "m is a MaskedArray"),
        ({"nothing": None}, "has no tensor"),
    ],
)
def test_a_leaf_that_cannot_be_added_is_named(tree, cause):
    with pytest.raises(InvalidTree, match=cause):
        FlatTree.of(tree)


def test_a_peers_layout_is_checked():
    layout = FlatTree.of({"w": np.ones((2, 3))}).layout
    assert TreeLayout.parse(layout.encoded) == layout
    for text in (b"", b'[["w","f128",[2]]]', b'[["w","f32",[-1]]]'):
        with pytest.raises(RemoteProtocolError):
            TreeLayout.parse(np.frombuffer(text, np.uint8))


def test_bfloat16_is_rounded_as_torch_rounds_it():
    values = np.concatenate([np.random.default_rng(0).normal(size=1000), 1 + np.arange(8) / 256]).astype(np.float32)
    assert values_of(stored(values, "bf16"), "bf16").tolist() == torch.from_numpy(values).bfloat16().float().tolist()


def test_the_gaps_between_leaves_are_zero_in_memory_that_was_used_before():
    size = memory.LARGE_BYTES + 1
    FlatTree.of(np.full(size + 16, 255, np.uint8))
    flat = FlatTree.of([np.zeros(size, np.uint8), np.zeros(1, np.uint8)])
    assert not flat.content.any()


def test_a_kept_leaf_of_a_result_keeps_only_its_neighbours_alive():
    tree = [np.full(size, place, np.uint8) for place, size in enumerate([2**20 + 1, 7] * 14)]
    flat = FlatTree.of(tree)
    leaves = flat.separated(flat.content)
    assert all(np.array_equal(*pair) for pair in zip(leaves, tree, strict=True))
    assert all(leaf.base is None for leaf in leaves[1::2])
    blocks = Counter(id(leaf.base.obj) for leaf in leaves[::2])
    assert list(blocks.values()) == [4, 4, 6]
    assert not any(leaf.ctypes.data % 8 for leaf in leaves)
