"""The members of a run as a node's table and links show them, in the terms of the consensus."""

from collections.abc import Collection
from typing import NamedTuple

from p2pfl.consensus.actions import NO_SEAT, Claim
from p2pfl.consensus.consensus import Consensus
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seated

__all__ = ["MemberView", "SeenMembers"]

_FOUNDER = 0


class SeenMembers(NamedTuple):
    """The arguments of `Consensus.connect`."""

    linked: list[Claim]
    known: list[Claim]


class MemberView:
    """Reads the table again only after a change of links or seats, since that takes time for each member."""

    def __init__(self, machine: Consensus) -> None:
        self.other_seats: list[int] = []
        """The seats of the other members, at the last look."""
        self._machine = machine
        self._looked = -1  # the node's count of changes at the last look
        self._former_voters: Collection[Claim] = ()
        self._peers: list[Peer] = []
        self._peers_of: tuple[int, list[Claim]] = (-1, [])  # the node's relations and the members at that time

    def peers(self, node: Node) -> list[Peer]:
        """The peers of the machine's linked members. Several waits ask for them after each change at the node."""
        members = self._machine.members
        if self._peers_of != (node.relations, members):
            self._peers_of = node.relations, members
            self._peers = [node.peer(member.id) for member in members]
        return list(self._peers)

    def recall(self, voters: Collection[Claim]) -> None:
        """Count these voters as known, even while nobody claims their seats."""
        self._former_voters = voters
        self._looked = -1

    def look(self, node: Node) -> SeenMembers | None:
        """The other members; None if nothing has changed since the last look."""
        machine = self._machine
        may_change_quietly = machine.is_open and (node.members.is_open or node.members.is_shared)
        changes = node.changes if may_change_quietly else node.relations
        if self._looked == changes:
            return None
        self._looked = changes
        seats = seated(node) if machine.is_open else machine.voters
        self.other_seats = [seat for seat in seats if seat != machine.seat]
        records = {seat: node.members.at(seat) for seat in self.other_seats}
        known = [Claim(record.id, seat) for seat, record in records.items() if record is not None]
        linked = [member for member in known if node.at(member.seat) is not None]
        if machine.seat == NO_SEAT:  # members take any request of a node without a seat for a breach of the protocol
            linked = []
        known += (voter for voter in self._former_voters if voter.seat in records and records[voter.seat] is None)
        if machine.is_open and (founder := node.members.reserved.get(_FOUNDER)) not in (None, node.id):
            known.append(Claim(founder, _FOUNDER))  # the chain of voters begins with it, even if it is long gone
        return SeenMembers(linked, known)
