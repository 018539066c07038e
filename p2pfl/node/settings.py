"""Settings of a node: timeouts, and limits for peers."""

import math
from dataclasses import dataclass, field

from p2pfl.errors import require
from p2pfl.wire.session import SessionLimits

__all__ = ["OF_HOSTS", "NodeSettings"]


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """Timeouts and limits of one node. The defaults suit hosts on the internet."""

    session: SessionLimits = field(default_factory=SessionLimits)
    """The limits of each link."""
    report_seconds: float = 5.0
    """The interval of the reports on what the node waits for."""
    drain_seconds: float = 3.0
    """The time for handlers to finish when the node stops."""
    close_seconds: float = 2.0
    """The time for goodbyes after that."""
    backoff_first_seconds: float = 0.5
    """The longest random pause before the first redial. This limit doubles each time."""
    backoff_most_seconds: float = 30.0
    """The longest pause before any redial."""
    yield_dial_seconds: float = 1.0
    """The node with the larger id gives the other one this much time to dial first."""
    strikes: int = 3
    """So many violations of the protocol put a peer into quarantine, where it has no link to this node."""
    strike_seconds: float = 600.0
    """The time for which a violation counts."""
    quarantine_seconds: float = 600.0
    """The length of a peer's first quarantine. It doubles each time."""
    quarantine_most_seconds: float = 86_400.0
    """The longest quarantine. After as long without one, the doubling starts again."""
    relay: bool = True
    """Whether to relay between two peers of which neither can dial the other."""
    tunnels: int = 128
    """The most tunnels that this node relays at once."""
    tunnels_per_peer: int = 32
    """The most of them with the same peer at one end; also the most of its own tunnels through one relay."""
    tunnel_bytes: int = 0
    """The most unread bytes in each direction of a relayed tunnel. This limits the memory for a slow reader, and the
    bytes in each round trip. 0: 4 MiB for up to an eighth of `tunnels`, and 1 MiB for the others."""
    tunnel_seconds: float = 5.0
    """The timeout for opening a tunnel."""
    hole_punching: bool = True
    """Whether to try direct links through NAT, which shows peers this host's outside address."""
    direct_seconds: float = 300.0
    """The longest interval between attempts to replace a relayed link by a direct one."""
    heavy_handlers: int = 8
    """For each peer, the most handlers that work at once on messages with tensors, or whose replies have some."""
    steady_seconds: float = 30.0
    """After a link that has lasted so long, the pauses between redials start anew."""
    quick_redials: int = 0
    """If such a link ends without a goodbye, so many of the pauses stay short."""
    relayed_bytes_per_second: float = math.inf
    """The most that this node relays from one peer, over all its tunnels."""

    def __post_init__(self) -> None:
        require(self.heavy_handlers >= 1, f"heavy_handlers is {self.heavy_handlers}; it must be at least 1")


OF_HOSTS = NodeSettings(steady_seconds=5.0, quick_redials=120)
"""A host dials a lost link again at once, since a whole round may wait for it. It does so for half a minute, in which
most restarts are over."""
