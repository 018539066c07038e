"""A few seeds of fuzz.py."""

import pytest

from tests.group.fuzz.trial import try_seed
from tests.sweeps import full, slow


@pytest.mark.parametrize("seed", [*map(slow, range(8)), *map(full, range(8, 100))])
async def test_no_result_is_wrong_nobody_is_accused_and_a_majority_goes_on(seed, tmp_path):
    await try_seed(seed, tmp_path)
