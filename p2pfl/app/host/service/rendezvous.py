"""Keeps a host's links to dedicated relays, and finds the other members of its network there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from p2pfl.app.host.service.invitation import relay_key
from p2pfl.app.host.service.link_options import network_secret
from p2pfl.app.host.service.process_options import ProcessOptions
from p2pfl.crypto.identity import Identity, NetworkKey, is_peer_id
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import LinkError, RemoteError
from p2pfl.link.base import LinkLimits
from p2pfl.link.trust import NetworkKeyTrust
from p2pfl.link.tunnel import MAX_CARRIED
from p2pfl.link.ways import way
from p2pfl.link.web.tls import TlsSettings
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.dialing import Dialler
from p2pfl.node.events import PeerUnreached
from p2pfl.node.node import Node
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["CONTACTS", "Contacts", "FindContacts", "meet_members", "relay_transport"]

CONTACTS = 3  # members that a node dials at once, so that nodes which start together form one group
_PAUSE_SECONDS = 2.0


class Contacts(Message, tag="relay/contacts", reveals=Reveals.NOTHING):
    """The ids of some other nodes that are linked to a relay."""

    ids: list[str]


class FindContacts(Request[Contacts], tag="relay/find", reveals=Reveals.NOTHING):
    """Ask a dedicated relay for the node `wanted`, or for a few others if that is not there."""

    wanted: str


def relay_transport(identity: Identity, key: NetworkKey, tls: TlsSettings | None = None) -> WebSocketTransport:
    """The transport of either end of a dedicated relay's links. Its handshakes show nothing but the identity."""
    limits = LinkLimits(max_message=MAX_CARRIED)
    return WebSocketTransport(identity, trust=NetworkKeyTrust(), network_key=key, tls=tls, limits=limits)


async def meet_members(node: Node, options: ProcessOptions, run: Callable[[], str]) -> None:
    """Stay linked to the relays, and dial the members there while no node of this one's `run` is linked."""
    if not options.finds_peers:
        return
    (key, invitation), signer = network_secret(options.network_key), node.transport.signer
    assert key is not None and isinstance(signer, IdentitySigner), "ProcessOptions requires a key"
    node.relay.doors = dict.fromkeys(options.relays, relay_transport(signer.identity, relay_key(key), options.tls))
    node.dispatch.is_confined = lambda peer_id: peer_id in node.relay.outsiders
    dialler = Dialler(node)  # an overlay pauses the node's own
    for address in node.relay.doors:
        dialler.want_address(address)
    try:
        while True:
            runs = {known.run for peer in node.peers if (known := node.members.get(peer.id)) and known.run}
            if run() not in runs:
                async with asyncio.TaskGroup() as group:
                    for peer_id, address in (await _contacts(node, invitation.hub if invitation else "")).items():
                        group.create_task(_dial(node, address, peer_id))
            await asyncio.sleep(_PAUSE_SECONDS)
    finally:
        dialler.cancel()


async def _contacts(node: Node, wanted: str) -> dict[str, str]:
    """The members that the relays name and that are not linked, each with its relayed address."""
    found = {}
    for relay in node.relay.dedicated:
        with suppress(LinkError, RemoteError, TimeoutError):  # the next turn asks again
            async with asyncio.timeout(node.settings.tunnel_seconds):
                ids = (await relay.ask(FindContacts(wanted))).ids[:CONTACTS]
            found |= {each: way(relay.id, each) for each in ids if is_peer_id(each) and each != node.id}
    return {each: found[each] for each in found.keys() - {peer.id for peer in node.peers}}


async def _dial(node: Node, address: str, expect: str) -> None:
    try:
        if node.guard is None or not node.guard.bars(expect):
            node.accept(await node.relay.dial(address, expect, heard=True))
    except LinkError as error:
        node.emit(PeerUnreached(address, str(error), _PAUSE_SECONDS))
