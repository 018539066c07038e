"""Fixtures for the tests of rounds."""

import pytest


@pytest.fixture
def few_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a simulation try a failing round again only a few times, instead of for ten minutes."""
    monkeypatch.setattr("p2pfl.rounds.server.attempts._SIMULATED_RETRIES", 4)
