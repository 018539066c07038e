"""Members that are gone. Those that leave in order say so, and give up their votes."""

import asyncio
from collections.abc import Callable, Collection, Mapping

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.ending import Conclude, Concluded
from p2pfl.consensus.host_list import HostList
from p2pfl.consensus.quorums import majority
from p2pfl.consensus.seating import MOST_SEATS
from p2pfl.node.naming import short_address
from p2pfl.node.peer import Peer

__all__ = ["Departures"]


class Departures:
    """The role that knows who has left, who is missing, and who has yet to come."""

    def __init__(self, hosts: HostList, consensus: ConsensusDriver, fewest: int, addresses: Mapping[str, str]) -> None:
        """`fewest`: the members that any step needs. `addresses`: those of the members before a restart, by id."""
        self.addresses = dict(addresses)
        """The last known address of each member, by id."""
        self.can_be_mended = True
        """Whether a user may bring back a member whose program has ended, or mend a lack of weights. In a job, nobody
        can: such a member is not waited for, and it stays linked and keeps its vote until all have ended."""
        self._hosts = hosts
        self._node = hosts.node
        self._consensus = consensus
        self._fewest = fewest
        self._leaving: set[str] = set()  # they have said so, and are still linked
        self._gone: set[str] = set()
        self._began = asyncio.get_running_loop().time()
        self._relations = -1  # see Node.relations
        self._present: set[str] = set()  # as of the last look
        self._indexed: set[str] = set()  # the missing ones that had an index when they were lost
        self._missing_since: dict[str, float] = {}  # by id, on the event loop's clock

    @Conclude.handler
    async def conclude(self, request: Conclude, peer: Peer) -> Concluded:
        """Learn the last round that a member knows, before it leaves."""
        await self._consensus.asker(peer)
        await self._consensus.learn(request.certificate, peer)
        self._leaving.add(peer.id)
        self._node.notify_change()
        return Concluded()

    def note_missed_goodbyes(self, peer_ids: Collection[str]) -> None:
        """Record that these members have left while this one was away."""
        self._gone |= set(peer_ids) - {self._node.id}
        self.look()
        self._node.notify_change()

    def look(self) -> None:
        """Notice who has gone, and who is back. Call it after each change at the node."""
        if self._leaving or self._gone:
            linked = self._linked
            self._gone = self.left.intersection(self._consensus.seats) - linked
            self._leaving &= linked
        if self._relations != self._node.relations:
            self._relations = self._node.relations
            self._note_links()

    def _note_links(self) -> None:
        present = self._linked | {self._node.id}
        if present == self._present:
            return
        lost = dict.fromkeys(self._present - present, asyncio.get_running_loop().time())
        unlinked = self._consensus.seats.keys() - present
        self._missing_since = {each: time for each, time in (self._missing_since | lost).items() if each in unlinked}
        self._indexed = unlinked & {*self._indexed, *filter(self._has_index, lost)}
        self._present = present
        self.addresses |= {each: address for each in present if (address := self._node.members.address_of(each))}
        if len(self.addresses) > MOST_SEATS:
            self.addresses = {each: self.addresses[each] for each in self.addresses.keys() & (present | unlinked)}

    def missing(self, is_in_step: Callable[[str], bool]) -> dict[str, float]:
        """The ids of the members without a link that may return, each with the time since when.

        One that this process has never met counts only if it `is_in_step`. One whose address now belongs to a later
        member has restarted without its folder.
        """
        self._note_links()
        unlinked = [each for each in self._consensus.seats if each not in self._present]
        expected = [each for each in unlinked if each in self._missing_since or is_in_step(each)]
        return {each: self._missing_since.get(each, self._began) for each in expected if not self.is_replaced(each)}

    def unreached_since(self, peer_id: str | None) -> float | None:
        """See HostPresence."""
        self.look()
        return None if peer_id in self._present else self._missing_since.get(peer_id or "", self._began)

    def _has_index(self, peer_id: str) -> bool:
        return self._node.members.index_of(peer_id) is not None

    def is_replaced(self, peer_id: str) -> bool:
        """Whether a member has no link, and a later one has its index or its address."""
        self._note_links()
        if peer_id in self._present:
            return False
        if peer_id in self._indexed and not self._has_index(peer_id):
            return True
        seats = self._consensus.seats
        later = (each for each in self._present if seats.get(each, -1) > seats[peer_id])
        return any(self._addresses_of(each) & self._addresses_of(peer_id) for each in later)

    def _addresses_of(self, peer_id: str) -> set[str]:
        record = self._node.members.get(peer_id)
        announced = () if record is None else record.addresses[:1]
        return {*map(short_address, announced), self.addresses.get(peer_id, peer_id)}

    def listed_members(self, identified: Collection[str]) -> set[str]:
        """The ids of the members that are listed hosts, also of dead ones. `identified`: see `HostCensus.ids`."""
        members = {each for each in self._consensus.seats if not self.is_replaced(each)}
        if len(members) <= self._hosts.size:  # a host that only dials never answers at its listed address
            return members
        addresses = set(map(short_address, self._hosts.addresses))
        return {each for each in members if each in identified or self.addresses.get(each) in addresses}

    @property
    def to_come(self) -> int:
        """The number of listed hosts that have never had a seat."""
        return max(0, self._hosts.size - len(self._consensus.seats))

    @property
    def expects_unlisted(self) -> bool:
        """Whether the list only names a place to meet, so that nobody knows how many members will come."""
        return self._hosts.size <= 1

    def may_others_come(self, *, is_first_step: bool) -> bool:
        """Whether a site is missing that has not left, or before the first step any unlisted one may be."""
        unlinked = self._consensus.seats.keys() - self._linked - self.left - {self._node.id}
        return bool(unlinked or self.to_come) or (self.expects_unlisted and is_first_step)

    def note_return(self, peer_id: str) -> None:
        """Record that a member takes part again. It may have been too quick for `look`."""
        self._leaving.discard(peer_id)

    @property
    def left(self) -> set[str]:
        """The ids of those that have said that they leave."""
        return self._leaving | self._gone

    def leaves_too_few(self, absent: Collection[str]) -> bool:
        """Whether no step can be made without these members. Dead voters count, since they may return."""
        voters = self.voters
        members = voters | self._linked | {self._node.id}
        return not members.isdisjoint(absent) and len(members.difference(absent)) + self.to_come < self._fewest

    @property
    def is_deserted(self) -> bool:
        """Whether this member has no leader, and so many have left that the group cannot go on."""
        left = self.left
        if not left or self._consensus.leadership is not None:
            return False
        voters = self.voters
        return self.leaves_too_few(left) or len(voters - left) < majority(len(voters))

    @property
    def can_give_up_vote(self) -> bool:
        """Whether this member has a vote that the leader would take from it, for the sake of those that stay."""
        voters = self.voters
        staying = self._linked - self.left
        if self._node.id not in voters or not staying or self._consensus.lacks_quorum:
            return False
        return len(voters | staying) > self._fewest

    @property
    def _linked(self) -> set[str]:
        return {peer.id for peer in self._consensus.members()}

    @property
    def voters(self) -> set[str]:
        """Their ids."""
        voters = self._consensus.voters
        return {peer_id for peer_id, seat in self._consensus.seats.items() if seat in voters}
