"""Ranking metrics on orders computed by hand."""

import math

import pytest
import torch

from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.metrics import ranked

# The first user's item is in third place, the second user's in first. The third user has no relevant item.
USERS = torch.tensor([4, 7, 4, 4, 7, 4, 9])
OUTPUTS = torch.tensor([0.1, 0.9, 0.5, 0.3, 0.2, 0.4, 0.3])
TARGETS = torch.tensor([0.0, 1.0, 0.0, 1.0, 0.0, 0.0, 0.0])


@pytest.mark.parametrize(
    ("metric", "value"),
    [("hit_rate_2", 0.5), ("hit_rate_3", 1.0), ("ndcg_2", 0.5), ("ndcg_3", (1 / math.log2(4) + 1) / 2)],
)
def test_one_item_among_others(metric: str, value: float) -> None:
    assert ranked(metric, OUTPUTS, TARGETS, USERS) == pytest.approx(value)


def test_ratings_are_gains() -> None:
    """Järvelin and Kekäläinen, 2002, section 2.2, but with a discount from the second place on, as is usual today."""
    gains = torch.tensor([3.0, 2.0, 3.0, 0.0, 1.0, 2.0])
    found = ranked("ndcg_6", torch.arange(6, 0, -1), gains, torch.zeros(6))
    assert found == pytest.approx(6.861 / 7.141, abs=1e-4)


def test_equal_outputs_gain_nothing() -> None:
    assert ranked("hit_rate_1", torch.zeros(3), torch.tensor([1.0, 0.0, 0.0]), torch.zeros(3)) == 0


def test_where_nobody_can_be_ranked_anything() -> None:
    assert math.isnan(ranked("ndcg_5", OUTPUTS, 0 * TARGETS, USERS))
    with pytest.raises(ConfigError, match=r"'ndcg_5' .*no ratings"):
        ranked("ndcg_5", OUTPUTS, TARGETS, None)
