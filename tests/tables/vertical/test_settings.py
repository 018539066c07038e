"""What can be set is checked, and said in plain words before a run."""

from typing import Any

import pytest

from p2pfl.errors import ConfigError
from p2pfl.tables.vertical.methods.boosting import BoostSettings
from p2pfl.tables.vertical.methods.logistic import LogisticSettings


@pytest.mark.parametrize(
    ("course", "words"),
    [
        ({"min_rows": -1}, "course.min_rows is -1; it must not be negative"),
        ({"label_epsilon": -0.5}, "course.label_epsilon is -0.5; it must not be negative"),
        ({"label_epsilon": float("inf")}, "course.label_epsilon is inf"),
        ({"rows_per_column": -1}, "course.rows_per_column is -1"),
        ({"columns_per_score": -1}, "course.columns_per_score is -1"),
    ],
)
def test_settings_are_checked(course: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        LogisticSettings(**course)


def test_who_learns_what_is_said() -> None:
    columns, labels, noise = LogisticSettings().exposed.splitlines()
    assert "every 4 columns" in columns and "labels" in labels and "course.label_epsilon" in noise
    assert "can solve for the columns" in LogisticSettings(columns_per_score=0).exposed
    flipped = (
        "seat 0 flips each label with probability 0.269; whatever others do, they learn each label with epsilon 1 at"
    )
    assert flipped in BoostSettings(label_epsilon=1.0).exposed
