"""Learns at which addresses peers reach a node that listens on all interfaces. Only those enter its record.

The node asks its peers to try the others. A peer that it has dialled calls back, at the host that the link came from. A
relayed peer dials them all, which finds the direct way between two nodes behind the same router.
"""

import socket
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from weakref import WeakSet

from p2pfl.errors import ConfigError, LinkError, RemoteError
from p2pfl.link.address import Address, parse_address
from p2pfl.link.base import DialsBack, Link
from p2pfl.link.tcp.endpoints import endpoints_of
from p2pfl.link.tcp.interfaces import own_host
from p2pfl.node.credentials.records import MAX_ADDRESSES, Member, Roster
from p2pfl.node.dialing import Dialler
from p2pfl.node.peer import Peer
from p2pfl.node.services import Services
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["OwnAddresses", "TryAddresses", "Trying"]

_MAX_LEARNED = 3  # each address that does not work costs a dialling peer some time
_MAX_WITNESSES = 32


class Trying(Message, tag="node/trying", reveals=Reveals.NOTHING):
    """The answer to TryAddresses. Only a link that arrives shows a success."""


class TryAddresses(Request[Trying], tag="node/try", reveals=Reveals.NODE):
    """Ask a linked peer to dial this node. Raises ValueError if the addresses would not fit a record."""

    addresses: list[str]

    def __post_init__(self) -> None:
        Roster([Member("", addresses=tuple(self.addresses))])  # checks the limits


class OwnAddresses:
    """The role that lets peers try this node's addresses, and tries theirs."""

    def __init__(self, node: Services, dialler: Dialler) -> None:
        self._node, self._dialler = node, dialler
        self._certain: tuple[str, ...] = ()
        self._wildcards: Sequence[Address] = ()
        self._reached: dict[tuple[str, str], str] = {}  # the address that was reached, by peer and version of IP
        self._tried: WeakSet[Link] = WeakSet()

    def listening(self, given: tuple[str, ...], wildcards: Sequence[Address]) -> None:
        """Note the node's addresses. `wildcards`: those of its ports that are open on all interfaces."""
        unproven = {_by_name(bound) for bound in wildcards if not bound.tls}  # a certificate vouches for the name
        self._certain, self._wildcards = tuple(each for each in given if each not in unproven), wildcards
        self._announce()
        for peer in self._node.peers:
            self.linked(peer)

    def arrived(self, link: Link) -> None:
        """Announce the address at which a peer has dialled this node. Each of the latest peers has a vote."""
        if link.initiator or (ends := endpoints_of(link)) is None:
            return
        for bound in self._wildcards:
            if bound.port == ends.local.port and (":" in bound.host) == (":" in ends.local.host):
                is_named = ends.dialled.lower().startswith(f"{socket.gethostname().lower()}:")
                shown = [] if is_named else ends.leading_to(bound)  # none for a peer on this host: the name serves it
                self._reached[link.remote, bound.host] = shown[0] if shown else _by_name(bound)
                self._reached = dict([*self._reached.items()][-_MAX_WITNESSES:])
                self._announce()

    def _announce(self) -> None:
        votes = Counter(reversed(self._reached.values()))
        addresses = tuple(dict.fromkeys([*self._certain, *(each for each, _ in votes.most_common(_MAX_LEARNED))]))
        if set(addresses) != set(self._node.members.own.addresses):
            self._node.members.move(addresses)

    def linked(self, peer: Peer) -> None:
        """Ask a peer to dial this node, if that can prove an address or replace a relayed link."""
        link, announced = peer.connection().link, self._node.members.own.addresses
        if link.relay:
            addresses = [*self._candidates(), *self._node.addresses]
        elif link.initiator and (ends := endpoints_of(link)) is not None:
            shown = [each for bound in self._wildcards for each in ends.leading_to(bound)]
            named = [_by_name(bound) for bound in self._wildcards if peer.here]
            addresses = [each for each in shown or named if each not in announced]
        else:
            return
        if addresses:
            self._node.spawn(self._ask(peer, [*dict.fromkeys(addresses)][:MAX_ADDRESSES]))

    def _candidates(self) -> list[str]:
        """The addresses from which this node's links leave, and those of its interfaces."""
        ends = filter(None, (endpoints_of(peer.connection().link) for peer in self._node.peers))
        found = [address for each in ends for bound in self._wildcards for address in each.leading_to(bound)]
        hosts = ((bound, own_host(6 if ":" in bound.host else 4)) for bound in self._wildcards)
        return found + [str(replace(bound, host=host)) for bound, host in hosts if host]

    async def _ask(self, peer: Peer, addresses: list[str]) -> None:
        with suppress(LinkError, RemoteError):  # the addresses then stay untested
            await peer.ask(TryAddresses(addresses))

    @TryAddresses.handler
    async def try_addresses(self, request: TryAddresses, peer: Peer) -> Trying:
        """Start to dial a peer, at most once for each link."""
        if peer.active is not None and (link := peer.active.link) not in self._tried and request.addresses:
            self._tried.add(link)
            self._node.spawn(self._try(link, request.addresses))
        return Trying()

    async def _try(self, link: Link, addresses: list[str]) -> None:
        if link.relay:
            await self._dialler.race(addresses, link.remote)
        elif isinstance(transport := self._node.transport, DialsBack):
            with suppress(LinkError, ConfigError):  # the usual outcome behind a router
                await transport.dial_back(link, parse_address(addresses[0]).port)


def _by_name(bound: Address) -> str:
    return str(replace(bound, host=socket.gethostname()))
