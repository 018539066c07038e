"""A voter at its node: saves its state, knows the linked voters, and learns about committed rounds."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager

from p2pfl.crypto.signing import Signer
from p2pfl.errors import ConfigError
from p2pfl.group.consensus import Voter, is_certified, majority
from p2pfl.group.events import VotersChanged
from p2pfl.journal.certificate import Certificate
from p2pfl.node.deadlines import wait_while
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.seats import seated
from p2pfl.node.waiting import missing_seats

__all__ = ["Hold", "Keep", "Voting"]

_SEATING_SECONDS = 2.0

Keep = Callable[[Mapping[str, int | str]], Awaitable[None]]
"""Saves a voter's state so that it survives a crash. Raises JournalError if that fails; no answer is then sent."""

Hold = Callable[[Certificate, Peer | None], Awaitable[None]]
"""Returns once the model of a certificate is saved on this node, so that the node can continue from it. The second
argument is a peer that has the model; None: the model is already here, or no linked node has it. Raises a P2pflError if
the model is not available or must not be endorsed. The node answers no other vote in the meantime.
"""


class Voting:
    """Changes the voter's state one step at a time: `async with voting.turn(): ...; await voting.record(voter)`."""

    node: Node
    signer: Signer

    def __init__(
        self, voter: Voter, seat: int, voters: Collection[int], keep: Keep, hold: Hold, *, is_open: bool = False
    ) -> None:
        """`voters`: the seats that vote; in an open course only in its first round."""
        self.voter = voter
        self.seat = seat
        self.is_open = is_open
        self.hold = hold
        self._first = tuple(sorted(voters))
        self._keep = keep
        self._entered = asyncio.Event()
        self._lock = asyncio.Lock()
        self._writing: asyncio.Task[None] | None = None

    def enter(self, node: Node) -> None:
        """Start voting. Raises ConfigError if the node cannot sign."""
        if node.transport.signer is None:
            raise ConfigError(
                f"course.coordinator is 'elect', which needs signatures, and {node.transport!r} cannot sign; give it a "
                f"signer"
            )
        self.node, self.signer = node, node.transport.signer
        self._entered.set()

    @property
    def entered(self) -> bool:
        """Whether voting has started."""
        return self._entered.is_set()

    async def begun(self) -> None:
        """Wait until voting has started."""
        await self._entered.wait()

    @property
    def named(self) -> Mapping[str, int]:
        """The ids and seats of the voters that the last committed round names. Empty in a closed course."""
        return self.voter.committed.voters if self.is_open and self.voter.committed is not None else {}

    @property
    def seats(self) -> tuple[int, ...]:
        """The seats that vote on the next round."""
        return tuple(sorted(self.named.values())) or self._first

    @property
    def votes(self) -> bool:
        """Whether this node votes on the next round."""
        return self.seat in self.seats

    @property
    def quorum(self) -> int:
        """The number of voters that commit the next round."""
        return majority(len(self.seats))

    async def asker(self, peer: Peer) -> int:
        """The seat of a member that sends a request, once voting has started.

        Raises RemoteProtocolError if it is not a member.
        """
        await self.begun()
        if self.is_open:  # the record with a newcomer's seat may arrive after its first request
            await wait_while(self.node, lambda: peer.seat is None, _SEATING_SECONDS)
        return peer.seat if self.is_open and peer.seat is not None else require_seat(peer, *self._first)

    def members(self) -> dict[Peer, int]:
        """The other members that are linked, with their seats. In an open course, not all of them vote."""
        return {peer: seat for seat in self._others() if (peer := self.node.at(seat)) is not None}

    def linked(self) -> dict[Peer, int]:
        """The other voters that are linked, with their seats."""
        named, first = self.named, self._first
        return {peer: at for peer, at in self.members().items() if (peer.id in named if named else at in first)}

    def absent(self, needed: int) -> str:
        """A description of the voters that are not linked, of which so many are needed."""
        there = {self.seat, *self.linked().values()}
        seats = [seat for seat in self.seats if seat not in there]
        names = ", ".join(member.name for seat in seats if (member := self.node.members.last_at(seat)) and member.name)
        return missing_seats(self.node, seats, needed) + (names and f" ({names})")

    @property
    def backed(self) -> bool:
        """Whether a quorum is linked, including this node."""
        return len(self.linked()) + self.votes >= self.quorum

    async def change(self) -> None:
        """Wait for a change at the node, and keep links to all members in the meantime; see Node.change."""
        self.node.want(self._others())
        await self.node.change()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Wait for exclusive access to the voter's state, to read and change it.

        Turns follow the order of the calls.
        """
        async with self._lock:
            if self._writing is not None:  # left by a cancelled caller; states must be saved in order
                await asyncio.wait([self._writing])
            yield

    async def record(self, voter: Voter) -> None:
        """Save the next state.

        It is not forgotten after this returns. Cancelling the caller does not stop the saving.
        """
        if voter != self.voter:
            self._writing = asyncio.create_task(self._write(voter))
            await asyncio.shield(self._writing)

    async def _write(self, voter: Voter) -> None:
        await self._keep(voter.state())
        before, self.voter = self.seats, voter
        if self.seats != before:
            self.node.emit(VotersChanged(self.seats, self.quorum))
        self.node.notify_change()

    async def learn(self, certificate: Certificate, peer: Peer) -> None:
        """Record a committed round that a peer reports.

        It is ignored if some signers are unknown here; it will be sent again.

        Raises a P2pflError if its model is not available.
        """
        async with self.turn():
            voter = self.voter.learn(certificate)
            if voter != self.voter and self._is_certified(certificate):
                await self.hold(certificate, peer)
                await self.record(voter)

    def _is_certified(self, certificate: Certificate) -> bool:
        """Whether a quorum has signed.

        In an open course, a node that has missed rounds cannot know who has voted since, and believes the signers.
        """
        if self.is_open and (certificate.round > self.voter.rounds or not self.named):
            return is_certified(certificate, certificate.signatures, 1, self.signer.verifies)
        ids = self.named or {member.id for seat in self._first if (member := self.node.members.at(seat)) is not None}
        return is_certified(certificate, ids, self.quorum, self.signer.verifies)

    def _others(self) -> list[int]:
        return [seat for seat in (seated(self.node) if self.is_open else self._first) if seat != self.seat]
