"""Models the delay of packets from the latency and the loss of each link, and the bandwidth of each node.

A packet uses the uplink of its sender and the downlink of its receiver. All links of a node share these two. A large
packet (more than one record) waits for all packets that were sent earlier. A small packet (up to one record) waits for
other small packets only, and later large packets wait for it. This matches sockets, where the records of several
packets take turns. A transfer streams: its last byte arrives one latency after it was sent, or when the downlink has
finished. While a slow sender leaves a downlink idle, other transfers use it.

If a packet is cancelled before it has left, it still uses the uplink.
"""

import math
from bisect import insort
from collections.abc import Callable, Sequence
from numbers import Real
from random import Random

from p2pfl.errors import require
from p2pfl.wire.frame import MAX_RECORD

__all__ = ["RECORD_OVERHEAD", "SEGMENT_BYTES", "Line", "LinkConditions", "Pipe", "passing_seconds"]

RECORD_OVERHEAD = 18  # bytes that encryption adds to a record on a socket: its length and its authentication tag
SEGMENT_BYTES = 1448  # that TCP puts into one Ethernet frame
_RECORD = MAX_RECORD + RECORD_OVERHEAD  # bytes of the largest record
_TOUCH = 1e-9  # seconds: busy periods that are this close are merged
_FIRST_WINDOW_BYTES = 10 * SEGMENT_BYTES  # that TCP sends without waiting for an acknowledgement
_LEAST_TIMEOUT_SECONDS = 0.2  # that Linux waits beyond a round trip before it sends a segment again ...
_MOST_TIMEOUT_SECONDS = 120.0  # ... and the limit up to which it doubles that time

Line = Callable[[int, float], float]
"""The delay in seconds in one direction of a link, from the bytes of a packet and the loop's time."""


class Pipe:
    """The uplink or the downlink of one node."""

    __slots__ = ("busy", "free_at", "seconds_per_byte")

    def __init__(self, mbps: float) -> None:
        self.seconds_per_byte = 8e-6 / mbps if mbps else 0.0
        self.free_at = 0.0  # when all small packets have passed
        self.busy: Sequence[tuple[float, float]] = ()  # the busy periods of large packets: disjoint, in order

    def take(self, start: float, seconds: float, now: float) -> float:
        """Add a large packet, which passes from `start` on while the pipe is idle. Returns the time when it is done."""
        start = max(start, self.free_at)
        if not seconds:
            return start
        if len(self.busy) == 1 and self.busy[0][0] <= start <= self.busy[0][1]:  # it joins the only queue, as is usual
            done = self.busy[0][1] + seconds
            self.busy = ((self.busy[0][0], done),)
            return done
        done = start + seconds
        begin, end, apart = start, start, []
        for since, until in self.busy:
            if until < start - _TOUCH or since > done + _TOUCH:
                if until > now:
                    apart.append((since, until))
                continue
            if since < done:  # earlier packets come first
                done += max(0.0, until - max(since, start))
            begin, end = min(begin, since), max(end, until)
        insort(apart, (begin, max(end, done)))
        self.busy = apart
        return done

    def push(self, seconds: float, now: float) -> None:
        """Add a small packet, which passes before the large ones. This delays large packets that are sent later."""
        since, until = self.busy[-1]
        if until > now:
            self.busy = (*self.busy[:-1], (since, until + seconds))


def passing_seconds(up: Pipe, down: Pipe, latency: float, size: int, now: float) -> float:
    """Add a packet to both pipes, and give its delay. This runs for every simulated message, so it must be fast."""
    sending, receiving = size * up.seconds_per_byte, size * down.seconds_per_byte
    if size > _RECORD:
        left = up.take(now, sending, now)
        taken = down.take(left - sending + latency, receiving, now)
        return max(left + latency, taken) - now
    up.free_at = left = (up.free_at if up.free_at > now else now) + sending
    down.free_at = taken = (down.free_at if down.free_at > now else now) + receiving
    if up.busy:
        up.push(sending, now)
    if down.busy:
        down.push(receiving, now)
    return (left if left > taken else taken) + latency - now


class LinkConditions:
    """The same latency and loss for all links, and the same bandwidth for all nodes; see MemoryNetwork."""

    def __init__(self, latency_ms: float, bandwidth_mbps: float, loss: float, seed: int | None) -> None:
        """Raises ConfigError."""
        require(
            _is_number(latency_ms) and 0 <= latency_ms < math.inf,
            f"latency_ms is {latency_ms!r:.60}; it must be a finite number of milliseconds, 0 or more",
        )
        require(
            _is_number(bandwidth_mbps) and bandwidth_mbps > 0,
            f"bandwidth_mbps is {bandwidth_mbps!r:.60}; it must be a number above 0, or be left out for no limit",
        )
        require(
            _is_number(loss) and 0 <= loss < 1,
            f"loss is {loss!r:.60}; it must be a share from 0 to below 1, such as 0.01 for 1 %",
        )
        self.latency = float(latency_ms) / 1000
        self.loss = float(loss)
        self._mbps = float(bandwidth_mbps) * (1 - self.loss)  # the rest carries lost segments
        self.is_ideal = not self.latency and not self.loss and math.isinf(self._mbps)
        self.rng = Random(None if seed is None else f"{seed}/loss")
        self._pipes: dict[str, tuple[Pipe, Pipe]] = {}

    def line(self, source: str, destination: str) -> Line:
        """Make the delay function for one direction of a link."""
        return _TcpDelay(self, self._pipes_of(source)[0], self._pipes_of(destination)[1])

    def forget(self, peer_id: str) -> None:
        """Clear the uplink and the downlink of a node, because all its links have ended."""
        self._pipes.pop(peer_id, None)

    def _pipes_of(self, peer_id: str) -> tuple[Pipe, Pipe]:
        if peer_id not in self._pipes:
            self._pipes[peer_id] = Pipe(self._mbps), Pipe(self._mbps)
        return self._pipes[peer_id]


class _TcpDelay:
    """The delay function of one direction of a link that sends lost segments again.

    Losses limit a long transfer to sqrt(3 / (2 loss)) segments per round trip: M. Mathis, J. Semke, J. Mahdavi, T. Ott,
    "The Macroscopic Behavior of the TCP Congestion Avoidance Algorithm", 1997. Only a timeout shows the loss of a
    packet's last segment.
    """

    __slots__ = ("_conditions", "_down", "_free_at", "_up")

    def __init__(self, conditions: LinkConditions, up: Pipe, down: Pipe) -> None:
        self._conditions = conditions
        self._up = up
        self._down = down
        self._free_at = 0.0  # when the congestion window has let all packets pass

    def __call__(self, size: int, now: float) -> float:
        conditions = self._conditions
        seconds = passing_seconds(self._up, self._down, conditions.latency, size, now)
        if not conditions.loss:
            return seconds
        round_trip = 2 * conditions.latency
        window_bytes = SEGMENT_BYTES * math.sqrt(1.5 / conditions.loss)
        if self._free_at <= now:
            size = max(0, size - _FIRST_WINDOW_BYTES)
        self._free_at = max(self._free_at, now) + round_trip * size / window_bytes
        seconds = max(seconds, self._free_at + conditions.latency - now)
        timeout = round_trip + _LEAST_TIMEOUT_SECONDS
        while conditions.rng.random() < conditions.loss:
            seconds += timeout
            timeout = min(2 * timeout, _MOST_TIMEOUT_SECONDS)
        return seconds


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)
