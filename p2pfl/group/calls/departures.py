"""Members that leave in order. They say so, and give up their votes, so that nobody waits for them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.ending import Conclude, Concluded
from p2pfl.consensus.quorums import majority
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer

__all__ = ["GRACE_SECONDS", "Departures", "Grace"]

GRACE_SECONDS = 60.0
"""The time for members that have left to come back, as in an upgrade, before the rest gives up."""


class Grace:
    """A period that runs while a condition holds without a break."""

    def __init__(self) -> None:
        self.end = math.inf
        """On the event loop's clock."""

    def is_over(self, holds: bool) -> bool:
        """Note whether the condition holds now."""
        now = asyncio.get_running_loop().time()
        self.end = min(self.end, now + GRACE_SECONDS) if holds else math.inf
        return now >= self.end


class Departures:
    """The role that knows who has left."""

    def __init__(self, node: Node, consensus: ConsensusDriver, fewest: int) -> None:
        """`fewest`: the members that any step needs."""
        self._node = node
        self._consensus = consensus
        self._fewest = fewest
        self._leaving: set[str] = set()  # they have said so, and are still linked
        self._gone: set[str] = set()

    @Conclude.handler
    async def conclude(self, request: Conclude, peer: Peer) -> Concluded:
        """Learn the last round that a member knows, before it leaves."""
        await self._consensus.asker(peer)
        await self._consensus.learn(request.certificate, peer)
        self._leaving.add(peer.id)
        self._node.notify_change()
        return Concluded()

    def look(self) -> None:
        """Notice who has gone, and who is back. Call it after each change at the node."""
        if self._leaving or self._gone:
            linked = self._linked
            self._gone = self.left.intersection(self._consensus.seats) - linked
            self._leaving &= linked

    def note_return(self, peer_id: str) -> None:
        """Record that a member takes part again. It may have been too quick for `look`."""
        self._leaving.discard(peer_id)

    @property
    def left(self) -> set[str]:
        """The ids of those that have said that they leave."""
        return self._leaving | self._gone

    def leaves_too_few(self, absent: Collection[str]) -> bool:
        """Whether no step can be made without these members. Dead voters count, since they may return."""
        voters = self._voters
        members = voters | self._linked | {self._node.id}
        return not members.isdisjoint(absent) and len(members.difference(absent)) < self._fewest

    @property
    def is_deserted(self) -> bool:
        """Whether this member has no leader, and so many have left that the group cannot go on."""
        left = self.left
        if not left or self._consensus.leadership is not None:
            return False
        voters = self._voters
        return self.leaves_too_few(left) or len(voters - left) < majority(len(voters))

    @property
    def can_give_up_vote(self) -> bool:
        """Whether this member has a vote that the leader would take from it, for the sake of those that stay."""
        voters = self._voters
        staying = self._linked - self.left
        if self._node.id not in voters or not staying or self._consensus.lacks_quorum:
            return False
        return len(voters | staying) > self._fewest

    @property
    def _linked(self) -> set[str]:
        return {peer.id for peer in self._consensus.members()}

    @property
    def _voters(self) -> set[str]:
        voters = self._consensus.voters
        return {peer_id for peer_id, seat in self._consensus.seats.items() if seat in voters}
