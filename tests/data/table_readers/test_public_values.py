"""The values that a course with noise lists do not depend on what a few persons have."""

from pathlib import Path
from typing import Any

import numpy as np
import polars as pl
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.public_values import public_values
from p2pfl.errors import ConfigError


def proposed(folder: Path, columns: dict[str, Any], *, clips: bool = True, **settings: Any) -> dict[str, Any]:
    pl.DataFrame(columns).write_csv(folder / "t.csv")
    spec = DataSpec(**{"label": "", "missing": "fill", **settings})
    return {each.field: each.value for each in public_values(folder / "t.csv", spec, 10, clips=clips)}


@pytest.mark.slow
@given(st.integers(0, 999), st.floats(2, 1e9), st.booleans())
def test_nine_persons_cannot_move_a_range(tmp_path_factory, seed: int, far: float, clips: bool) -> None:
    folder, who = tmp_path_factory.mktemp("ranges"), np.arange(2000) % 100
    usual = np.random.default_rng(seed).normal(50, 10, 2000)
    first, second = (
        proposed(folder, {"who": who, "x": np.where(who < 9, 200 * by, usual)}, clips=clips, person="who")
        for by in (1, far)
    )
    low, high = first["ranges"]["x"]
    assert first == second and set(first["ranges"]) == {"x"} and high < 200
    assert np.mean((low <= usual) & (usual <= high)) > (0.98 if clips else 0.9)


def test_a_range_is_round_and_covers_what_ten_rows_share(tmp_path: Path) -> None:
    columns = {
        "age": [*np.linspace(18.3, 87.6, 99), 117.0],
        "gain": [0] * 90 + [99_999] * 10,
        "flag": [0] * 99 + [1],
        "same": [-37.5] * 99 + [-1e6],
        "day": [f"2020-01-{1 + row % 28:02}" for row in range(100)],
        "seldom": [7.25] * 9 + [None] * 91,
    }
    found = proposed(tmp_path, columns)
    ranges = {"age": [20, 90], "gain": [0, 100_000], "flag": [0, 1], "same": [-100, 0], "day": [18_264, 18_286]}
    assert found == {"ranges": ranges, "drop": ["seldom"]}
    with pytest.raises(ConfigError, match=r"'seldom'.*--data\.ranges"):
        proposed(tmp_path, columns, label="seldom", task="regression")


def test_values_and_classes_of_few_persons_are_not_listed(tmp_path: Path) -> None:
    who = np.arange(200) % 40
    columns = {"who": who, "town": np.where(who < 9, "Utsira", "Oslo"), "ill": 1 * (who == 0)}
    found = proposed(tmp_path, columns, person="who", label="ill")
    assert found == {"categories": {"town": ["Oslo"]}, "labels": ["0", "1"]}
    assert proposed(tmp_path, columns, label="town")["labels"] == ["Oslo", "Utsira"]
    with pytest.raises(ConfigError, match=r"^data\.label.*'Utsira'.*--data\.labels"):
        proposed(tmp_path, columns, person="who", label="town")
    assert "labels" not in proposed(tmp_path, columns, person="who", label="town", labels=("Oslo", "Utsira"))


@pytest.mark.parametrize("persons", [10, 14, 19, 20, 39, 40, 100])
def test_a_range_covers_most_rows_even_with_few_persons(tmp_path: Path, persons: int) -> None:
    who, draws = np.arange(50 * persons) % persons, np.random.default_rng(persons)
    score = draws.uniform(15, 50, persons)[who] + draws.uniform(-5, 5, len(who))
    low, high = proposed(tmp_path, {"who": who, "score": score}, person="who")["ranges"]["score"]
    assert np.mean((low <= score) & (score <= high)) > 0.75
