"""Settings of a node: timeouts, and limits for peers."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from p2pfl.errors import require
from p2pfl.wire.session import SessionLimits

__all__ = ["NodeSettings"]


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """Timeouts and limits of one node. The defaults suit hosts on the internet."""

    session: SessionLimits = field(default_factory=SessionLimits)
    report_seconds: float = 5.0  # interval of the reports on what the node waits for
    drain_seconds: float = 3.0  # time for handlers to finish when the node stops ...
    close_seconds: float = 2.0  # ... and then for goodbyes
    # the first random pause before a redial is at most this; the limit doubles each time ...
    backoff_first_seconds: float = 0.5
    backoff_most_seconds: float = 30.0  # ... up to this
    yield_dial_seconds: float = 1.0  # the node with the larger id gives the other one this much time to dial first
    # violations within `strike_seconds` before a peer is put into quarantine, without a link to this node
    strikes: int = 3
    strike_seconds: float = 600.0
    quarantine_seconds: float = 600.0  # the first time; doubles each time ...
    quarantine_most_seconds: float = 86_400.0  # ... up to this; it starts again after as long without a quarantine
    relay: bool = True  # whether to relay between two peers of which neither can dial the other
    tunnels: int = 128  # relayed at once ...
    # ... and those with the same peer at one end; also the limit of own tunnels through one relay
    tunnels_per_peer: int = 32
    # unread bytes in each direction of a relayed tunnel, which limits the memory for a slow reader
    tunnel_bytes: int = 1 << 20
    tunnel_seconds: float = 5.0  # timeout for opening a tunnel
    hole_punching: bool = True  # whether to try direct links through NAT, which shows peers this host's outside address
    # longest interval of attempts to replace a relayed link by a direct one
    direct_seconds: float = 300.0
    heavy_handlers: int = 8  # per peer: handlers that work at once on messages with tensors, or whose replies have some
    steady_seconds: float = 30.0  # after a link that lasted so long, the pauses between redials start anew ...
    quick_redials: int = 0  # ... and if it ended without a goodbye, so many of them stay short
    relayed_bytes_per_second: float = math.inf  # from one peer, over all its tunnels

    def __post_init__(self) -> None:
        require(self.heavy_handlers >= 1, f"heavy_handlers is {self.heavy_handlers}; it must be at least 1")
