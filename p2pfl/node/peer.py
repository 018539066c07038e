"""Another node, as roles see it: send it requests and statements."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Any, cast

from p2pfl.errors import LinkClosed, LinkError, LinkFault, LinkRefused, MessageError, P2pflError, RemoteProtocolError
from p2pfl.link.base import LinkStatistics
from p2pfl.node.connection import Connection
from p2pfl.node.events import MessageIgnored, PeerMisbehaved
from p2pfl.node.flow.handling import patiently
from p2pfl.node.flow.quota import LineQuota
from p2pfl.node.flow.statistics import PeerStatistics, summed
from p2pfl.node.reading import Reading
from p2pfl.node.settings import NodeSettings
from p2pfl.wire.codec import Body, MismatchError, encode
from p2pfl.wire.message import Message, Request, Statement, Stream, replies_to, statement
from p2pfl.wire.packet import Packet

if TYPE_CHECKING:
    from p2pfl.link.base import Link
    from p2pfl.node.dispatch import Dispatch
    from p2pfl.node.node import Node

__all__ = ["Peer", "Quarantine", "require_seat", "tell_all"]

_MAX_IGNORED = 100  # types of unusable messages that are reported for one peer
_MAX_CONNECTIONS = 4  # the active one, and duplicates that are still open


class Peer:
    """Another node, linked or not. It stays the same object for the lifetime of this node."""

    __slots__ = (
        "_gone", "_ignored", "_leaving", "_left", "_loss", "_past", "_quota", "_strikes",
        "active", "connections", "id", "lost_at", "node",
    )  # fmt: skip

    def __init__(self, node: Node, peer_id: str) -> None:
        self.id = peer_id
        """The id of the other node."""
        self.lost_at: float | None = None
        """The time when its last link was lost, on the loop's clock, even if it is linked again.

        None if it is not expected to return: after a goodbye, and in quarantine.
        """
        self.node = node
        """The local node."""
        self.active: Connection | None = None
        """The connection used for sending, if there is a link."""
        self.connections: tuple[Connection, ...] = ()  # all open ones: the active one and retired ones
        self._leaving: tuple[Connection, ...] = ()  # those of them on which the peer has said that it stops
        self._left = False  # whether it has ever said goodbye
        self._loss = ""  # the reason why there is no active connection any more
        self._gone: asyncio.Event | None = None  # made by the first task that waits for the end of a link
        self._past: tuple[LinkStatistics, ...] = ()  # the sum of the counts of ended links, if there are any
        self._strikes: Quarantine | None = None  # made at the first violation
        self._quota: LineQuota | None = None  # limits the log lines about this peer; made on first use
        self._ignored: tuple[str, ...] = ()  # tags of unusable messages that were reported

    # -- for roles -------------------------------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """The peer's own name, else its address as it is listed here or as it announces it, else the start of its id.

        It is meant for people, and may differ between hosts.
        """
        member = self.node.members.get(self.id)
        if member is not None and member.name:
            return member.name
        return self.node.members.address_of(self.id) or self.id[:10]

    @property
    def stable_name(self) -> str:
        """The peer's own name, or else the start of its id. It is the same on all hosts, and suits stored records."""
        member = self.node.members.get(self.id)
        return member.name if member and member.name else self.id[:10]

    @property
    def seat(self) -> int | None:
        """The peer's place in the course's topology, once it has one."""
        return self.node.members.seat_of(self.id)

    @property
    def index(self) -> int | None:
        """The peer's `group.index`, once it has one. Unlike its seat, that is the same simulated and on hosts."""
        return self.node.members.index_of(self.id)

    @property
    def connected(self) -> bool:
        """Whether a link is up."""
        return self.active is not None

    @property
    def here(self) -> bool:
        """Whether the peer is linked and runs on this host."""
        return self.active is not None and getattr(self.active.link, "here", False)  # only a SealedLink has it

    @property
    def audible(self) -> bool:
        """Whether messages may still arrive: a link is open, even if the peer has said goodbye on it."""
        return bool(self.connections)

    @property
    def silent_seconds(self) -> float:
        """The time since a linked peer was last heard; 0 without a link, and on links without pings."""
        if self.active is None or self.active.is_resting or math.isinf(self.node.settings.session.silence_seconds):
            return 0.0
        return self.active.session.silent_seconds(asyncio.get_running_loop().time())

    @property
    def has_left(self) -> bool:
        """Whether its last link ended with a goodbye. False in quarantine, and after its removal."""
        return not self.connected and self.lost_at is None and not self.quarantine_seconds and not self.removed

    @property
    def removed(self) -> bool:
        """Whether the peer was removed from the course. No link to it is made or accepted."""
        return self.node.guard is not None and bool(self.node.guard.bars(self.id))

    @property
    def label(self) -> str:
        """The name and the start of the id, for people."""
        return self.name if self.name == self.id[:10] else f"{self.name} ({self.id[:10]})"

    async def tell(self, message: Statement) -> None:
        """Send a statement. Waits while the peer is too slow, but not for its handler.

        Raises LinkError if the peer is not linked, and MessageError for a message that cannot be sent or is a request.
        """
        await self.tell_encoded(encode(statement(message)))

    async def ask[ReplyT: Message](self, request: Request[ReplyT]) -> ReplyT:
        """Send a request and wait for its reply. Cancelling the call cancels the peer's handler.

        Raises RemoteError if the peer's handler failed or its reply breaks the protocol, LinkError if the peer is not
        linked or is lost meanwhile, and MessageError for a request that cannot be sent.
        """
        body, kinds = encode(request), replies_to(request)
        connection = await self.room_to_ask(is_own=body.is_own)
        answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()

        def sink(result: Message | P2pflError) -> None:
            if not answer.done():
                answer.set_exception(result) if isinstance(result, P2pflError) else answer.set_result(result)

        number = connection.ask(body, kinds, sink)
        self.node.watch_waits()
        try:
            return cast("ReplyT", await patiently(answer))
        finally:
            connection.cancel(number)  # does nothing once there is a reply

    def stream[PartT: Message](self, request: Request[Stream[PartT]]) -> AbstractAsyncContextManager[Stream[PartT]]:
        """Send a request that is answered by a stream, and read the parts as they come:

            async with peer.stream(Rows("patients")) as rows:
                async for row in rows:
                    ...

        The handler is at most 16 parts ahead of the reader. Leaving the block ends the handler, so
        that its `finally` runs. The request stays open until then, and counts among the 64 that a peer takes at once.

        After the last part, the loop raises RemoteError if the handler failed, and LinkError if the peer
        is lost or stops. Entering the block raises LinkError if the peer is not linked. Raises MessageError for a
        request that cannot be sent, or that is answered by one message.
        """
        return Reading(self, request)

    async def gone(self) -> None:
        """Wait until the peer has no link."""
        self.node.home.check()
        if self.active is not None:
            self._gone = self._gone or asyncio.Event()
            await self._gone.wait()

    def statistics(self) -> PeerStatistics:
        """Counts of messages and bytes so far."""
        return PeerStatistics.of(self.counts(), self.active.rtt_seconds if self.active else None)

    def __repr__(self) -> str:
        seat = "" if self.seat is None else f" seat {self.seat}"
        return f"<Peer {self.label}{seat} {'linked' if self.connected else 'not linked'}>"

    # -- for the node, which sends on the active connection -------------------------------------------------------

    def connection(self) -> Connection:
        """The connection for sending. Raises LinkClosed if there is none."""
        if self.active is None:
            raise LinkClosed(f"{self.label} is not linked{self._loss and ': '}{self._loss}")
        return self.active

    async def room_to_tell(self, *, is_own: bool = False) -> Connection:
        """Wait until a statement can be sent; gives the connection for it. Raises LinkClosed."""
        self.node.home.check()
        while not (connection := self.connection()).may_tell(is_own=is_own):
            self.node.watch_waits()
            if await patiently(connection.turn_to_tell(is_own=is_own)) and connection is self.active:
                break
        return connection

    async def room_to_ask(self, *, is_own: bool = False) -> Connection:
        """Wait until a request can be sent; gives the connection for it. Raises LinkClosed."""
        self.node.home.check()
        while not (connection := self.connection()).may_ask(is_own=is_own):
            self.node.watch_waits()
            if await patiently(connection.turn_to_ask(is_own=is_own)) and connection is self.active:
                break
        return connection

    async def tell_encoded(self, body: Body) -> None:
        """Send an encoded statement. See `tell`."""
        connection = await self.room_to_tell(is_own=body.is_own)
        await connection.drain(connection.tell(body))

    @property
    def renew_at(self) -> float:
        """The time for this node to renew the link, on the loop's clock. The node that dialled a link renews it."""
        return self.active.link.renew_at if self.active is not None and self.active.link.initiator else math.inf

    @property
    def quarantine_seconds(self) -> float:
        """Seconds for which no link to the peer is made or accepted."""
        return 0.0 if self._strikes is None else self._strikes.quarantine(asyncio.get_running_loop().time())

    def check_quarantine(self) -> None:
        """Raise LinkRefused if the peer is in quarantine, or was removed."""
        if self.removed:
            raise LinkRefused(f"{self.label} was removed from the course")
        if seconds := self.quarantine_seconds:
            raise LinkRefused(
                f"{self.label} broke the protocol too often: links are blocked for another {seconds:.0f} s"
            )

    @property
    def forgettable(self) -> bool:
        """Whether the peer can be forgotten: it has no link and no recent violations."""
        return not self.audible and (self._strikes is None or self._strikes.spotless(asyncio.get_running_loop().time()))

    def counts(self) -> LinkStatistics:
        """The counts of all links so far."""
        return summed((*self._past, *(connection.link.statistics for connection in self.connections)))

    def attach(self, link: Link) -> None:
        """Add a new link. If both ends dialled at once, both keep the link that the smaller id dialled.

        If one end dialled both links, both ends keep the newer one: nodes do not dial while a good link is up, so the
        old one is dead at the other end or due for renewal. A direct link is better than a relayed one.

        Raises LinkRefused for a peer in quarantine.
        """
        self.check_quarantine()
        new, old = Connection(self, link, self.node.settings, self.node.home), self.active
        if len(self.connections) == _MAX_CONNECTIONS:
            spare = next(connection for connection in self.connections if connection is not old)
            spare.link.abort(LinkRefused("too many links of one peer"))
        self.connections += (new,)
        self._choose(new if old is None or _outdoes(link, old.link) else old)
        new.start()
        if self.node.pauses:
            new.announce_pauses()
        has_pings = math.isfinite(self.node.settings.session.silence_seconds)
        if old is not None and has_pings:
            self.spawn(old.end_if_half_open(new))

    # -- for its connections ---------------------------------------------------------------------------------------

    @property
    def dispatch(self) -> Dispatch:
        """The handlers of the local node."""
        return self.node.dispatch

    def rest_ended(self) -> None:
        """Wake the polls that have rested with a link; see polling.py."""
        self.node.notify_change()

    def retires(self, connection: Connection) -> None:
        """Handle the peer's message that it now sends on another link than this one.

        If this node still sends on this one, the better link has not arrived yet, or this method settles the choice.

        If one end dialled two links, they may arrive in different orders at the two ends, and each end may retire the
        link that the other has chosen. Then both choose the link with the smaller channel id.
        """
        rivals = [rival for rival in self.connections if rival.link.initiator == connection.link.initiator]
        if connection is self.active and len(rivals) > 1:
            self._choose(min(rivals, key=lambda rival: rival.link.channel_id))

    def leaves(self, connection: Connection, reason: str) -> None:
        """Handle a goodbye. The peer still answers open requests, but gets no new messages."""
        self._leaving += () if connection in self._leaving else (connection,)
        is_passing = self.node.is_passing
        if is_passing is not None and not self._left and is_passing(self, connection):
            self.lost_at = asyncio.get_running_loop().time()
        else:
            self._left = True
            self.lost_at = None
        if connection is self.active:
            self._fall_back(f"it said goodbye: {reason}", "goodbye")

    def detached(self, connection: Connection, error: LinkError) -> None:
        """Remove a connection that has ended."""
        self._past = (summed((*self._past, connection.link.statistics)),)
        self.connections = tuple(other for other in self.connections if other is not connection)
        self._leaving = tuple(other for other in self._leaving if other is not connection)
        self.node.adopt(connection.handlers)
        if connection is self.active:
            # a peer that has left may end its process before it says so on this link
            refused = isinstance(error, LinkRefused) or self._left
            if isinstance(error, LinkClosed) or self.quarantine_seconds:
                self.lost_at = None
            # otherwise the link never worked, and nothing was lost
            elif connection.link.statistics.packets_received or not refused:
                self.lost_at = asyncio.get_running_loop().time()
            self._fall_back(str(error), error.fault)
            if self.active is not None and not isinstance(error, LinkClosed):
                self.active.stand_in()
        if not isinstance(error, LinkClosed) or not self.connections:
            self.dispatch.streams.lost(self, error)
        self.node.notify_change()  # wakes those that wait for a message of the peer

    def strike(self, reason: str) -> None:
        """Count a violation of the protocol. Too many end all links."""
        self.node.violations += 1
        if (ending := self.line_ending()) is not None:
            self.node.emit(PeerMisbehaved(self.id, reason + ending))
        if self._violations().strike(asyncio.get_running_loop().time()):
            self._expel(f"too many violations, the last: {reason}")

    def ignore(self, tag: str, reason: str) -> None:
        """Report a message that this node cannot use, once for each type. That is no violation."""
        tag = tag[:40]
        if tag in self._ignored or len(self._ignored) == _MAX_IGNORED or (ending := self.line_ending()) is None:
            return
        self._ignored += (tag,)
        self.node.emit(MessageIgnored(self.id, tag, reason + ending))

    def ban(self, reason: str) -> None:
        """End all links after proven misconduct, and block the peer for the longest quarantine.

        A restarted node does not remember this.
        """
        self.node.violations += 1
        self.node.emit(PeerMisbehaved(self.id, reason))
        self._violations().ban(asyncio.get_running_loop().time())
        self._expel(reason)

    def shut_out(self, notice: Body, reason: str) -> None:
        """Send a last message, and close all links. From now on the peer is neither heard nor waited for."""
        self._leaving = self.connections
        self.lost_at = None
        for connection in self.connections:
            connection.close_with(notice)
        self._fall_back(reason)

    def _violations(self) -> Quarantine:
        self._strikes = self._strikes or Quarantine(self.node.settings)
        return self._strikes

    def _expel(self, reason: str) -> None:
        for connection in self.connections:
            connection.condemn(RemoteProtocolError(reason))

    def line_ending(self) -> str | None:
        """Ask whether a line about this peer may be logged now.

        Gives the end of that line, or None if there were too many.
        """
        now = asyncio.get_running_loop().time()
        if self._quota is None:
            self._quota = LineQuota(now)
        return self._quota.take(now)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a task in the background. It is cancelled when the local node ends."""
        self.node.spawn(work)

    def waiting(self, what: str) -> AbstractContextManager[Callable[[str], None]]:
        """See Node.waiting."""
        return self.node.waiting(what)

    # -- which connection is the active one ------------------------------------------------------------------------

    def _fall_back(self, reason: str, fault: LinkFault = "other") -> None:
        """Replace the active connection, which has ended, by a duplicate that is still open."""
        staying = [connection for connection in self.connections if connection not in self._leaving]
        self._loss = reason
        self._choose(staying[-1] if staying else None, fault)

    def _choose(self, chosen: Connection | None, fault: LinkFault = "other") -> None:
        before, self.active = self.active, chosen
        self.node.relations += before is not chosen
        if chosen is not None:
            chosen.resume()
        for connection in self.connections:
            if connection is not chosen and connection not in self._leaving:
                connection.retire()
        if chosen is None:
            if before is not None:
                gone, self._gone = self._gone, None
                if gone is not None:
                    gone.set()
                self.node.lost(self, self._loss, fault)
        elif chosen is not before:
            self.node.linked_to(self, again=before is not None)


def _outdoes(new: Link, old: Link) -> bool:
    """Whether a new link replaces an open one. Both ends decide alike. See `Peer.attach`."""
    if bool(new.relay) != bool(old.relay):
        return bool(old.relay)
    return old.initiator == new.initiator or new.initiator == (new.local < new.remote)


async def tell_all(peers: Iterable[Peer], body: Body) -> list[Peer]:
    """Send an encoded statement to many peers. Gives those that were not reached.

    A slow peer delays the caller, but no other peer. Raises MessageError, after all others have the message, if a peer
    does not accept one of that size.
    """
    sent: list[tuple[Connection, Packet]] = []
    behind, missed = [], []
    refused: list[MessageError] = []
    for peer in peers:
        connection = peer.active
        if connection is None:
            missed.append(peer)
        elif connection.may_tell(is_own=body.is_own):
            sent.append((connection, connection.tell(body)))
        else:
            behind.append(peer)

    async def catch_up(peer: Peer) -> None:
        try:
            await peer.tell_encoded(body)
        except LinkError:
            missed.append(peer)
        except MessageError as error:
            refused.append(error)

    async with asyncio.TaskGroup() as group:
        for peer in behind:
            group.create_task(catch_up(peer))
        for connection, _ in sent:
            await connection.link.drain(bulk=bool(body.buffers))
    refused.extend(filter(None, [packet.refused for _, packet in sent]))
    if refused:
        raise refused[0]
    return missed


def require_seat(peer: Peer, *seats: int) -> int:
    """The seat of a peer, which must be one of `seats`. Raises RemoteProtocolError if it is not.

    A role accepts messages only from its neighbours in the topology. A link alone gives no rights in a course.
    """
    seat = peer.seat
    if seat is None:
        members = peer.node.members
        if members.former_seat(peer.id) in seats:
            raise MismatchError(f"{peer.label} has restarted since it sent this")
        if (member := members.get(peer.id)) is not None and member.run not in ("", members.own.run):
            raise MismatchError(f"{peer.label} takes part in another run than this node")
    if seat is None or seat not in seats:
        allowed = f"seat {seats[0]}" if len(seats) == 1 else "neighbours"
        raise RemoteProtocolError(f"{peer.label} in seat {seat} may not send this; only {allowed} may")
    return seat


class Quarantine:
    """Counts violations. Too many start a quarantine, and each one lasts twice as long as the one before.

    A violation counts for `strike_seconds`. A peer without a quarantine for `quarantine_most_seconds` starts again with
    the shortest one.
    """

    __slots__ = ("_settings", "_strikes", "_term", "_until")

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._strikes: list[float] = []  # times of the violations that still count
        self._until = 0.0  # end of the last quarantine
        self._term = settings.quarantine_seconds  # length of the next quarantine

    def strike(self, now: float) -> bool:
        """Count a violation. True: a quarantine starts now. Violations during a quarantine do not count."""
        if self.quarantine(now):
            return False
        self._forget(now)
        self._strikes.append(now)
        if len(self._strikes) < self._settings.strikes:
            return False
        self._strikes.clear()
        self._until = now + self._term
        self._term = min(2 * self._term, self._settings.quarantine_most_seconds)
        return True

    def ban(self, now: float) -> None:
        """Start the longest quarantine."""
        self._strikes.clear()
        self._term = self._settings.quarantine_most_seconds
        self._until = now + self._term

    def quarantine(self, now: float) -> float:
        """Seconds until the quarantine ends; 0 if there is none."""
        return max(0.0, self._until - now)

    def spotless(self, now: float) -> bool:
        """Whether no violation and no quarantine is remembered."""
        if self.quarantine(now):
            return False
        self._forget(now)
        return not self._strikes and self._term == self._settings.quarantine_seconds

    def _forget(self, now: float) -> None:
        self._strikes = [strike for strike in self._strikes if now - strike < self._settings.strike_seconds]
        if now - self._until >= self._settings.quarantine_most_seconds:
            self._term = self._settings.quarantine_seconds
