"""Addresses behind other peers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.link.ways import shown, through, way

IDS = st.text("abcdefghijklmnopqrstuvwxyz234567", min_size=1)


@pytest.mark.slow
@given(IDS, IDS)
def test_a_way_is_read_as_it_was_written(relay: str, peer: str) -> None:
    assert through(way(relay, peer)) == (relay, peer)


@pytest.mark.parametrize("address", ["hub:7700", "ws://relay:7700/p2pfl/v1", ""])
def test_other_addresses_are_none_and_are_shown_as_they_are(address: str) -> None:
    assert through(address) is None
    assert shown(address) == address


def test_people_see_the_beginnings_of_ids() -> None:
    assert shown(way("0123456789abcdef", "alice")) == "alice through 0123456789"
