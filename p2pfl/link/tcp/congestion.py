"""Asks Linux for the congestion control BBR.

Linux's default, CUBIC, takes each lost packet for congestion, and starts slowly again after each pause, such as the
training of a round. BBR sends at the rate that it has measured.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from p2pfl.link.address import is_loopback

__all__ = ["ask_for_bbr"]


def ask_for_bbr(transport: asyncio.BaseTransport) -> None:
    """Ask for BBR on a connection to another host. Call it after connecting, which applies the route's own control."""
    connection = transport.get_extra_info("socket")
    if connection is None or not hasattr(socket, "TCP_CONGESTION") or not _leaves_host(transport):
        return
    with suppress(OSError):  # the kernel may lack it
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


def _leaves_host(transport: asyncio.BaseTransport) -> bool:
    """Whether the other end is on another host. Within one, nothing is lost, and BBR's pacing only costs time."""
    local, remote = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
    if not isinstance(local, tuple) or not isinstance(remote, tuple):  # a Unix socket, or a closed connection
        return False
    return remote[0] != local[0] and not is_loopback(remote[0])
