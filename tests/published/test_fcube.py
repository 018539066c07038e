"""Our algorithms learn FCUBE as fast as FedBench has published."""

from pathlib import Path

import pytest

from tests.published.fcube import PUBLISHED, played

pytestmark = pytest.mark.slow
ROUNDS = 3
TOLERANCE = 0.015
"""The data are drawn, and so are the first model and the batches."""


@pytest.mark.parametrize("algorithm", PUBLISHED)
def test_an_algorithm_is_as_accurate_as_published(algorithm: str, tmp_path: Path) -> None:
    found = played(algorithm, 1, tmp_path, ROUNDS)[-1]
    assert found == pytest.approx(PUBLISHED[algorithm][ROUNDS], abs=TOLERANCE)
