import doctest

import numpy as np
import pytest
import torch

import p2pfl.aggregators.robust
from p2pfl.aggregators.robust import Robust, Updates, robust
from p2pfl.aggregators.rules import SERVER, rules_where
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.errors import AggregationAborted
from tests.aggregators.golden import UPDATES
from tests.aggregators.kit import check_aggregator

FLOATS = UPDATES.float()
RULES = [rule for rule in rules_where(lambda row: SERVER in row.places) if rule != "mean"]


def found(rule, *, byzantine=1, origin=None, seed=0, **more):
    origin = torch.zeros(3) if origin is None else origin
    return robust(Updates(list(FLOATS + origin), origin), RobustSpec(rule=rule, byzantine=byzantine, **more), seed)


def test_conformance():
    check_aggregator(
        lambda ranks: Robust(ranks, RobustSpec(rule="median", byzantine=0)), lambda rows, _: np.median(rows, axis=0)
    )


def test_golden_values():
    torch.testing.assert_close(found("bulyan"), torch.tensor([0.6, 1.0, 0.6]))
    torch.testing.assert_close(found("krum"), torch.ones(3))
    mixed = found("trimmed-mean", before=("nearest-neighbor-mixing",))
    torch.testing.assert_close(mixed, torch.tensor([0.875, 1.125, 0.875]))


@pytest.mark.slow
@pytest.mark.parametrize("before", [(), ("adaptive-clipping",), ("nearest-neighbor-mixing",)])
@pytest.mark.parametrize("rule", RULES)
def test_it_measures_from_where_updates_begin(rule, before):
    """If all models move by the same vector, the result moves by it too."""
    origin = torch.tensor([100.0, -50.0, 3.0])
    torch.testing.assert_close(found(rule, before=before, origin=origin), found(rule, before=before) + origin)


@pytest.mark.parametrize("rule", RULES)
def test_long_vectors_are_taken_in_blocks(rule, monkeypatch):
    whole = found(rule)
    monkeypatch.setattr(p2pfl.aggregators.robust, "_BLOCK", 9)  # blocks of one coordinate of the nine updates
    torch.testing.assert_close(found(rule), whole)


def test_what_is_prepared_stays_prepared():
    """Bucketing draws by seed, and the next preparation works on the buckets."""
    drawn = {tuple(found("median", before=("bucketing",), seed=seed).tolist()) for seed in range(8)}
    assert len(drawn) > 1
    both = found("median", before=("adaptive-clipping", "bucketing"))
    assert float(both.norm()) < 4


def test_too_few_are_refused():
    reducer = Robust(range(9), RobustSpec(rule="krum", byzantine=2))
    for rank in range(6):
        reducer.add(rank, FLOATS[rank], 1)
    with pytest.raises(AggregationAborted, match="6 updates came, but krum against 2 needs 7"):
        reducer.value()


def test_examples():
    assert doctest.testmod(p2pfl.aggregators.robust).failed == 0
