"""The tests of scripts use the fixtures for groups."""

from tests.peer_protocol.conftest import brief_patience, consent, one_thread

__all__ = ["brief_patience", "consent", "one_thread"]
