"""Partitions by a function of the user, and the mistakes in them."""

from typing import Any

import numpy as np
import pytest

from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.data.splitting.own_partition import checked_places, offered
from p2pfl.errors import ConfigError


@pytest.mark.parametrize(
    "found", [[[4, 0], (2, 1)], (np.array([0, 4]), np.array([1, 2])), [0, 1, 1, -1, 0], np.array([0, 1, 1, -1, 0])]
)
def test_both_forms(found: Any) -> None:
    assert [part.tolist() for part in checked_places("f", found, 5, 2, 1)] == [[0, 4], [1, 2]]


@pytest.mark.parametrize(
    ("found", "words"),
    [
        (None, "f returns None; return the places of each client's examples, or the number of a client for each of 5"),
        ("01101", "f returns a str that is not made of whole numbers"),
        ([0.5, 1, 1, 0, 0], "not made of whole numbers"),
        ([0, 1], "f returns 2 numbers for 5 examples"),
        ([0, 1, 2, 0, 1], "f gives example 2 to client 2; clients are numbered from 0 to 1"),
        ([0, 1, -2, 0, 1], "f gives example 2 to client -2"),
        ([0, 0, 0, 0, 0], r"f gives client 1 \(counted from 0\) no examples; each client needs at least 1"),
        ([[0], [1], [2]], "f returns 3 parts for 2 clients"),
        ([[0, 5], [1]], "f gives client 0 the example 5; examples are numbered from 0 to 4"),
        ([[0, 1], [1]], "f gives example 1 to clients 0 and 1; choose one"),
        ([[0, 3, 3], [1]], "f gives example 3 to client 0 twice"),
    ],
)
def test_mistakes(found: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        checked_places("f", found, 5, 2, 0)


def test_the_smallest_number_of_examples_holds() -> None:
    with pytest.raises(ConfigError, match=r"f gives client 1 .* 2 examples; each client needs at least 3"):
        checked_places("f", [0, 0, 0, 1, 1], 5, 2, 3)


def test_what_a_function_can_look_at() -> None:
    digits = load_dataset(DataSpec())
    values = offered(digits, 3, 7)
    assert values["labels"]().tolist() == digits.y[digits.train_indices].tolist()
    assert values["x"]().shape == (1438, 1, 8, 8)
    assert (values["classes"](), values["n"](), values["seed"]()) == (digits.classes, 3, 7)
    with pytest.raises(ConfigError, match=r"asks for groups, but digits has none; set data\.group"):
        values["groups"]()


def test_a_misspelt_scheme_is_told_of_the_possibility() -> None:
    with pytest.raises(ConfigError, match=r"partition\.scheme is 'region'; .* a path such as \./mine\.py:by_region"):
        PartitionSpec(scheme="region")
    assert PartitionSpec(scheme="mine:by_region").scheme == "mine:by_region"
