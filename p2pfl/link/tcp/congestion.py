"""Asks Linux for the congestion control BBR, and warns once if a link is slow without it.

Linux's default, CUBIC, takes each lost packet for congestion, and starts slowly again after each pause, such as the
training of a round. BBR sends at the rate that it has measured.
"""

import asyncio
import errno
import functools
import logging
import socket
import struct
import sys
from collections import deque
from typing import NamedTuple

from p2pfl.link.address import is_loopback

__all__ = ["CongestionControl", "ask_for_bbr"]

log = logging.getLogger("p2pfl.link")

_BBR = b"bbr"
_NAME_BYTES = 16  # the kernel's TCP_CA_NAME_MAX
# Only a privileged process makes the kernel load the module. Once loaded, it is open to all, unless that is forbidden.
_LOAD = (
    "to load BBR now and at each boot, an administrator of this host runs "
    "`sudo modprobe tcp_bbr && echo tcp_bbr | sudo tee /etc/modules-load.d/bbr.conf`"
)
_ALLOW = (
    "this host forbids BBR, so ask its administrator to add bbr to the sysctl net.ipv4.tcp_allowed_congestion_control, "
    "or to remove `congctl lock` from the route"
)

# From the kernel's `struct tcp_info`, since Linux 4.10: rtt, notsent_bytes, min_rtt and rwnd_limited.
_TCP_INFO = struct.Struct("=68xI72xII24xQ")
_SAMPLE_SECONDS = 1.0  # rare enough to cost nothing, also with hundreds of links
_SAMPLES = 60  # those of the last minute count, so that short delays do not add up over a long run
_SLOW_SAMPLES = 5  # CUBIC needs a second or two to fill a good line, which is not worth a warning
_LAN_MICROSECONDS = 10_000  # with a shorter round trip, any control recovers from a loss at once
_QUEUED = 1.25  # a full line has a queue, which makes its round trip longer than this many times the shortest


class CongestionControl(NamedTuple):
    """The algorithm that decides how fast this end of a link sends."""

    name: str = ""  # empty if the system does not tell
    fix: str = ""  # how to get BBR, if the kernel has refused it


def ask_for_bbr(transport: asyncio.BaseTransport) -> CongestionControl:
    """Ask for BBR on a connection to another host. Call it after connecting, which applies the route's own control."""
    connection = transport.get_extra_info("socket")
    if sys.platform != "linux" or connection is None or transport.is_closing():
        return CongestionControl()
    try:
        fix = _switch(connection) if _leaves_host(transport) else ""
        name = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _NAME_BYTES)
    except OSError:  # a Unix socket, or a sandbox without this option
        return CongestionControl()
    control = CongestionControl(name.partition(b"\0")[0].decode(), fix)
    if fix:
        _Watch(transport, control).sample_later()
    return control


def _leaves_host(transport: asyncio.BaseTransport) -> bool:
    """Whether the other end is on another host. Within one, nothing is lost, and BBR's pacing only costs time."""
    local, remote = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
    if not isinstance(local, tuple) or not isinstance(remote, tuple):  # a Unix socket, or a closed connection
        return False
    return remote[0] != local[0] and not is_loopback(remote[0])


def _switch(connection: socket.socket) -> str:
    """Switch to BBR. If the kernel refuses, give the fix. Raises OSError if it has no such option."""
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _BBR)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EPERM):
            raise
        return _LOAD if error.errno == errno.ENOENT else _ALLOW
    return ""


class _Watch:
    """Samples a connection that lacks BBR, until it ends or proves slow.

    Loss and distance show in the same way: bytes wait in the kernel, although the line has no queue and the receiver
    has room. Then only the congestion control holds them back.
    """

    def __init__(self, transport: asyncio.BaseTransport, control: CongestionControl) -> None:
        self._transport = transport
        self._control = control
        self._held_back: deque[bool] = deque(maxlen=_SAMPLES)
        self._receiver_full = 0  # microseconds for which the receiver had no room, up to the last sample

    def sample_later(self) -> None:
        asyncio.get_running_loop().call_later(_SAMPLE_SECONDS, self._sample)

    def _sample(self) -> None:
        if self._transport.is_closing():
            return
        connection = self._transport.get_extra_info("socket")
        try:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            rtt, unsent, least_rtt, receiver_full = _TCP_INFO.unpack(info)
        except OSError, struct.error:  # an old kernel, or a sandbox
            return
        has_room = rtt < _QUEUED * least_rtt and receiver_full == self._receiver_full
        self._receiver_full = receiver_full
        self._held_back.append(unsent > 0 and has_room and least_rtt >= _LAN_MICROSECONDS)
        if sum(self._held_back) >= _SLOW_SAMPLES:
            _warn(self._control.fix)
        else:
            self.sample_later()


@functools.cache  # once in a process, because one fix mends all its links
def _warn(fix: str) -> None:
    log.warning("packet loss or distance slows this host's links, which lack the congestion control BBR; %s", fix)
