"""Our algorithms come to what FLamby has published of its strategies."""

from pathlib import Path

import pytest

from tests.published.flamby import PATIENTS, PUBLISHED, Patients, played

SEED = 43
MOST = 2
"""Patients of any hospital that may be told otherwise: the batches are others."""


def test_the_data_are_those_of_the_authors() -> None:
    patients = Patients()
    sizes = [int((patients.hospital[patients.test] == hospital).sum()) for hospital in range(4)]
    assert (*sizes, sum(sizes)) == PATIENTS
    assert [int((patients.hospital[~patients.test] == hospital).sum()) for hospital in range(4)] == [199, 172, 30, 85]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", PUBLISHED)
def test_a_strategy_gives_what_was_published(strategy: str, tmp_path: Path) -> None:
    found = played(strategy, SEED, tmp_path)
    differences = [abs(ours - theirs) for ours, theirs in zip(found, PUBLISHED[strategy][SEED], strict=True)]
    assert max(differences) <= MOST
