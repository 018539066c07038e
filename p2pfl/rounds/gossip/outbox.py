"""Sends a node's messages to its neighbours in order, and again whenever they may have been lost."""

import asyncio
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from p2pfl.errors import LinkClosed, LinkError, MessageError
from p2pfl.node.connection import Connection
from p2pfl.node.credentials.records import Member
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.gossip.node import RoundsDone
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message
from p2pfl.wire.packet import Packet

__all__ = ["RoundOutbox"]


@dataclass(slots=True)
class _Delivery:
    """The messages that still have to go over one link."""

    link: Connection | None
    record: Member | None
    """A restarted node drops messages until it has its roles. It then announces a new record."""
    unsent: deque[Message]
    task: asyncio.Task[None] | None = None
    latest: Packet | None = None
    """The packet that is being sent, until most of it has left."""


class RoundOutbox:
    """Keeps the messages of recent rounds, and sends all of them over each new link."""

    def __init__(self, node: Node, seats: Iterable[int]) -> None:
        self._node = node
        self._kept: dict[int, list[tuple[int, Message]]] = {seat: [] for seat in seats}  # with their rounds
        self._deliveries: dict[int, _Delivery] = {}
        self._failure: MessageError | None = None

    def post(self, round: int, seats: Iterable[int], message: Message) -> None:
        """Send a message in the background, so that a slow neighbour delays no other one."""
        for seat in seats:
            self._kept[seat].append((round, message))
            if seat in self._deliveries:
                self._deliveries[seat].unsent.append(message)
            self._deliver(seat)

    def forget_before(self, round: int) -> None:
        """Stop repeating the messages of earlier rounds."""
        for kept in self._kept.values():
            kept[:] = [(posted, message) for posted, message in kept if posted >= round]

    def forget_models(self, seat: int, *, before: int) -> None:
        """Of earlier rounds, repeat to this seat only that they have ended. That frees the memory of their models."""
        kept = self._kept[seat]
        kept[:] = [(posted, message) for posted, message in kept if posted >= before or isinstance(message, RoundsDone)]

    def is_sending(self, seat: int) -> bool:
        """Whether messages wait for the link to this seat. Raises MessageError if one could not be sent."""
        if self._failure is not None:
            raise self._failure
        return seat in self._deliveries and bool(self._deliveries[seat].unsent)

    async def serve(self) -> None:
        """Watch for new links until the node stops."""
        with suppress(LinkClosed):
            while True:
                for seat in self._kept:
                    self._deliver(seat)
                await self._node.change()

    def _deliver(self, seat: int) -> None:
        peer = self._node.at(seat)
        if peer is None:
            self._abandon(seat)
            return
        record = self._node.members.at(seat)
        delivery = self._deliveries.get(seat)
        if delivery is None or delivery.link is not peer.active or delivery.record != record:
            self._abandon(seat)
            delivery = _Delivery(peer.active, record, deque(message for _, message in self._kept[seat]))
            self._deliveries[seat] = delivery
        if delivery.unsent and delivery.task is None:
            delivery.task = self._node.spawn(self._send(peer, delivery))

    def _abandon(self, seat: int) -> None:
        delivery = self._deliveries.pop(seat, None)
        if delivery is None:
            return
        if delivery.task is not None:
            delivery.task.cancel()
        if delivery.link is not None and delivery.latest is not None:
            # After a break, both ends dial. The link that is not chosen stays open, and would carry a second copy.
            delivery.link.withdraw(delivery.latest)

    async def _send(self, peer: Peer, delivery: _Delivery) -> None:
        try:
            # Over a newer link, the rest would overtake the messages that were lost with this one.
            while delivery.unsent and delivery.link is peer.active:
                with suppress(LinkError):  # the next link gets all messages again
                    await self._tell(peer, delivery)
                delivery.unsent.popleft()
        except MessageError as error:
            self._failure = error  # `task` stays, so that the message is not tried again
        else:
            delivery.task = None
        self._node.notify_change()  # for those who wait while `is_sending`

    async def _tell(self, peer: Peer, delivery: _Delivery) -> None:
        """Send the first unsent message."""
        connection = await peer.room_to_tell()
        if connection is delivery.link:
            delivery.latest = connection.tell(encode(delivery.unsent[0]))
            await connection.drain(delivery.latest)
            delivery.latest = None
