"""Descriptions of data may come from any peer, so they are checked before use."""

import math
from typing import Any

import pytest

from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError


@pytest.mark.parametrize(
    "said",
    [
        {"shape": ()},
        {"shape": (3, 0)},
        {"shape": (1 << 20, 1 << 20)},
        {"shape": (1 << 20,), "classes": tuple(map(str, range(1000)))},
        {"shape": (10,), "targets": (1 << 30,)},
        {"shape": (80,), "vocabulary": 1 << 40},
        {"shape": (2,), "sizes": (1 << 40, 5)},
        {"shape": (2,), "features": ("a", "b", "c")},
        {"shape": (2,), "classes": ("a", "a")},
        {"shape": (2,), "level": math.nan},
        {"shape": (2,), "scaling": Scaling((0.0,), (1.0,))},
        {"shape": (2,), "scaling": Scaling((0.0, 0.0), (1.0, 0.0))},
        {"shape": (2,), "scaling": Scaling((0.0, math.inf), (1.0, 1.0))},
    ],
    ids=lambda said: "-".join(said),
)
def test_a_description_that_fits_no_data_is_refused(said: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        DataSchema(**said).check()


def test_descriptions_of_real_data_are_taken() -> None:
    DataSchema(("age", "dose"), ("ill", "well"), (2,), scaling=Scaling((50.0, 1.0), (9.0, 1.0))).check()
    DataSchema(classes=tuple(map(str, range(1000))), shape=(3, 224, 224)).check()
    DataSchema(shape=(4096,), codes=True, targets=(4096,), vocabulary=256_000).check()
