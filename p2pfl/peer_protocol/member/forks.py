"""Finds the members whose results contradict this member's, as after most sites have restored a backup.

The consensus assumes that no voter forgets, so it cannot see such a *fork*. It usually mends one anyway, since a member
takes any later round that its voters have signed. That fails if the other side ends first, or needs this member to go
on, or has changed its voters so that its signatures prove nothing here. The smaller side then stops.
"""

import asyncio
import math
from dataclasses import dataclass

from p2pfl.errors import CourseError, P2pflError, RequestOutdated
from p2pfl.journal.certificate import Certificate
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.lineage import Lineage, Stamp, is_replaced, stamp_of
from p2pfl.text import some
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["CommittedPast", "ComparePasts", "ForkWatch", "RunForked"]

_ASKING_SECONDS = 5.0  # between two questions to a member; catching up mostly takes less
_STANDSTILL_SECONDS = 600.0  # as long as a lost host is waited for, whose return may mend the fork


@dataclass(frozen=True, slots=True)
class CommittedPast:
    """Describes how a member has come to its committed state."""

    commits: int = 0
    """The rounds of the consensus. Unlike `version`, they include changes of the members."""
    version: int = 0
    stamps: tuple[tuple[int, int], ...] = ()
    """The lineage, in plain tuples for the wire."""
    state: str = ""
    """The hash of the state."""
    unproven_rounds: int = 0
    """See `Consensus.unproven_rounds`. Only this shows a fork in which one side has just changed its voters."""

    @property
    def lineage(self) -> Lineage:
        return tuple(Stamp(version, name) for version, name in self.stamps)

    def contradicts(self, other: CommittedPast) -> bool:
        """Whether neither can have led to the other."""
        if not self.commits or not other.commits:
            return False
        if self.commits == other.commits:
            return self.state != other.state
        earlier, later = sorted((self, other), key=lambda past: past.commits)
        if earlier.version > later.version or earlier.unproven_rounds == later.commits:
            return True
        return is_replaced(later.lineage, stamp_of(earlier.lineage, earlier.version))


class PastAnswer(Message, tag="group/past", reveals=Reveals.DIGESTS):
    """The answer to ComparePasts."""

    past: CommittedPast
    certificate: Certificate | None = None
    """That of the last round, for a leader that lacks it."""


class ComparePasts(Request[PastAnswer], tag="group/compare", reveals=Reveals.DIGESTS, task="describe its results"):
    """Tells a member the sender's past, and asks for its own."""

    past: CommittedPast


@dataclass(frozen=True, slots=True)
class RunForked(Trouble):
    """Another member's results contradict this member's."""

    host: str

    def __str__(self) -> str:
        return (
            f"WARNING: {self.host} has other results of this run than this site, as happens when most sites restore a "
            "backup. Unless one side can take over the other's results, the smaller side stops"
        )


class ForkWatch:
    """The role that compares this member's past with that of each member that links to it."""

    def __init__(self, node: Node, commits: Commits, run: str) -> None:
        """`run`: the words for the run in an error, with its folder."""
        self._node = node
        self._commits = commits
        self._run = run
        self._clock = asyncio.get_running_loop().time
        self._own = CommittedPast()
        self._pasts: dict[Peer, CommittedPast] = {}  # the last answers
        self._rivals: set[Peer] = set()  # the members whose answers contradict `_own`
        self._links: dict[Peer, object] = {}  # those for which a comparison has begun
        self._comparisons: dict[Peer, asyncio.Task[None]] = {}
        self._relations = -1  # see Node.relations
        self._stuck_since = math.inf  # outnumbered, and without a new result on either side

    @property
    def is_outnumbered(self) -> bool:
        """Whether at least half of the members have another past. So one that lies cannot stop two others."""
        if not self._rivals:
            return False
        allies = set(self._commits.consensus.members()) - self._rivals
        return len(self._rivals) > len(allies)

    @property
    def difference(self) -> str:
        """Words for the fork."""
        names = some(sorted(peer.name for peer in self._rivals))
        return f"the results of {self._run} contradict those of {names}, as after most sites have restored a backup"

    @ComparePasts.handler
    async def tell_past(self, request: ComparePasts, peer: Peer) -> PastAnswer:
        consensus = self._commits.consensus
        await consensus.asker(peer)
        if not self._commits.is_current:
            raise RequestOutdated("this site is loading the state of the run")
        self._update_own()
        # A rival may have changed sides, and end before it is asked again.
        if peer in self._rivals or request.past.contradicts(self._own):
            self._note(peer, request.past)
        if consensus.is_leader(peer) and request.past.commits < self._own.commits:
            return PastAnswer(self._own, consensus.committed)
        return PastAnswer(self._own)

    async def watch(self) -> None:
        """Compare until this is cancelled. Raises CourseError if this member is outnumbered, and nobody gets on."""
        try:
            while True:
                looked = self._node.changes  # `Commits.catch_up` notifies of a state, and `_find_rivals` of rivals
                self._update_own()
                self._begin_comparisons()
                self._stuck_since = min(self._stuck_since, self._clock()) if self.is_outnumbered else math.inf
                deadline = self._stuck_since + _STANDSTILL_SECONDS
                if self._clock() >= deadline:
                    raise CourseError(
                        f"{self.difference}; to take their results, restore that backup here too, or move this folder "
                        "away, and start all sites that have ended again"
                    )
                await change_by(self._node, looked, deadline)
        finally:
            for task in self._comparisons.values():
                task.cancel()

    def _update_own(self) -> None:
        consensus = self._commits.consensus
        if consensus.committed is None or not self._commits.is_current:
            return
        before = self._own
        commits = consensus.voter.rounds
        if commits == before.commits and consensus.unproven_rounds == before.unproven_rounds:
            return
        state = self._commits.state
        stamps = tuple((each.version, each.name) for each in state.lineage)
        self._own = CommittedPast(commits, state.version, stamps, consensus.committed.state, consensus.unproven_rounds)
        # If this member may have changed sides, or found another one, it compares with all again.
        if self._rivals or self._own.unproven_rounds or self._own.contradicts(before):
            self._links.clear()
            self._relations = -1
        if state.version != before.version:
            self._stuck_since = math.inf
            # Rivals that have finished and left count only until this side shows that it can go on without them.
            self._pasts = {peer: past for peer, past in self._pasts.items() if peer.connected}
        self._find_rivals()

    def _begin_comparisons(self) -> None:
        if self._relations == self._node.relations or not self._commits.is_current:
            return
        self._relations = self._node.relations
        links: dict[Peer, object] = {peer: peer.active for peer in self._commits.consensus.members()}
        self._comparisons = {peer: task for peer, task in self._comparisons.items() if not task.done()}
        for peer, link in links.items():
            if link is self._links.get(peer) or not self._own.version:  # a new run has nothing to contradict
                continue
            if peer in self._comparisons:
                self._comparisons[peer].cancel()
            self._comparisons[peer] = self._node.spawn(self._compare(peer))
        self._links = links

    async def _compare(self, peer: Peer) -> None:
        """Ask until both have had the same state. A member that is only behind so far may yet take another way."""
        while peer in self._links:
            first = self._own.commits
            try:
                past = await self._ask(peer)
            except P2pflError:
                await asyncio.sleep(_ASKING_SECONDS)
                continue
            await asyncio.sleep(_ASKING_SECONDS)
            if peer not in self._rivals and first <= past.commits <= self._own.commits:
                self._pasts.pop(peer, None)
                return

    async def _ask(self, peer: Peer) -> CommittedPast:
        """A restored leader takes the rounds that it merely lacks. It would otherwise wait for their holder's call."""
        answer = await peer.ask(ComparePasts(self._own))
        self._note(peer, answer.past)
        if answer.certificate is not None and peer not in self._rivals:
            await self._commits.consensus.learn(answer.certificate, peer)
        return answer.past

    def _note(self, peer: Peer, past: CommittedPast) -> None:
        before = self._pasts.get(peer)
        if self.is_outnumbered and before is not None and before.version != past.version:
            self._stuck_since = self._clock()
        self._pasts[peer] = past
        self._find_rivals()

    def _find_rivals(self) -> None:
        # Members with the same round are on one side, even if only their leader has tried this member's certificate.
        rounds = {(past.commits, past.state) for past in self._pasts.values() if past.contradicts(self._own)}
        rivals = {peer for peer, past in self._pasts.items() if (past.commits, past.state) in rounds}
        if rivals == self._rivals:
            return
        if not self._rivals:
            self._node.emit(RunForked(min(peer.name for peer in rivals)))
        self._rivals = rivals
        self._node.notify_change()
