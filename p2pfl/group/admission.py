"""Gets a node its seat in a group: the one that it has stored, the founder's, or a new one from the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from p2pfl.errors import ConfigError, LinkError, RemoteError
from p2pfl.group.agreement.driver import ConsensusDriver, Deposed
from p2pfl.group.agreement.founding import SETTLE_SECONDS, Founding
from p2pfl.group.agreement.host_list import HostList
from p2pfl.group.agreement.voter_chain import chained_name
from p2pfl.group.calls.commits import FOUNDER
from p2pfl.journal.disk import Disk
from p2pfl.journal.journal import Journal
from p2pfl.node.deadlines import change_by, wait_while
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Admit", "Admitted", "Admitter", "GroupSeat"]

_SEAT = "seat"  # in the journal
_RETRY_SECONDS = 0.5
_ANSWER_SECONDS = 30.0
_ELECTION_SECONDS = 30.0  # for a run that exists to find a leader, before the others found a new one


class GroupSeat(NamedTuple):
    """A node's place in a run."""

    run: str
    seat: int
    founder: str
    """The id with which the chain of voters begins."""


class Admitted(Message, tag="group/admitted", reveals=Reveals.NODE):
    """The answer to Admit. Only the leader gives a seat, and the others name the leader if they know one."""

    masked: bool
    run: str = ""
    seat: int | None = None
    leader: str = ""
    founder: str = ""


class Admit(Request[Admitted], tag="group/admit", reveals=Reveals.NODE):
    """Asks for a new seat. The sender has no votes, or has forgotten them."""

    masked: bool


class Admitter:
    """The role that finds this node's seat, and then admits others."""

    def __init__(self, hosts: HostList, disk: Disk | None, *, is_masked: bool) -> None:
        self.consensus: ConsensusDriver | None = None
        """Set it once this node has its seat."""
        self._hosts = hosts
        self._node = hosts.node
        self._disk = disk
        self._is_masked = is_masked
        self._run = ""
        self._founder = ""
        self._leader_seen = -float("inf")  # when a peer last named a leader, on the event loop's clock

    async def take_seat(self) -> GroupSeat:
        """Wait for a seat, and store it. Raises ConfigError and JournalError."""
        journal = None if self._disk is None else Journal(self._disk, run="")
        if journal is None or (seat := self._stored(journal)) is None:
            seat = await self._new_seat()
            if journal is not None:
                await journal.keep(_SEAT, {**seat._asdict(), "id": self._node.id, "masked": int(self._is_masked)})
        self._run = seat.run
        self._founder = seat.founder
        self._node.members.reserve({FOUNDER: seat.founder})
        return seat

    def _stored(self, journal: Journal) -> GroupSeat | None:
        if (kept := journal.intact(_SEAT)) is None:
            return None
        if kept["id"] != self._node.id:
            raise ConfigError(
                f"folder belongs to the node {str(kept['id'])[:10]}; give this node that identity, or another folder"
            )
        self._check_masked(bool(kept["masked"]), "the group in folder")
        return GroupSeat(str(kept["run"]), int(kept["seat"]), str(kept["founder"]))

    def _check_masked(self, theirs: bool, whose: str) -> None:
        if theirs != self._is_masked:
            raise ConfigError(f"masked is {self._is_masked}, but {whose} has masked={theirs}; give all the same")

    async def _new_seat(self) -> GroupSeat:
        settings = {"masked": str(self._is_masked)}
        founding = Founding(self._hosts, settings, self._disk or _NoDisk(), remedy="start again with an empty folder")
        self._node.add(founding)
        joining = asyncio.create_task(self._join())
        winning = asyncio.create_task(self._found(founding))
        try:
            await asyncio.wait((joining, winning), return_when=asyncio.FIRST_COMPLETED)
        finally:
            joining.cancel()
            winning.cancel()
            await asyncio.wait((joining, winning))
        errors = [error for task in (joining, winning) if not task.cancelled() and (error := task.exception())]
        if founding.has_won:
            return GroupSeat(chained_name(), FOUNDER, self._node.id)
        if errors:
            raise errors[0]
        founding.retire()
        return joining.result()

    async def _found(self, founding: Founding) -> None:
        """Vote for a founder, but not while a run that lives could admit this node."""
        clock = asyncio.get_running_loop().time
        await wait_while(self._node, lambda: not self._knows_all_hosts(), SETTLE_SECONDS)
        if self._peers_in_runs():
            self._leader_seen = clock()
        with self._node.waiting("the leader of the group to admit this node"):
            while clock() < (end := self._leader_seen + _ELECTION_SECONDS):
                await change_by(self._node, self._node.changes, end)
        await founding.win(unlisted=self._why_unlisted())

    def _why_unlisted(self) -> str:
        if not self._hosts.addresses:
            return "a member of the group at the relays"
        listed = f"a group at {', '.join(self._hosts.addresses)} to admit this node"
        if not self._node.addresses:
            return f"{listed}; if it is one of these hosts, pass listen with its port"
        return f"{listed}, which has answered at none of these addresses"

    def _knows_all_hosts(self) -> bool:
        return 1 + sum(self._node.members.get(peer.id) is not None for peer in self._hosts.linked) >= self._hosts.size

    def _peers_in_runs(self) -> list[Peer]:
        members = self._node.members
        return [peer for peer in self._node.peers if (record := members.get(peer.id)) and record.seat is not None]

    async def _join(self) -> GroupSeat:
        node = self._node
        while True:
            looked = node.changes
            for peer in self._peers_in_runs():
                with suppress(LinkError, RemoteError, TimeoutError):
                    if (seat := await self._ask(peer)) is not None:
                        return seat
            await change_by(node, looked, asyncio.get_running_loop().time() + _RETRY_SECONDS)

    async def _ask(self, peer: Peer) -> GroupSeat | None:
        async with asyncio.timeout(_ANSWER_SECONDS):
            answer = await peer.ask(Admit(self._is_masked))
        self._check_masked(answer.masked, peer.label)
        if answer.seat is not None:
            return GroupSeat(answer.run, answer.seat, answer.founder)
        if (leader := self._node.members.get(answer.leader)) is not None:
            self._leader_seen = asyncio.get_running_loop().time()
            self._node.dialler.want_peer(leader)
        return None

    @Admit.handler
    async def admit(self, request: Admit, peer: Peer) -> Admitted:
        consensus = self.consensus
        if consensus is None or request.masked != self._is_masked:
            return Admitted(self._is_masked)
        if consensus.leads:
            with suppress(Deposed):
                return Admitted(self._is_masked, self._run, await consensus.admit(peer.id), founder=self._founder)
        lead = consensus.leadership
        leader = None if lead is None else self._node.members.at(lead.seat)
        return Admitted(self._is_masked, leader="" if leader is None else leader.id)


class _NoDisk:
    """For a node that is a new member after each restart, and so need not remember its vote for a founder."""

    async def write(self, name: str, *content: bytes | memoryview) -> None:
        pass

    async def overwrite(self, name: str, *content: bytes | memoryview, durable: bool = True) -> None:
        pass

    def read(self, name: str) -> None:
        return None

    def names(self) -> Iterable[str]:
        return ()

    async def delete(self, name: str) -> None:
        pass
