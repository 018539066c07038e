"""The weight that hides a member from the heaviest other one."""

import math

import numpy as np
import pytest

from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.cover import cover_of, masked_counts, most_share_beside
from p2pfl.sums.minimums import NEARLY_ALL


def parts(weights):
    seats = range(len(weights))
    secrets = [{str(other): bytes(sorted((me, other))) for other in seats if other != me} for me in seats]
    return [masked_counts(weights[me], str(me), secrets[me], b"scope") for me in seats]


def refusals(weights):
    cover = cover_of(parts(weights))
    return [most_share_beside(cover, weight) >= NEARLY_ALL for weight in weights]


@pytest.mark.slow
@pytest.mark.parametrize("members", [4, 5, 8])
def test_nine_tenths_without_the_heaviest_other_are_refused_and_four_fifths_are_not(members):
    for weights in 10 ** np.random.default_rng(0).uniform(-2, 4, (100, members)):
        for me, refuses in enumerate(refusals(weights)):
            share = weights[me] / (weights.sum() - np.delete(weights, me).max())
            assert share > 0.8 if refuses else share < 0.9


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(10, 1, 1, 1), (10, 10, 1, 1)])
def test_sites_that_differ_tenfold_are_accepted(sizes):
    assert not any(any(refusals(rows * np.array(sizes))) for rows in range(100, 200))


@pytest.mark.parametrize("cover", [-2048.0, 0.0, 200.0, math.nan, math.inf])
def test_no_forged_cover_tells_two_weights_of_a_class_apart(cover):
    assert most_share_beside(cover, 1450) == most_share_beside(cover, 2047)


def test_the_counts_need_the_parts_of_all_members():
    with pytest.raises(RemoteProtocolError):
        cover_of(parts([1, 2, 3, 4])[1:])
