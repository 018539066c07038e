"""Examines peers for `p2pfl doctor`: reachability, identity, software, round trip and bandwidth."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import astuple, dataclass, field

from p2pfl.cli.doctor.finding import Finding, Problem, trouble_of_dial, trouble_of_knocks, trouble_of_link
from p2pfl.cli.doctor.reach import Knock, TcpResult
from p2pfl.errors import ConfigError, LinkError, RemoteError
from p2pfl.link.base import Link
from p2pfl.link.tcp.endpoints import network_ip
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.diagnostics.probe import Bandwidth, Describe, Description, DialBack, Software, time_link
from p2pfl.node.membership import Membership, Spread
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.text import plain

__all__ = ["Examination", "Hearsay", "Place", "Thoroughness"]

_AT_ONCE = 32  # peers that are examined at the same time
_MAX_ADDRESSES = 3  # addresses of one peer to dial, and addresses that it announces to test
_LEAST_SECONDS = 1.0  # for measuring the bandwidth, however long the rest took


class Hearsay(Membership):
    """A membership table that learns of other nodes, but announces neither this node nor others."""

    def bind(self, changed: Callable[[], None], spread: Spread) -> None:
        super().bind(changed, lambda ids, source: None)

    def greeting(self) -> Collection[str]:
        return ()


@dataclass(frozen=True, slots=True)
class Place:
    """The addresses at which a peer may be found."""

    addresses: tuple[str, ...]  # tried in this order; none: the peer only dials out
    expect: str | None = None  # the peer id that must answer, if it is known


@dataclass(frozen=True, slots=True)
class Thoroughness:
    """The limits of an examination."""

    seconds: float = 15.0  # for one peer
    max_bytes: int = 8 << 20  # to measure bandwidth, in each direction
    port: int | None = None  # on which this host listens, so that peers can dial it back; None: no such test


@dataclass(slots=True, eq=False)
class Examination:
    """Examines many peers at the same time. Bandwidth is measured one peer at a time, because they share this line."""

    node: Node  # must be running
    knock: Callable[[str], Awaitable[Sequence[Knock] | None]]  # None for an address that is dialled through a proxy
    verdict: Callable[[str], str]  # names the policies by which the node at an address is trusted
    thoroughness: Thoroughness
    clock: Callable[[], float] = time.time
    _line: asyncio.Lock = field(default_factory=asyncio.Lock)
    _places: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_AT_ONCE))
    _met: dict[str, str] = field(default_factory=dict)  # peer id -> the address under which it was linked first

    async def of(self, place: Place) -> Finding:
        """Examine one peer.

        Ends within its time limit, whatever the peer does. Waiting for other peers does not count.
        """
        if place.expect is not None:
            self._met.setdefault(place.expect, "")
        if not place.addresses:
            return Finding("", place.expect or "", Problem.NO_DOOR)
        finding = Finding(place.addresses[0], place.expect or "")
        async with self._places:
            peer = None
            try:
                began = asyncio.get_running_loop().time()
                async with asyncio.timeout(self.thoroughness.seconds):
                    peer = await self._link(place, finding)
                    if peer is not None:
                        await self._ask(peer, finding)
                spent = asyncio.get_running_loop().time() - began
                if peer is not None and finding.probed:
                    await self._measure(peer, finding, self.thoroughness.seconds - spent)
            except TimeoutError:
                finding.failed(Problem.LOST if finding.suite else Problem.SILENT, "it took too long")
            except LinkError as error:
                finding.failed(trouble_of_link(error), error)
            except RemoteError as error:
                finding.error = str(error)
            finally:
                if peer is not None:
                    await self.node.dismiss([peer])
        return finding

    def unmet(self) -> list[Place]:
        """The addresses of nodes that were announced by others, but not examined yet."""
        return [
            Place(tuple(self.node.relay.places(member)[:_MAX_ADDRESSES]), member.id)
            for member in self.node.members
            if member.id != self.node.id and member.id not in self._met
        ]

    async def _link(self, place: Place, finding: Finding) -> Peer | None:
        """Connect by the first address that works. If none does, return None, and note the reason in the finding."""
        for address in place.addresses:
            link = await self._dial(address, place.expect, finding)
            if link is not None:
                return await self._welcome(link, place, finding)
        return None

    async def _dial(self, address: str, expect: str | None, finding: Finding) -> Link | None:
        finding.address = address
        try:
            knocks = await self.knock(address)
            finding.knocks = knocks or ()
            if knocks is not None and (trouble := trouble_of_knocks(knocks)) is not None:
                finding.failed(trouble)
                return None
            link = await self.node.relay.dial(address, expect, heard=expect is not None)
        except (LinkError, ConfigError) as error:
            finding.failed(trouble_of_dial(error, expect), error)
            return None
        finding.trouble, finding.error = None, ""
        return link

    async def _welcome(self, link: Link, place: Place, finding: Finding) -> Peer | None:
        finding.peer_id, finding.suite = link.remote, link.suite or "in this process"
        finding.trust = self.verdict(finding.address)
        if isinstance(self.node.transport, WebSocketTransport):
            finding.congestion_control = self.node.transport.congestion_control(link)
        if place.expect is None and self._met.setdefault(link.remote, finding.address) != finding.address:
            finding.twin = self._met[link.remote]
            await link.close()
            return None
        self.node.accept(link)
        return self.node.peer(link.remote)

    async def _ask(self, peer: Peer, finding: Finding) -> None:
        finding.description = _in_plain_text(await peer.ask(Describe()))
        finding.rtt_seconds, finding.clock_offset_seconds = await time_link(peer, self.clock)
        finding.astray = await self._astray(finding, finding.description)
        if self.thoroughness.port is not None:
            finding.dialled_back = (await peer.ask(DialBack(self.thoroughness.port))).outcome

    async def _astray(self, finding: Finding, description: Description) -> Mapping[str, str]:
        """The addresses that the peer announces but that do not work from here, each with the reason."""
        here = any(knock.loopback for knock in finding.knocks)
        told = [address for address in description.addresses if address != finding.address][:_MAX_ADDRESSES]
        astray = {}
        for address in told:
            try:
                knocks = await self.knock(address)
            except ConfigError:
                astray[address] = str(Problem.ADDRESS)
                continue
            if knocks is None:
                continue
            if (trouble := trouble_of_knocks(knocks)) is not None:
                astray[address] = str(trouble)
            elif not here and all(knock.loopback for knock in knocks if knock.answer is TcpResult.OPEN):
                astray[address] = "it is a loopback address"
        if any(network_ip(first) and first not in astray for first in description.addresses[:1]):
            # peers dial that IP address first, and need no name
            return {address: why for address, why in astray.items() if why != Problem.NAME}
        return astray

    async def _measure(self, peer: Peer, finding: Finding, seconds: float) -> None:
        assert finding.rtt_seconds is not None
        bandwidth = Bandwidth(peer, finding.rtt_seconds, self.thoroughness.max_bytes)
        async with self._line:
            try:
                await bandwidth.measure(max(_LEAST_SECONDS, seconds))
            finally:
                finding.down, finding.up = bandwidth.down, bandwidth.up


def _in_plain_text(told: Description) -> Description:
    """A peer's description of itself, without control characters."""
    software, addresses = Software(*map(plain, astuple(told.software))), tuple(map(plain, told.addresses))
    return Description(software, plain(told.name), told.seat, addresses, plain(told.course), told.model_bytes)
