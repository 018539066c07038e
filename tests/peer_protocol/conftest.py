"""Fixtures for the tests of groups."""

import pytest

from p2pfl.sim.loop import VirtualLoop
from tests.peer_protocol.members import BRIEF, Hosts


@pytest.fixture
def consent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(Hosts.defaults, "may_be_left_out", True)


@pytest.fixture
def brief_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(Hosts.defaults, "patience", BRIEF)


@pytest.fixture
def one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """On virtual time, do the work of the default executor at once. A thread costs more than a small write to a folder.

    The results arrive as they do from threads: in order, each when the loop is idle. test_fuzz.py keeps real threads.
    """
    on_thread = VirtualLoop.run_in_executor

    def at_once(loop, executor, work, *arguments):
        if executor is not None:
            return on_thread(loop, executor, work, *arguments)
        result = loop.create_future()
        try:
            result.set_result(work(*arguments))
        except Exception as error:
            result.set_exception(error)
        return loop.in_turn(result)

    monkeypatch.setattr(VirtualLoop, "run_in_executor", at_once)
