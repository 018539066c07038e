"""A fixture for the commands that start worker processes."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.context import BaseContext

import pytest

from p2pfl.compute.daemons import spawning

STARTERS = ("p2pfl.app.tuning.worker", "p2pfl.app.commands.fuzz")
LOADED = (*STARTERS, "p2pfl.compute.forked", "p2pfl.app.course.building.horizontal", "p2pfl.algorithms.server.fedavg")


@pytest.fixture
def preloaded_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The workers of `tune` and `fuzz` are forked from a Python that has only imported modules, which saves seconds.

    They share no memory with the test. Their environment is that of the first test with this fixture.
    """

    @contextmanager
    def forking() -> Iterator[BaseContext]:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([*LOADED])
        with spawning():
            yield context

    for module in STARTERS:
        monkeypatch.setattr(f"{module}.spawning", forking)
