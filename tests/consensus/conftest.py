"""Fixtures for the tests of the consensus."""

from tests.group.conftest import one_thread

__all__ = ["one_thread"]
