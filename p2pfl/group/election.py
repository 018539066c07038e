"""Decides who leads: follows the current server, and becomes a candidate when there is none and it is our turn.

A node considers the server lost when its link to it is lost. Voters that are still linked to the server
promise nothing to others, so a node with an unstable link cannot depose it. A server without a quorum of links
gives up by itself. Among nodes without a server, the one with the most committed rounds becomes a candidate first;
with equal rounds, it is the lowest seat. Each waits one second for the one before it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from random import Random

from p2pfl.errors import LinkError, P2pflError, RemoteError
from p2pfl.group.consensus import Candidacy
from p2pfl.group.events import LeaderElected
from p2pfl.group.messages import Consult, Follow, Leadership, Promised, Stand, VoterState
from p2pfl.group.voting import Voting
from p2pfl.journal.certificate import Certificate
from p2pfl.node.peer import Peer

__all__ = ["Election"]

log = logging.getLogger(__name__)

_TURN_SECONDS = 1.0  # time between the loss of a server and the first candidate, and between two candidates
_JITTER_SECONDS = 0.5  # random extra time, at most
_ANSWER_SECONDS = 2.0  # time to wait for promises
_MAX_TURN_SECONDS = 8.0  # a candidate that is refused repeatedly tries less and less often


class Election:
    """A voter's knowledge of the current server.

    It is never saved, so a restarted server must be elected again.
    """

    def __init__(self, voting: Voting) -> None:
        self.lead: Leadership | None = None
        self.pending: Certificate | None = None  # see ConsensusDriver.pending
        self.holders: tuple[int, ...] = ()  # the seats that have the model of `pending`
        self.electorate: frozenset[int] = frozenset()  # the voters of which a quorum has last backed this leader
        self.highest_term = 0  # the highest term that any voter has reported
        self._voting = voting
        self.rounds: dict[int, int] = {}  # by seat: the number of committed rounds in each member's last message
        self._since = 0.0  # when the candidates began to take turns, on the event loop's clock
        self._rng = Random(f"election/{voting.voter.run}/{voting.seat}")
        self._over = False

    @property
    def leads(self) -> bool:
        """Whether this node leads."""
        return self.lead is not None and self.lead.seat == self._voting.seat

    def leads_in(self, term: int) -> bool:
        """Whether this node leads in this term."""
        return self.lead == Leadership(term, self._voting.seat)

    def close(self) -> None:
        """End `run` and our leadership, because the course is over."""
        self._over = True
        if self._voting.entered:
            self.lose(self.lead)

    async def run(self) -> None:
        """Follow, lead, or look for a server, until the course is over."""
        voter = self._voting.voter
        if voter.term == 1 and voter.leader == self._voting.seat:
            self._begin_to_lead(1, voter.accepted, (voter.leader,))  # possibly proposed before a restart
        while not self._over:
            if self.lead is None:
                await self._seek()
            elif self.leads:
                await self._preside()
            else:
                await self._voting.change()

    async def _preside(self) -> None:
        """Lead as long as a quorum is linked. At the start, this also waits for the first links.

        A member that links hears of it at once. Its answer tells a restarted first leader if another has been elected.
        """
        backed, told = False, set(self._voting.members())
        while self.leads and not self._over:
            if new := (members := set(self._voting.members())) - told:
                self._voting.node.spawn(self.announce(new))
            told = members
            if backed and not self._voting.backed:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_TURN_SECONDS):
                        while not self._voting.backed:
                            await self._voting.change()
                if not self._voting.backed:
                    self.lose(self.lead)
            else:
                backed = self._voting.backed
                await self._voting.change()

    async def _seek(self) -> None:
        """Ask other voters for their state, and become a candidate when it is our turn."""
        loop, consulted, turn = asyncio.get_running_loop(), set[Peer](), _TURN_SECONDS
        self._since, jitter = loop.time(), self._rng.uniform(0, _JITTER_SECONDS)
        with self._voting.node.waiting("a server") as reword:
            while self.lead is None and not self._over:
                linked, members, votes = self._voting.linked(), self._voting.members(), self._voting.votes
                for peer in members:
                    if peer not in consulted:
                        self._voting.node.spawn(self._consult(peer))
                consulted = set(members)
                if not (self._voting.backed and votes):
                    needed = self._voting.quorum - votes - len(linked)
                    reword(f"{self._voting.absent(needed)}, to elect a server" if needed > 0 else "a server")
                    await self._voting.change()
                    self._since = loop.time()
                    continue
                reword("a server to be elected")
                due = self._since + (1 + self._rank(linked.values())) * turn + jitter
                if loop.time() < due:
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(due):
                            await self._voting.change()
                else:
                    await self._stand(linked)
                    turn = min(2 * turn, _MAX_TURN_SECONDS)
                    self._since, jitter = loop.time(), self._rng.uniform(0, _JITTER_SECONDS)

    def _rank(self, linked: Iterable[int]) -> int:
        """The number of these seats that are candidates before us.

        They have more committed rounds, or as many and a lower seat.
        """
        ours = (-self._voting.voter.rounds, self._voting.seat)
        return sum((-self.rounds.get(seat, 0), seat) < ours for seat in linked)

    async def _consult(self, peer: Peer) -> None:
        voter = self._voting.voter
        with suppress(LinkError, RemoteError):  # it is gone or has not started; in that case it will ask us
            self.note(await peer.ask(Consult(voter.term, voter.rounds)), peer)

    async def _stand(self, linked: Mapping[Peer, int]) -> None:
        """Try to lead in the next term.

        Our own promise comes last, because a useless promise would only raise the terms.
        """
        voter = self._voting.voter
        term = voter.next_term(self.highest_term)
        candidacy = Candidacy(term, voter.rounds, self._voting.quorum)
        asking = self._voting.node.ask_all(linked, Stand(term, voter.rounds))
        with suppress(TimeoutError):
            async with asyncio.timeout(_ANSWER_SECONDS), asking as answers:
                async for peer, answer in answers:
                    if answer.refusal is not None:
                        candidacy.refusals[linked[peer]] = answer.refusal
                    else:
                        candidacy.promises[linked[peer]] = answer.accepted
                    if candidacy.lacks <= 1:
                        break
        self.highest_term = max(self.highest_term, candidacy.highest_term)
        try:
            if candidacy.ahead is not None:
                seat, committed = candidacy.ahead
                await self._voting.learn(committed, next(peer for peer in linked if linked[peer] == seat))
            elif candidacy.lacks <= 1:
                await self._promise_own(candidacy)
        except P2pflError as error:
            log.warning("seat %d cannot lead in term %d: %s", self._voting.seat, term, error)

    async def _promise_own(self, candidacy: Candidacy) -> None:
        async with self._voting.turn():
            voter, refusal = self._voting.voter.stand(candidacy.term, self._voting.seat, candidacy.rounds)
            if self.lead is None and refusal is None:
                await self._voting.record(voter)
                candidacy.promises[self._voting.seat] = voter.accepted
                self._begin_to_lead(candidacy.term, candidacy.proposal, candidacy.holders)

    def _begin_to_lead(self, term: int, pending: Certificate | None, holders: tuple[int, ...]) -> None:
        self.pending, self.holders, self.electorate = pending, holders, frozenset(self._voting.seats)
        self._set_lead(Leadership(term, self._voting.seat))
        self._voting.node.spawn(self.announce(self._voting.members()))

    async def announce(self, peers: Iterable[Peer]) -> None:
        """Announce our leadership and the last committed round. Voters that are not reached will ask us."""
        if self.lead is None or not self.leads:
            return
        follow = Follow(self.lead.term, self._voting.voter.committed)
        async with self._voting.node.ask_all(peers, follow) as answers:
            async for peer, standing in answers:
                self.note(standing, peer)

    # -- messages of others ----------------------------------------------------------------------------------------

    def follow(self, term: int, peer: Peer, seat: int) -> None:
        """Accept the node in `seat` as the server of a term, until its link is lost or a higher term begins."""
        news = self.lead is None or term > self.lead.term
        if news and self._voting.voter.follows(term, seat):
            leadership = Leadership(term, seat)
            self._set_lead(leadership)
            self._voting.node.spawn(self._watch(peer, leadership))

    async def _watch(self, peer: Peer, leadership: Leadership) -> None:
        await peer.gone()
        self.lose(leadership)

    def _set_lead(self, leadership: Leadership) -> None:
        self.lead = leadership
        self._voting.node.emit(LeaderElected(leadership.term, leadership.seat))
        self._voting.node.notify_change()

    def lose(self, leadership: Leadership | None) -> None:
        """Forget this server, if it is still the current one."""
        if self.lead == leadership:
            self.lead = None
            self._voting.node.notify_change()

    def note(self, standing: VoterState, peer: Peer) -> None:
        """Record the state of a voter, which decides the order of the candidates."""
        self.highest_term = max(self.highest_term, standing.term)
        if self.lead is not None and self.leads and standing.term > self.lead.term:
            self.lose(self.lead)
        if peer.seat is not None:
            self.rounds[peer.seat] = standing.rounds
            self._voting.node.notify_change()

    def consulted(self, peer: Peer, seat: int) -> None:
        """A voter knows no server, so it does not lead. If this node leads, it tells the voter."""
        if self.lead is not None and self.lead.seat == seat:
            self.lose(self.lead)
        if self.leads:
            self._voting.node.spawn(self.announce([peer]))

    async def stood(self, request: Stand, seat: int) -> Promised:
        """Answer a candidate that sits in `seat`."""
        async with self._voting.turn():
            voter, lead = self._voting.voter, self.lead
            if lead is not None and lead.seat != seat and (not self.leads or self._voting.backed):
                return Promised(refusal=voter.refusal(f"seat {lead.seat} coordinates", request.rounds))
            voter, refusal = voter.stand(request.term, seat, request.rounds)
            if refusal is not None:
                return Promised(refusal=refusal)
            await self._voting.record(voter)
            self.lose(lead)
            self._since = asyncio.get_running_loop().time()  # the candidate gets time for its attempt
            return Promised(voter.accepted)
