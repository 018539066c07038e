"""A fixture that saves each simulation of a file its imports. See tests/preloaded.py."""

from collections.abc import Iterator

import pytest

from tests.preloaded import PRODUCT, forking

_SIMULATION = ("p2pfl.script.simulation.simulation", "p2pfl.modules.kinds", "p2pfl.script.stop_checks.watching.probe")


@pytest.fixture
def forked_simulations(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """As `all_forked`, but it also reaches the Python from which a simulation forks its members.

    A simulation gives that Python its seed as the hash seed, and a fork can only keep that of its template. So this is
    for simulations with the default seed, and not for tests of what they load.
    """
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    with forking(*PRODUCT, *_SIMULATION, is_deep=True):
        yield
