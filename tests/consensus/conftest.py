"""Fixtures for the tests of the consensus."""

from tests.peer_protocol.conftest import one_thread

__all__ = ["one_thread"]
