"""The command `p2pfl relay`: a node that forwards encrypted bytes and introduces peers, and is not a member."""

import asyncio
import random
import re
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl.bounds import bounded, check_bounds
from p2pfl.course.hosting.node_process.network_access import HUB_PORT
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError
from p2pfl.node.access.contacts import CONTACTS, Contacts, FindContacts, relay_transport
from p2pfl.node.credentials.invitation import RELAY_KEY
from p2pfl.node.events import PeerJoined
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.settings import NodeSettings
from p2pfl.system.forks import handle_signals
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse

__all__ = ["RelayNode", "RelayOptions", "relay_command"]


@dataclass(frozen=True, slots=True)
class RelayOptions:
    """Connect nodes that are behind routers. Run this on a host that all of them can reach.

    A relay cannot read what it forwards, and cannot join the course. Use it with `p2pfl host --relay HOST:PORT`.
    """

    key: Positional[str]
    """The line that `p2pfl key --for-relay` prints in the folder of the hub, or a file with it."""
    listen: tuple[str, ...] = (f"0.0.0.0:{HUB_PORT}",)
    """Addresses to listen on."""
    megabits: float = bounded(100.0, least=1)
    """Most megabits per second that are forwarded from one peer."""
    tunnels_per_peer: int = bounded(128, least=1)
    """Most relayed links of one peer."""
    tunnels: int = bounded(512, least=1)
    """Most relayed links of all peers. Each holds about 2 MiB at most, and up to an eighth of them 8 MiB."""

    def __post_init__(self) -> None:
        check_bounds(self, "--")

    def secret(self) -> NetworkKey:
        """The key of the relay's links. Raises ConfigError."""
        text = self.key
        with suppress(OSError):  # it is no file
            text = Path(text).read_text("ascii", "replace")
        if (found := re.search(rf"{RELAY_KEY}([0-9a-f]{{64}})\b", text)) is None:
            raise ConfigError("KEY is not a relay's key; give the line that `p2pfl key --for-relay` prints at the hub")
        return NetworkKey.parse(found[1])


class RelayNode(Node):
    """A dedicated relay, and its only role. It keeps no records of its peers, and stores nothing."""

    def __init__(self, options: RelayOptions) -> None:
        limits = NodeSettings(
            tunnels=options.tunnels,
            tunnels_per_peer=options.tunnels_per_peer,
            relayed_bytes_per_second=options.megabits * 1e6 / 8,
        )
        transport = relay_transport(Identity.generate(), options.secret())
        super().__init__(self, transport=transport, listen=options.listen, settings=limits)
        self.dispatch.is_confined = lambda peer_id: True
        self.members.bind(self.notify_change, lambda ids, source: None)  # its peers take no records from it

    def linked_to(self, peer: Peer, *, again: bool) -> None:
        """See Node."""
        self.forget_all_but(())
        if not again:
            self.emit(PeerJoined(peer.id))

    @FindContacts.handler
    async def find(self, request: FindContacts, peer: Peer) -> Contacts:
        """Tell a peer about others."""
        ids = [other.id for other in self.peers if other is not peer]
        return Contacts([request.wanted] if request.wanted in ids else random.sample(ids, min(len(ids), CONTACTS)))


def relay_command(arguments: list[str]) -> int:
    """Run `p2pfl relay` until it is interrupted. Returns the exit code; raises UserError."""
    asyncio.run(_serve(RelayNode(parse(RelayOptions, arguments, "p2pfl relay"))))
    return 0


async def _serve(node: RelayNode) -> None:
    with node.events() as events:
        async with node:
            handle_signals(asyncio.get_running_loop(), (signal.SIGINT, signal.SIGTERM), node.begin_stop)
            async for event in events:
                sys.stdout.write(f"{event}\n")
                sys.stdout.flush()
