"""The network of a simulated course: draws each link's latency and each node's bandwidth from a seed.

`link/memory/delays.py` says how packets share that bandwidth.
"""

import asyncio
import hashlib
import math
from array import array
from collections.abc import Callable, Container
from dataclasses import dataclass
from random import Random
from typing import Protocol
from weakref import ref

from p2pfl.errors import require
from p2pfl.link.memory.delays import Pipe, passing_seconds
from p2pfl.sim.draws import lognormal, uniform

__all__ = ["Losses", "Network", "NetworkSpec"]

_PENDING = 3 * 4096  # numbers of the trace to hash at once


@dataclass(frozen=True, slots=True)
class NetworkSpec:
    """The table [network] of a course file, used only in simulation."""

    latency_ms: float = 20.0
    """Median one-way delay of a link."""
    latency_spread: float = 0.0
    """Standard deviation of the logarithm of the links' delays; 0: all links have the same delay."""
    jitter: float = 0.0
    """Random extra delay of each packet, up to this share of its link's delay."""
    uplink_mbps: float = 100.0
    """Uplink bandwidth of the median node in Mbit/s, shared by all its links; 0: unlimited."""
    downlink_mbps: float = 100.0
    """Downlink bandwidth of the median node in Mbit/s; 0: unlimited."""
    bandwidth_spread: float = 0.0
    """Standard deviation of the logarithm of the nodes' bandwidths; 0: all nodes have the same bandwidth."""
    coordinator_mbps: float = 1000.0
    """Bandwidth in each direction, in Mbit/s, of nodes without training data, such as a server; 0: unlimited."""
    loss_every_seconds: float = 0.0
    """Mean time until a link breaks and loses its unfinished transfers; 0: links never break."""

    def __post_init__(self) -> None:
        for name in self.__slots__:
            value = getattr(self, name)
            require(0 <= value < math.inf, f"network.{name} is {value}; it must be 0 or more, and finite")


class Network:
    """Computes the delays of a MemoryNetwork, and a digest of all packets (`trace`), which is equal for equal runs."""

    def __init__(self, spec: NetworkSpec, seed: int, coordinators: Container[str] = ()) -> None:
        """`coordinators`: names of the nodes that have the bandwidth `coordinator_mbps`."""
        self.spec = spec
        self.seed = seed
        self.pending: list[float] = []  # the part of the trace that is not hashed yet: link, bytes, seconds, link, ...
        self._coordinators = coordinators
        self._pipes: dict[str, tuple[Pipe, Pipe]] = {}  # uplink and downlink of each node
        self.steady = not spec.jitter
        self._rng = Random()  # for jitter
        self._seeded = False  # the first call of `line` seeds it
        self._trace = hashlib.blake2b(digest_size=16)
        self._packets = 0  # hashed packets
        self._bytes = 0

    def line(self, source: str, destination: str) -> Callable[[int, float], float]:
        """Make the delay function for one direction of a link: from bytes and the current time to seconds of delay."""
        if not self._seeded:
            self._seeded = True
            self._rng.seed(f"{self.seed}/jitter/{asyncio.get_running_loop().time()}")
        return _LinkDelay(self, source, destination)

    def delay(self, source: str, destination: str, size: int) -> float:
        """The delay in seconds of a packet of `size` bytes that is sent now."""
        return self.line(source, destination)(size, asyncio.get_running_loop().time())

    def latency(self, one: str, other: str) -> float:
        """The seconds of a link without jitter, in both directions."""
        factor = lognormal(self.spec.latency_spread, self.seed, "latency", *sorted((one, other)))
        return self.spec.latency_ms / 1000 * factor

    def forget(self, name: str) -> None:
        """Clear the uplink and the downlink of a node, because all its links have ended."""
        self._pipes.pop(name, None)

    def late(self, latency: float) -> float:
        """The latency of one packet with random jitter."""
        return latency * (1 + self.spec.jitter * self._rng.random())

    def pipes(self, name: str) -> tuple[Pipe, Pipe]:
        """The uplink and the downlink of a node."""
        if name not in self._pipes:
            spec = self.spec
            if name in self._coordinators:
                up = down = spec.coordinator_mbps
            else:
                factor = lognormal(spec.bandwidth_spread, self.seed, "bandwidth", name)
                up, down = spec.uplink_mbps * factor, spec.downlink_mbps * factor
            self._pipes[name] = Pipe(up), Pipe(down)
        return self._pipes[name]

    def settle(self) -> None:
        """Hash the pending part of the trace."""
        pending = self.pending
        self._trace.update(array("d", pending))
        self._packets += len(pending) // 3
        self._bytes += int(sum(pending[1::3]))
        pending.clear()

    @property
    def packets(self) -> int:
        """The number of packets that all nodes have sent so far."""
        return self._packets + len(self.pending) // 3

    @property
    def bytes(self) -> int:
        """The number of bytes that all nodes have sent so far."""
        return self._bytes + int(sum(self.pending[1::3]))

    @property
    def trace(self) -> str:
        """A digest of the link, size and time of every packet."""
        self.settle()
        return self._trace.hexdigest()


class _LinkDelay:
    """The delay function of one direction of a link."""

    __slots__ = ("_down", "_key", "_latency", "_up", "_wire")

    def __init__(self, wire: Network, source: str, destination: str) -> None:
        self._wire = wire
        self._latency = wire.latency(source, destination)
        self._key = uniform(source, destination)  # stands for both ends in the trace
        self._up = wire.pipes(source)[0]
        self._down = wire.pipes(destination)[1]

    def __call__(self, size: int, now: float) -> float:
        """The delay in seconds of a packet that is sent now.

        This runs for every simulated message, so it must be fast.
        """
        wire = self._wire
        pending = wire.pending
        pending += (self._key, size, now)
        if len(pending) >= _PENDING:
            wire.settle()
        latency = self._latency if wire.steady else wire.late(self._latency)
        return passing_seconds(self._up, self._down, latency, size, now)


class _Breakable(Protocol):
    @property
    def cut(self) -> Callable[[str], None]: ...


class Losses:
    """Called for each new link. Cuts the link after an exponentially distributed time."""

    def __init__(self, mean_seconds: float, seed: int) -> None:
        self._rate = 1 / mean_seconds
        self._seed = seed
        self._rng: Random | None = None  # made with the first link

    def __call__(self, link: _Breakable) -> None:
        """Schedule the cut of a new link. Call this on the running loop."""
        loop = asyncio.get_running_loop()
        if self._rng is None:
            self._rng = Random(f"{self._seed}/loss/{loop.time()}")  # other draws after each checkpoint
        # A weak reference, so that a hundred thousand links can be freed before their timers end.
        loop.call_later(self._rng.expovariate(self._rate), _cut, ref(link))


def _cut(link: ref[_Breakable]) -> None:
    if (there := link()) is not None:
        there.cut("a random loss")
