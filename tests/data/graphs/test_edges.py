"""Edges and masks of graphs: each link appears once, and each mistake gives one clear line."""

from pathlib import Path

import numpy as np
import pytest

from p2pfl.data.graphs.edges import read_edges, read_masks
from p2pfl.errors import ConfigError

WHERE = Path("some.npz")


def test_each_link_is_there_once() -> None:
    edges = np.array([[0, 1, 2, 2, 0], [1, 0, 2, 1, 1]], np.int16)
    assert read_edges(WHERE, edges, 3).tolist() == [[0, 1], [1, 2]]
    assert read_edges(WHERE, edges[:, :0], 3).shape == (2, 0)


@pytest.mark.parametrize(
    ("edges", "sentence"),
    [
        (np.zeros((4, 2), int), r"edges is int64 of shape \(4, 2\); it must be row numbers, \(2, links\)"),
        (np.zeros((2, 4)), "edges is float64"),
        (np.array([[0], [3]]), "edges names row 3, but x has 3 rows"),
        (np.array([[0], [-1]]), "edges names row -1, but x has 3 rows"),
    ],
)
def test_what_cannot_be_edges(edges: np.ndarray, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        read_edges(WHERE, edges, 3)


def test_masks_are_rows() -> None:
    masks = {"train_mask": np.array([True, False, False]), "test_mask": np.array([False, False, True])}
    train, test = read_masks(WHERE, masks, 3)
    assert (train.tolist(), test.tolist()) == ([0], [2])
    with pytest.raises(ConfigError, match="has only train_mask; save both"):
        read_masks(WHERE, {"train_mask": masks["train_mask"]}, 3)
    with pytest.raises(ConfigError, match=r"train_mask is bool of shape \(3,\); it must be 4 booleans"):
        read_masks(WHERE, masks, 4)
    with pytest.raises(ConfigError, match="1 rows are in both train_mask and test_mask"):
        read_masks(WHERE, masks | {"test_mask": masks["train_mask"]}, 3)
