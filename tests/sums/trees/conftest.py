import pytest

from p2pfl.sums.trees.encoding import TreeEncoding
from p2pfl.sums.trees.updates import UpdateEncoding


@pytest.fixture(autouse=True)
def no_kept_plans():
    """Tests here change the limits from which an encoding is planned, and a kept plan would ignore that."""
    TreeEncoding.planned.cache_clear()
    UpdateEncoding._plan.cache_clear()
    yield
    TreeEncoding.planned.cache_clear()
    UpdateEncoding._plan.cache_clear()
