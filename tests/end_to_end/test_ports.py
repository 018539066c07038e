"""A port that a test has got stays its own, before its server listens and between two starts."""

import socket

import pytest

from tests.end_to_end.process import free_port


@pytest.mark.sockets(patient=True)
def test_a_free_port_is_reserved_but_takes_a_server():
    address = ("127.0.0.1", free_port())
    for _ in range(2):
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(address)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        with socket.create_server(address):
            socket.create_connection(address).close()
