"""No two tests get the same port, even in different workers."""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from tests.end_to_end.process import PortPool


@pytest.mark.sockets
def test_two_pools_share_no_port_and_skip_one_in_use():
    blocks = range(19_000, 19_400, 4)
    with closing(PortPool(blocks)) as one, closing(PortPool(blocks)) as other:
        first = one.take()
        with socket.create_server(("127.0.0.1", first - 1)):
            ports = [pool.take() for _ in range(10) for pool in (one, other)]
    assert len({first, first - 1, *ports}) == 22
