"""Tells all hosts what to do if a run cannot begin because too many of them have no open port."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from p2pfl.consensus.host_list import HostList
from p2pfl.errors import LinkError, RemoteError
from p2pfl.node.events import Trouble
from p2pfl.node.naming import short_address
from p2pfl.node.peer import Peer
from p2pfl.text import joined
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ClosedPorts", "NoteUncounted", "PortsClosed", "UncountedNoted"]

_DIAL_BACK_SECONDS = 15.0  # a host that dials in is dialled back at once, so an open port has answered by then


class UncountedNoted(Message, tag="founding/uncounted-noted", reveals=Reveals.NOTHING):
    """The answer to NoteUncounted."""


class NoteUncounted(Request[UncountedNoted], tag="founding/uncounted", reveals=Reveals.NOTHING):
    """The sender lacks votes for a new run, and cannot count the receiver's. A host cannot test its own firewall."""


@dataclass(frozen=True, slots=True)
class PortsClosed(Trouble):
    """Enough hosts are linked for a new run, but too few have answered at their listed addresses."""

    cause: str
    hosts: int
    id_command: str

    def __str__(self) -> str:
        return (
            f"WARNING: the run cannot begin, since too few hosts in --peers have an open port: {self.cause}. Open "
            f"the ports, or list the hosts by id: on each host, {self.id_command}, and start all again with exactly "
            f"these {self.hosts} ids in --allow (or in P2PFL_ALLOW, for a script)"
        )


class ClosedPorts:
    """The role that warns of closed ports while its node has no run. It only advises, and changes no vote."""

    def __init__(self, hosts: HostList, id_command: str, *, is_unanimous: bool = False) -> None:
        """`id_command`: tells the user how to print a host's id. `is_unanimous`: see FounderVote."""
        self._hosts = hosts
        self._node = hosts.node
        self._id_command = id_command
        self._is_unanimous = is_unanimous
        self._has_warned = False

    async def watch(self) -> None:
        """Take this role on the node, and warn here and at the uncounted hosts, until this is cancelled."""
        node = self._node
        node.add(self)
        try:
            while True:
                while not self._uncounted():
                    await node.change()  # a new link ends this wait
                    await self._hosts.rest()
                await asyncio.sleep(_DIAL_BACK_SECONDS)
                for peer in self._uncounted():  # again and again, since a host may restart
                    self._warn(f"nothing answers at {joined(self._silent())}")
                    with suppress(LinkError, RemoteError, TimeoutError):  # the next pass asks it again
                        async with asyncio.timeout(_DIAL_BACK_SECONDS):
                            await peer.ask(NoteUncounted())
        finally:
            node.remove(self)

    @NoteUncounted.handler
    async def note(self, request: NoteUncounted, peer: Peer) -> UncountedNoted:
        if address := self._hosts.linked.get(peer):  # a stranger gives this host's user no advice
            self._warn(f"{short_address(address)} cannot dial this host")
        return UncountedNoted()

    def _uncounted(self) -> list[Peer]:
        """The linked nodes without a vote, if a new run lacks only their votes."""
        hosts = self._hosts
        voters = hosts.voters
        records = {peer: self._node.members.get(peer.id) for peer in self._node.peers if peer not in voters}
        uncounted = [peer for peer, record in records.items() if record is None or not record.run]
        lacking = (hosts.size if self._is_unanimous else hosts.majority) - 1 - len(voters)
        return uncounted if 0 < lacking <= len(uncounted) else []

    def _silent(self) -> list[str]:
        """The listed addresses of the hosts that this node has not found."""
        hosts = self._hosts
        found = {self._node.id, *(peer.id for peer in hosts.linked)}
        return [short_address(address) for address in hosts.addresses if hosts.id_at(address) not in found]

    def _warn(self, cause: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._node.emit(PortsClosed(cause, len(self._hosts.addresses), self._id_command))
