"""Gives a voter of a closed group its vote back, after it has lost the record of its votes.

Such a voter may have promised a term, or endorsed a round, and must not contradict that. So it abstains, and asks so
many others for their rounds that each quorum with it has one of them. It cannot have voted beyond the round after their
next. Once the others have committed a later round without it, all that it has endorsed is settled. That round's quorum
would have refused a lower term than any that was won with the forgotten promises. So the voter goes on in that term.

An open group needs none of this: it votes the voter out, and gives it a new seat.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.quorums import majority
from p2pfl.errors import LinkError, RemoteError
from p2pfl.journal.certificate import Certificate
from p2pfl.node.events import Event
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Readmission", "Readmitted"]

_RETRY_SECONDS = 1.0
_ANSWER_SECONDS = 10.0


class VoteRecord(Message, reveals=Reveals.DIGESTS):
    """The answer to ShowVotes. `accepted`: the endorsed certificate of the next round."""

    term: int
    rounds: int
    accepted: Certificate | None
    abstains: bool


class ShowVotes(Request[VoteRecord], reveals=Reveals.NOTHING):
    """The sender has lost the record of its votes, and asks for the receiver's."""


@dataclass(frozen=True, slots=True)
class Readmitted(Event):
    """This node votes again, from this round on. Rounds count from 1."""

    round: int

    def __str__(self) -> str:
        return f"this node votes again, from round {self.round}"


class Readmission:
    """The role of each voter in a closed group. One that abstains awaits `regain_vote`."""

    def __init__(self, consensus: ConsensusDriver) -> None:
        self._consensus = consensus

    @ShowVotes.handler
    async def show(self, request: ShowVotes, peer: Peer) -> VoteRecord:
        await self._consensus.asker(peer)
        voter = self._consensus.voter
        return VoteRecord(voter.term, voter.rounds, voter.accepted, voter.abstains)

    async def regain_vote(self, node: Node) -> None:
        """Return once this node votes. Raises JournalError if it cannot save that."""
        consensus = self._consensus
        await consensus.begun()
        if consensus.voter.abstains:
            await consensus.readmit(*await self._safe_vote(node))
            node.emit(Readmitted(consensus.voter.rounds + 1))

    async def _safe_vote(self, node: Node) -> tuple[int, Certificate | None]:
        """Wait until a term and an endorsement are known that contradict no forgotten vote."""
        consensus = self._consensus
        voters = consensus.voters
        if majority(len(voters)) == len(voters):  # the other voter is in each quorum, and remembers for both
            return consensus.voter.term, None
        records: dict[int, VoteRecord] = {}
        while True:
            looked = node.changes
            await self._ask_voters(records)
            intact = [record for record in records.values() if not record.abstains]
            meets_each_quorum = len(intact) > len(voters) - majority(len(voters))
            if meets_each_quorum or len(records) == len(voters) - 1:
                first = records.get(voters[0])
                if first is not None and not first.abstains and _is_first_round(records):
                    return 1, first.accepted  # nothing else can have been proposed
            last_unsettled = max((record.rounds + 1 for record in intact), default=0)
            committed = consensus.committed
            if meets_each_quorum and committed is not None and committed.round > last_unsettled:
                return committed.term, None
            await change_by(node, looked, asyncio.get_running_loop().time() + _RETRY_SECONDS)

    async def _ask_voters(self, records: dict[int, VoteRecord]) -> None:
        """Ask the linked voters that have not answered yet, or have abstained."""
        for peer in self._consensus.members():
            if (seat := peer.seat) is not None and (seat not in records or records[seat].abstains):
                with suppress(LinkError, RemoteError, TimeoutError):
                    async with asyncio.timeout(_ANSWER_SECONDS):
                        records[seat] = await peer.ask(ShowVotes())


def _is_first_round(records: Mapping[int, VoteRecord]) -> bool:
    return all((record.term, record.rounds) == (1, 0) for record in records.values())
