"""Emulates a wide-area network between network namespaces, for kernels with and without netem.

Each host is a namespace without a name, whose only way out is a TUN device. This process moves the IP packets between
these devices, so TCP is the kernel's own, and no packet can leave. The namespaces end with their processes.
"""

import ctypes
import fcntl
import heapq
import itertools
import os
import random
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_BARE_PACKETS = 0x1001  # IFF_TUN | IFF_NO_PI
_MTU = 1500
_SUBNET = "10.9.0"
_DESTINATION = 19  # the offset of the last byte of the destination in an IPv4 header
_QUEUE_SECONDS = 0.1  # a router drops packets that would wait longer
_TICK_SECONDS = 0.001  # short beside a round trip; packets that are moved in batches take far less CPU time


@dataclass(frozen=True, slots=True)
class Lines:
    """The lines of the sites, and that of the hub, which is a server or a relay. Rates hold in each direction."""

    sites: int
    mbps: float
    hub_mbps: float
    rtt_ms: float
    """Between any two hosts."""
    loss: float = 0.0
    """The share of the packets in each direction."""


def address_of(host: int) -> str:
    """Sites count from 0, and the hub follows them."""
    return f"{_SUBNET}.{host + 1}"


class Bottleneck:
    """One direction of a host's line, with a drop-tail queue."""

    def __init__(self, mbps: float) -> None:
        self._seconds_per_byte = 8e-6 / mbps
        self._free_at = 0.0

    def passed_at(self, size: int, now: float) -> float | None:
        """Queue a packet. Returns the time when it has passed, or None if it is dropped."""
        if self._free_at - now > _QUEUE_SECONDS:
            return None
        self._free_at = max(self._free_at, now) + size * self._seconds_per_byte
        return self._free_at


class Network:
    """Passes each packet through its sender's uplink, a delay, and its receiver's downlink."""

    def __init__(self, lines: Lines, *, is_relayed: bool) -> None:
        """`is_relayed`: sites reach only the hub, so that they cannot punch holes to each other."""
        rates = [lines.mbps] * lines.sites + [lines.hub_mbps]
        self._lines = lines
        self._is_relayed = is_relayed
        self._uplinks = [Bottleneck(rate) for rate in rates]
        self._downlinks = [Bottleneck(rate) for rate in rates]
        self._devices: dict[int, int] = {}  # by host
        self._order = itertools.count()  # keeps packets with equal times in order
        self._crossing: list[tuple[float, int, int, bytes]] = []  # a heap of time, order, receiver and packet
        self._arriving: list[tuple[float, int, int, bytes]] = []  # the same, behind the downlink

    def enter_new_host(self, host: int, congestion_control: str) -> None:
        """Move this process into a new namespace, which the processes that it starts next inherit.

        The route names the congestion control, since the kernel lets a namespace choose only some as its default.
        """
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "no network namespace can be made; run this as root")
        self._devices[host] = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self._devices[host], _TUNSETIFF, struct.pack("16sH22x", b"line", _BARE_PACKETS))
        commands = (
            "link set lo up",
            f"link set line mtu {_MTU} txqueuelen 10000 up",  # so long that only a Bottleneck drops packets
            f"address add {address_of(host)}/32 dev line",
            f"route add {_SUBNET}.0/24 dev line congctl {congestion_control}",
        )
        subprocess.run(["ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)

    def forward_while(self, is_needed: Callable[[], bool]) -> None:
        """`is_needed` is called only now and then, so it may take a few system calls."""
        while is_needed():
            for _ in range(100):
                self._tick(time.monotonic())
                time.sleep(_TICK_SECONDS)

    def _tick(self, now: float) -> None:
        for sender, device in self._devices.items():
            for packet in _waiting_packets(device):
                self._send(sender, packet, now)
        while self._crossing and self._crossing[0][0] <= now:
            reached_at, order, receiver, packet = heapq.heappop(self._crossing)
            if (passed_at := self._downlinks[receiver].passed_at(len(packet), reached_at)) is not None:
                heapq.heappush(self._arriving, (passed_at, order, receiver, packet))
        while self._arriving and self._arriving[0][0] <= now:
            _, _, receiver, packet = heapq.heappop(self._arriving)
            os.write(self._devices[receiver], packet)

    def _send(self, sender: int, packet: bytes, now: float) -> None:
        receiver = packet[_DESTINATION] - 1
        if packet[0] >> 4 != 4 or receiver not in self._devices:  # such as IPv6's search for routers
            return
        if self._is_relayed and self._lines.sites not in (sender, receiver):
            return
        left_at = self._uplinks[sender].passed_at(len(packet), now)
        if left_at is not None and random.random() >= self._lines.loss:
            reached_at = left_at + self._lines.rtt_ms / 2000
            heapq.heappush(self._crossing, (reached_at, next(self._order), receiver, packet))


def _waiting_packets(device: int) -> Iterator[bytes]:
    try:
        while True:
            yield os.read(device, _MTU)
    except BlockingIOError:
        return
