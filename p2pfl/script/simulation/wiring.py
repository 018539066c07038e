"""The nodes of simulated members, and the delays and the bytes of the links between them."""

import math
from collections.abc import Sequence
from dataclasses import replace

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.host.launched import coordinator_name
from p2pfl.link.memory.delays import SEGMENT_BYTES, Line
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.memory.secrets import seeded_bytes
from p2pfl.node.node import Node
from p2pfl.node.settings import OF_HOSTS
from p2pfl.script.simulation.record import SiteRecord
from p2pfl.script.simulation.settings import ScriptSettings
from p2pfl.script.simulation.shared_checks import SharingSigner
from p2pfl.sim.network import Losses, Network

__all__ = ["SiteNetwork", "count_pings", "new_node", "signer_of"]

_HEADER_BYTES = 66  # of Ethernet, IP and TCP, on each segment
_IDLE_BYTES_PER_SECOND = 200  # a ping, a pong and an acknowledgement in 1.25 s, with their headers


class SiteNetwork(Network):
    """The network between the sites of one group."""

    def __init__(self, settings: ScriptSettings) -> None:
        super().__init__(settings.network, settings.seed, [*map(coordinator_name, settings.coordinators)])
        breaks_every = settings.network.loss_every_seconds
        self.losses = Losses(breaks_every, settings.seed) if breaks_every else None

    def counting_line(self, sender: SiteRecord, receiver: SiteRecord) -> Line:
        """A `line` that also counts the sender's bytes."""
        delay = self.line(sender.name, receiver.name)

        def counting(size: int, now: float) -> float:
            size += _HEADER_BYTES * math.ceil(size / SEGMENT_BYTES)
            sender.sent_bytes += size
            return delay(size, now)

        return counting


def count_pings(sender: SiteRecord, seconds: float) -> None:
    """Idle links do not ping on virtual time. With long rounds and a small model, pings are most of the traffic."""
    sender.sent_bytes += round(_IDLE_BYTES_PER_SECOND * seconds)


def signer_of(seed: int, index: int) -> IdentitySigner:
    """The identity that a member has in all its starts."""
    return SharingSigner(Identity.from_seed(seeded_bytes(f"{seed}/identity/{index}", 32)))


def new_node(network: MemoryNetwork, signer: IdentitySigner, name: str, peers: Sequence[str] = ()) -> Node:
    """A node with the settings of a host, which listens under its name."""
    settings = replace(OF_HOSTS, report_seconds=math.inf)  # nobody can act on a wait, and the world finds stalls
    node = Node(transport=network.transport(signer=signer), listen=name, peers=peers, name=name, settings=settings)
    node.announce_pauses()
    return node
