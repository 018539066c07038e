"""Limits for unauthenticated connections: their number, and the rate of handshakes per host.

A connection counts from the moment it is accepted, even if it sends nothing. This module does no I/O and has no clock
of its own.
"""

import ipaddress
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus

from p2pfl.link.base import LinkLimits

__all__ = ["LINES_PER_SECOND", "Doorkeeper", "TokenBucket", "Turned"]

LINES_PER_SECOND = 10  # log lines about one peer, or about all strangers together
_TRUSTED_PER_SECOND = 20  # successful handshakes of all hosts that do not count, after one for each possible link
MAX_BUCKETS = 4096  # number of hosts whose rate is remembered


class TokenBucket:
    """A token bucket: allows `burst` events at once, and `rate` per second in the long run."""

    __slots__ = ("_burst", "_rate", "_since", "_tokens")

    def __init__(self, burst: float, rate: float, now: float) -> None:
        self._burst = burst
        self._rate = rate
        self._tokens = burst
        self._since = now

    def take(self, now: float) -> bool:
        """Take a token; False if there is none."""
        self._refill(now)
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def give_back(self) -> None:
        """Return a token that was taken."""
        self._tokens = min(self._burst, self._tokens + 1)

    def full(self, now: float) -> bool:
        """Whether no token is missing."""
        self._refill(now)
        return self._tokens >= self._burst

    def _refill(self, now: float) -> None:
        self._tokens = min(self._burst, self._tokens + (now - self._since) * self._rate)
        self._since = now


class Turned(Exception):
    """A connection is rejected with this HTTP status."""

    def __init__(self, status: HTTPStatus) -> None:
        super().__init__(status.phrase)
        self.status = status


class Doorkeeper:
    """Counts the connections that have no link yet, and limits the rate of handshakes per host."""

    def __init__(self, limits: LinkLimits, clock: Callable[[], float]) -> None:
        self.limits = limits
        self._clock = clock
        self._accepted: dict[socket.socket, str] = {}  # connections before their handshake, and their hosts
        self._half_open: Counter[str] = Counter()
        self._buckets: dict[str, TokenBucket] = {}
        self._trusted = TokenBucket(limits.links, _TRUSTED_PER_SECOND, clock())
        self._lines = TokenBucket(LINES_PER_SECOND / 2, LINES_PER_SECOND / 2, clock())

    def may_log(self) -> bool:
        """Whether a line about a stranger may be logged now. Strangers on this host count as well."""
        return self._lines.take(self._clock())

    def enter(self, connection: socket.socket, host: str) -> None:
        """Count a new connection until it starts a handshake or is closed.

        Raises Turned (503) if there are too many. Connections from this host are always accepted, because its health
        checks must not fail when strangers use up the limit.
        """
        host, exempt = self._known(host)
        if not exempt:
            waiting = self._waiting()
            if waiting.total() >= self.limits.half_open or waiting[host] >= self.limits.half_open_per_host:
                raise Turned(HTTPStatus.SERVICE_UNAVAILABLE)
        self._accepted[connection] = host

    @contextmanager
    def half_open(self, host: str, established: int, descriptor: int = -1) -> Iterator[None]:
        """Count one handshake while the block lasts. Raises Turned: 503 if there are too many, 429 for too high a rate.

        `descriptor`: the file descriptor of the connection, which stops counting for `enter`.
        """
        limits = self.limits
        for connection in [each for each in self._accepted if each.fileno() == descriptor]:
            del self._accepted[connection]
        host, exempt = self._known(host)
        waiting = self._waiting()
        if waiting.total() >= limits.half_open or waiting.total() + established >= limits.links:
            raise Turned(HTTPStatus.SERVICE_UNAVAILABLE)
        if not exempt:
            if waiting[host] >= limits.half_open_per_host:
                raise Turned(HTTPStatus.SERVICE_UNAVAILABLE)
            if not self._bucket(host).take(self._clock()):
                raise Turned(HTTPStatus.TOO_MANY_REQUESTS)
        self._half_open[host] += 1
        try:
            yield
        finally:
            self._half_open[host] -= 1
            self._half_open += Counter()  # forgets the hosts at zero

    def trusted(self, host: str) -> None:
        """Take a successful handshake out of its host's rate, because many nodes may share a router or a proxy."""
        bucket = self._buckets.get(self._known(host)[0])
        if bucket is not None and self._trusted.take(self._clock()):
            bucket.give_back()

    def _waiting(self) -> Counter[str]:
        """The connections without a link, by host. Closed ones are removed."""
        self._accepted = {each: host for each, host in self._accepted.items() if each.fileno() >= 0}
        return self._half_open + Counter(self._accepted.values())

    def _known(self, host: str) -> tuple[str, bool]:
        """The key under which a host is counted, and whether it is exempt from the limits per host."""
        neighbourhood, loopback = _neighbourhood(host)
        return neighbourhood, loopback and self.limits.loopback_exempt

    def _bucket(self, host: str) -> TokenBucket:
        now = self._clock()
        if host not in self._buckets and len(self._buckets) >= MAX_BUCKETS:
            self._buckets = {name: bucket for name, bucket in self._buckets.items() if not bucket.full(now)}
            while len(self._buckets) >= MAX_BUCKETS:  # many hosts at once: forget the oldest
                del self._buckets[next(iter(self._buckets))]
        new = TokenBucket(self.limits.handshakes_burst, self.limits.handshakes_per_second, now)
        return self._buckets.setdefault(host, new)


def _neighbourhood(host: str) -> tuple[str, bool]:
    """The key under which a host is counted, and whether it is this host. All of an IPv6 /64 counts as one host."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host, host == ""  # the peer of a Unix socket has no address
    if isinstance(address, ipaddress.IPv6Address) and not address.is_loopback:
        if address.ipv4_mapped is not None:
            return _neighbourhood(str(address.ipv4_mapped))
        return str(ipaddress.ip_network((address.packed, 64), strict=False)), False
    return host, address.is_loopback
