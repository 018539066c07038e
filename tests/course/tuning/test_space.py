"""Spaces: where a share of a range lies, and what is drawn."""

import math
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.course.tuning.space import Choices, Range, draws, grid
from p2pfl.errors import ConfigError

SPACE = {"lr": Range(0.001, 1.0), "batch_size": Choices((8, 16, 32)), "epochs": Range(1, 5)}


@given(st.integers(-100, 1000), st.integers(1, 10**6), st.floats(0, 1, exclude_max=True), st.booleans())
def test_a_number_lies_in_its_range_and_is_whole_if_the_ends_are(
    low: int, size: int, share: float, whole: bool
) -> None:
    some = Range(low, low + size) if whole else Range(low / 7, (low + size) / 7)
    found = some.at(share)
    assert some.low <= found <= some.high
    assert isinstance(found, int) is whole


def test_every_whole_number_of_a_narrow_range_is_as_likely() -> None:
    assert [Range(1, 5).at(share) for share in (0, 0.19, 0.21, 0.59, 0.61, 0.99)] == [1, 1, 2, 3, 4, 5]


def test_orders_of_magnitude_are_alike_from_a_factor_of_ten_on() -> None:
    assert [Range(0.001, 1.0).at(share) for share in (0, 1 / 3, 2 / 3)] == [0.001, 0.01, 0.1]
    assert (Range(1.0, 10.0).is_log, Range(1.0, 9.9).is_log, Range(0.0, 1.0).is_log) == (True, False, False)
    assert Range(0.0, 1.0).at(0.25) == 0.25


def test_draws_follow_from_the_seed_and_are_spread_as_they_should_be() -> None:
    points = list(islice(draws(SPACE, 1), 2000))
    assert points == list(islice(draws(SPACE, 1), 2000))
    assert points[:5] != list(islice(draws(SPACE, 2), 5))
    assert math.fsum(math.log10(point["lr"]) for point in points) / 2000 == pytest.approx(-1.5, abs=0.1)
    assert {point["batch_size"] for point in points} == {8, 16, 32}
    assert {point["epochs"] for point in points} == {1, 2, 3, 4, 5}


def test_a_grid_has_every_combination_and_no_range() -> None:
    assert grid({"a": Choices((1, 2)), "b": Choices(("x", "y"))}) == [
        {"a": 1, "b": "x"}, {"a": 1, "b": "y"}, {"a": 2, "b": "x"}, {"a": 2, "b": "y"},
    ]  # fmt: skip
    with pytest.raises(ConfigError, match=r"--over lr=0\.001\.\.1\.0 is a range, but a grid needs a list"):
        grid(SPACE)
