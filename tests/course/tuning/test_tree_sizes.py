"""Trees are as small as the rows allow, and no smaller."""

from typing import Any

import numpy as np
import polars as pl
import pytest

from p2pfl.course.build import prepare
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import from_mapping
from p2pfl.course.tuning.tree_sizes import sizes_of, smallest_trees

pytestmark = pytest.mark.slow


def chosen(name: str, columns: dict[str, Any], **data: Any) -> tuple[int, int]:
    tables = {"course": {"name": name}, "topology": {"n": 4}, "partition": {"scheme": "own"}, "data": data}
    return smallest_trees(prepare(from_mapping(tables), 1, data={1: pl.DataFrame(columns)}), lambda *size: None)


@pytest.mark.parametrize("name", ["boost", "forest"])
def test_one_step_needs_the_smallest_trees_and_a_fine_wave_larger_ones(name: str) -> None:
    x, noise = np.arange(900) % 100, np.random.default_rng(0).normal(0, 0.3, 900)
    smallest = sizes_of(ALGORITHMS[name].settings())[0]
    assert chosen(name, {"x": x // 50, "label": x // 50 + noise}, task="regression") == smallest
    assert chosen(name, {"x": x, "label": x // 2 % 2 + noise / 9}, task="regression")[1] >= 64


def test_trees_gain_nothing_by_knowing_a_person_again() -> None:
    who = np.arange(1200) % 120
    columns = {"who": who, "height": who, "label": np.random.default_rng(0).integers(2, size=120)[who]}
    assert chosen("boost", columns, person="who") == (3, 16)
    assert chosen("boost", columns, drop=["who"])[1] >= 64
