"""Fetches the result of a voter's run from a member that has finished it, and has been started again since."""

import asyncio
from collections.abc import Callable

from p2pfl.consensus.actions import Claim
from p2pfl.consensus.archive import learn_last_round
from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.course.hosting.voters.archive import AskRun
from p2pfl.course.hosting.voters.stored_runs import GrantedSeat, genuine_seats, stored_seats
from p2pfl.errors import LinkError, P2pflError, RemoteProtocolError, RemoteUnready, UnknownRequest
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer

__all__ = ["MissedEnd"]

_RETRY_SECONDS = 2.0
_ANSWER_SECONDS = 10.0


class MissedEnd:
    """Asks each linked node that is not in this run whether it has finished it."""

    def __init__(self, node: Node, consensus: ConsensusDriver, journal: Journal, say: Callable[[str], None]) -> None:
        self._node = node
        self._consensus = consensus
        self._journal = journal
        self._say = say
        self._asked: dict[str, int] = {}  # the version of each linked node's record when it answered
        self._failures: set[str] = set()

    async def watch(self) -> None:
        """Go on until this is cancelled."""
        node = self._node
        await self._consensus.begun()
        while True:
            looked = node.changes
            records = {peer: member for peer in node.peers if (member := node.members.get(peer.id)) is not None}
            outsiders = {peer: each.version for peer, each in records.items() if each.run != self._journal.run}
            self._asked = {peer.id: self._asked[peer.id] for peer in outsiders if peer.id in self._asked}
            due = {peer: version for peer, version in outsiders.items() if self._asked.get(peer.id) != version}
            for peer, version in due.items():
                if await self._ask(peer):
                    self._asked[peer.id] = version
            if due:
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                await node.change(looked)

    async def _ask(self, peer: Peer) -> bool:
        """Learn the last round from a peer that has it. False: it is worth asking again."""
        try:
            async with asyncio.timeout(_ANSWER_SECONDS):
                standing = await peer.ask(AskRun(self._journal.run))
            if standing.has_ended and standing.has_rounds:
                await self._learn(peer, standing.seats)
        except TimeoutError:
            return False
        except UnknownRequest:  # it has never had an elected run
            pass
        except P2pflError as error:
            will_pass = isinstance(error, LinkError | RemoteUnready) and not isinstance(error, RemoteProtocolError)
            if not will_pass and peer.id not in self._failures:
                self._failures.add(peer.id)
                self._say(f"WARNING: the result of this run cannot be taken from {peer.name}: {error}")
            return False
        return True

    async def _learn(self, peer: Peer, seats: tuple[GrantedSeat, ...]) -> None:
        known = self._consensus.voter.rounds
        await learn_last_round(self._consensus, peer, self._journal.run, self._voters(seats))
        if self._consensus.voter.rounds > known:
            self._say(f"{peer.name} has finished this run; this node has fetched the result")

    def _voters(self, told: tuple[GrantedSeat, ...]) -> list[Claim]:
        """The voters of a closed course, by the hub's signatures. They may all be gone."""
        grant, signer = self._node.members.own.grant, self._node.transport.signer
        if grant is None or signer is None:
            return []
        seats = (*stored_seats(self._journal), *told)
        genuine = genuine_seats(seats, self._journal.run, grant.registrar, signer.verifies)
        return [Claim(each.holder, each.seat) for each in genuine]
