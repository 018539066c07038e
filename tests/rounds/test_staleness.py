import doctest
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

import p2pfl.rounds.staleness
from p2pfl.algorithms.gossip.swift import SwiftSettings
from p2pfl.errors import ConfigError
from p2pfl.rounds.server.asynchronous import AsyncSettings
from p2pfl.rounds.staleness import Staleness

KINDS = ["polynomial", "hinge", "exponential", "constant"]


@given(st.sampled_from(KINDS), st.floats(0, 20), st.floats(0, 20), st.integers(0, 500))
def test_who_is_staler_keeps_no_more_and_who_is_not_keeps_all(kind, a, b, versions):
    keeps = Staleness(kind, a, b)
    assert keeps(0) == 1
    assert 0 <= keeps(versions + 1) <= keeps(versions) <= 1


def test_each_kind_is_what_it_is_called():
    assert [Staleness(kind, 0.5, 1.0)(3) for kind in KINDS] == [0.5, 0.5, math.exp(-1.5), 1.0]


def test_the_docstrings_are_true():
    assert doctest.testmod(p2pfl.rounds.staleness).failed == 0


@pytest.mark.parametrize("settings", [AsyncSettings, SwiftSettings])
@pytest.mark.parametrize(("field", "wrong"), [("discount", "linear"), ("discount_a", -1.0), ("discount_b", -1.0)])
def test_what_cannot_be_is_refused_by_name(settings, field, wrong):
    with pytest.raises(ConfigError, match=rf"^course\.{field} is "):
        settings(**{field: wrong})
