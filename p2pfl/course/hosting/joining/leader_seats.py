"""The seats of an open course with an elected leader. A newcomer asks any member, and only the leader gives one.

The newcomer gets its seat at once, because a round may be waiting for it. The next certificate records the seat.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.voter import VOTE
from p2pfl.course.hosting.joining.seats import Join, SeatAllocator, SeatAnswer
from p2pfl.errors import CourseError, LinkError, RemoteError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals

__all__ = ["GiveSeat", "LeaderSeats"]

_AUTHOR_SEAT = 0
_RETRY_SECONDS = 0.5


class GiveSeat(Request[SeatAnswer], reveals=Reveals.NODE):
    """A member asks the leader for a newcomer's seat. The answer is empty if the receiver does not lead."""

    newcomer: str
    wanted: int | None


@dataclass
class LeaderSeats(SeatAllocator):
    """Passes a newcomer's request on to the leader, to which the newcomer may have no link.

    Before its consensus runs, the author gives the seats. It is the only voter then, and the first leader.
    """

    author: str = field(kw_only=True)
    parts: Sequence[int] = field(kw_only=True)  # see OpenSeats

    def __post_init__(self) -> None:
        super().__post_init__()
        self.members.reserve({_AUTHOR_SEAT: self.author})

    @Join.handler
    async def join(self, request: Join, peer: Peer) -> SeatAnswer:
        if objection := self._objection(request):
            return SeatAnswer(None, objection)
        answer = await self._ask_leader(peer.node, GiveSeat(peer.id, request.seat))
        if answer.seat is not None:
            self.record(answer.seat, request.train)
        return answer

    async def _ask_leader(self, node: Node, request: GiveSeat) -> SeatAnswer:
        with node.waiting("a leader, to give a newcomer its seat"):
            while True:
                looked = node.changes
                answer = await self._give(node, request)
                if _is_empty(answer) and (leader := _leader(node)) is not None:
                    with suppress(LinkError, RemoteError):
                        answer = await leader.ask(request)
                if not _is_empty(answer):
                    return answer
                await change_by(node, looked, asyncio.get_running_loop().time() + _RETRY_SECONDS)

    @GiveSeat.handler
    async def give(self, request: GiveSeat, peer: Peer) -> SeatAnswer:
        if peer.seat is None:
            return SeatAnswer(None)
        return await self._give(peer.node, request)

    def _has_saved_rounds(self) -> bool:
        """The vote comes first: it is small, and a power failure may take the files of rounds."""
        if self.journal is None:
            return False
        vote = self.journal.kept(VOTE) or {}
        return bool(vote.get("committed")) or self.journal.last() is not None

    async def _give(self, node: Node, request: GiveSeat) -> SeatAnswer:
        consensus = _consensus(node)
        leads = consensus is not None and consensus.leads
        has_committed = consensus is not None and consensus.committed is not None
        is_founding = self.own_seat == _AUTHOR_SEAT and not has_committed and not self._has_saved_rounds()
        if not leads and not is_founding:
            return SeatAnswer(None)
        if request.wanted is not None and not 0 <= request.wanted < self.n:
            return SeatAnswer(None, f"--seat is {request.wanted}; the course has seats 0 to {self.n - 1}")
        if is_founding and (had := self.seat_of(request.newcomer)) is not None:  # it cannot have voted yet
            return SeatAnswer(had)
        choose = partial(self._choose, node, request.wanted)
        try:
            seat = consensus.give_seat(request.newcomer, choose) if consensus and leads else choose(1, ())
        except CourseError as error:
            return SeatAnswer(None, str(error))
        self._holders[seat] = request.newcomer
        await self._save()  # the first leader goes on in its term after a restart
        return SeatAnswer(seat)

    def _choose(self, node: Node, wanted: int | None, first: int, taken: Collection[int]) -> int:
        """The wanted seat, or a free one with the part of a common data set that the fewest linked nodes have.

        Among such parts, one comes first that has had the fewest nodes: after a restart, not all are linked yet.
        """
        used = {*taken, *self._holders, *self.members.reserved}
        if wanted in used:
            raise CourseError(f"seat {wanted} is taken; leave --seat out to get a free one")
        if wanted is not None:
            return wanted
        starting = (seat for seat, holder in self._holders.items() if seat != self.own_seat and self.linked(holder))
        here = {self.own_seat, *starting, *(peer.seat for peer in node.peers)}
        shared = Counter(self.parts.index(seat) for seat in here if seat in self.parts)
        given = Counter(self.parts.index(seat) for seat in used if seat in self.parts)
        free = islice((seat for seat in count(first) if seat not in used), len(self.parts))
        return min(free, key=lambda seat: (shared[self.parts.index(seat)], given[self.parts.index(seat)]))


def _is_empty(answer: SeatAnswer) -> bool:
    return answer.seat is None and not answer.refusal


def _consensus(node: Node) -> ConsensusDriver | None:
    """None while the node still prepares its roles."""
    return next((role for role in node.roles if isinstance(role, ConsensusDriver)), None)


def _leader(node: Node) -> Peer | None:
    """The linked leader. A member that knows none tries the author, which may still be founding the run."""
    consensus = _consensus(node)
    leadership = None if consensus is None else consensus.leadership
    return node.at(_AUTHOR_SEAT if leadership is None else leadership.seat)
