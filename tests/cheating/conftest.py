"""Fixtures for the tests of leaders that cheat or die."""

import pytest

from p2pfl.sums.sliced import slicing


@pytest.fixture(params=["whole", "sliced"])
def is_sliced(request, monkeypatch):
    """Whether the members add their vectors by slices, whatever the size."""
    monkeypatch.setattr(slicing, "SLICED_FROM", 1 if request.param == "sliced" else 1 << 40)
    return request.param == "sliced"
