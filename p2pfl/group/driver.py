"""Elects a server and replaces it when it is lost. Rounds are committed by certificates that a quorum has signed.

The rules are in `consensus.py`, and `election.py` decides who becomes a candidate. This role connects both to a node.
An algorithm uses it like this:

    term = await consensus.elected(node)                      # we coordinate; or follow, see led_by and commits
    if consensus.pending is not None:
        await consensus.certify(node, consensus.pending)        # what an earlier server may have committed
    certificate = await consensus.certify(node, Certificate(run, round, term, ...))   # committed; or Deposed
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Coroutine, Mapping
from contextlib import suppress
from functools import partial

from p2pfl.errors import CourseError, LinkError, P2pflError, RemoteError
from p2pfl.group.consensus import SignatureCount, Voter, changed_voters, overlap, same_round
from p2pfl.group.election import Election
from p2pfl.group.messages import Consult, Endorse, Endorsed, Follow, Leadership, Promised, Stand, VoterState
from p2pfl.group.voting import Hold, Keep, Voting
from p2pfl.journal.certificate import Certificate
from p2pfl.node.deadlines import wait_while
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer

__all__ = ["ConsensusDriver", "Deposed"]

_RETRY_SECONDS = 1.0  # wait before asking a voter again that did not endorse
_OBEY_SECONDS = 5.0  # time to learn about a new server that already sends requests


class Deposed(CourseError):
    """This node no longer coordinates. Its current round is void unless a later server commits it."""


class ConsensusDriver:
    """The voting role of a node. `run` continues until `adjourn` is called."""

    def __init__(
        self,
        run: str,
        seat: int,
        voters: Collection[int],
        keep: Keep,
        hold: Hold,
        restored: Mapping[str, object] | None = None,
        *,
        is_open: bool = False,
    ) -> None:
        """`run`: the name of the run, the same on all nodes; `seat`: our own seat; `restored`: the last state passed to
        `keep`; `is_open`: whether each committed round names the voters of the next.

        A voter that has lost its state must not vote again in this run. Raises JournalError for a damaged state.
        """
        voter = Voter.first(run, min(voters)) if restored is None else Voter.restored(run, restored)
        self._voting = Voting(voter, seat, voters, keep, hold, is_open=is_open)
        self._election = Election(self._voting)
        self._newcomers: dict[str, int | None] = {}  # with their former seats

    async def run(self, node: Node) -> None:
        """Keep links to the other voters, follow the server, and become a candidate when it is our turn.

        Raises ConfigError if the node cannot sign.
        """
        self._voting.enter(node)
        await self._election.run()

    async def begun(self) -> None:
        """Wait until `run` has begun. Before that, this role does not know its node."""
        await self._voting.begun()

    def adjourn(self) -> None:
        """End `run` and our leadership, because the course is over. The node still answers other voters."""
        self._election.close()

    # -- the server -------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """Whether this node coordinates."""
        return self._election.leads

    @property
    def leadership(self) -> Leadership | None:
        """The leader and its term, as far as this node knows."""
        return self._election.lead

    async def while_leading(self, node: Node, work: Coroutine[object, object, None]) -> None:
        """Do the leader's work until it ends, or this node no longer leads. Raises its errors, except Deposed."""
        leading = asyncio.create_task(work)
        deposed = asyncio.create_task(self.deposed(node))
        try:
            await asyncio.wait((leading, deposed), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (leading, deposed):
                task.cancel()
            await asyncio.wait((leading, deposed))
        if not deposed.cancelled():
            deposed.result()
        if not leading.cancelled():
            with suppress(Deposed):
                leading.result()

    async def led_by(self, node: Node) -> Leadership:
        """Wait until there is a server, and return it."""
        while self._election.lead is None:
            await node.change()
        return self._election.lead

    async def asker(self, peer: Peer) -> int:
        """The seat of a member that sends a request. Raises RemoteProtocolError for any other peer."""
        return await self._voting.asker(peer)

    def is_leader(self, peer: Peer) -> bool:
        """Whether this peer leads, as far as this node knows."""
        return self._election.lead is not None and self._election.lead.seat == peer.seat

    async def obey(self, peer: Peer) -> None:
        """Wait until this peer leads. Raises RemoteProtocolError if it is no member, CourseError if another leads."""
        await self.asker(peer)
        await wait_while(peer.node, lambda: not self.is_leader(peer), _OBEY_SECONDS)
        if not self.is_leader(peer):
            raise CourseError(f"{peer.label} is not the server, as far as this node knows")

    async def elected(self, node: Node) -> int:
        """Wait until this node coordinates, and return the term."""
        while not self.leads:
            await node.change()
        return (await self.led_by(node)).term

    async def deposed(self, node: Node) -> None:
        """Wait until this node no longer coordinates."""
        while self.leads:
            await node.change()

    def resign(self) -> None:
        """Give up the leadership, so that another node can take it."""
        if self.leads:
            self._election.lose(self._election.lead)

    # -- the members -----------------------------------------------------------------------------------------------

    @property
    def voters(self) -> tuple[int, ...]:
        """The seats that vote on the next round."""
        return self._voting.seats

    def members(self) -> list[Peer]:
        """The other members that are linked."""
        return list(self._voting.members())

    def next_voters(self, term: int) -> dict[str, int]:
        """The voters that the leader of this term names for the round after the next. None in a closed course."""
        voting, own = self._voting, {self._voting.node.id: self._voting.seat}
        if not voting.is_open:
            return {}
        ready = {peer.id: seat for peer, seat in voting.members().items() if seat in self._election.rounds}
        return changed_voters(voting.named or own, ready | own, term)

    @property
    def seats(self) -> Mapping[str, int]:
        """The seats that committed rounds have given, by id."""
        return {} if self.committed is None else self.committed.seats

    async def admit(self, peer_id: str) -> int:
        """Give a node a new seat, and return it once a round has committed it. Raises Deposed.

        A node that has a seat and asks again has forgotten its votes, so it is voted out first.
        """
        former = self.seats.get(peer_id)
        self._newcomers[peer_id] = former
        self._voting.node.notify_change()
        try:
            while self.seats.get(peer_id) == former:
                if not self.leads:
                    raise Deposed("this node does not lead")
                await self._voting.node.change()
        finally:
            self._newcomers.pop(peer_id, None)
        return self.seats[peer_id]

    @property
    def has_changes(self) -> bool:
        """Whether the next round of this leader would change the seats or the voters."""
        committed = self.committed
        return committed is None or self._next_members() != (committed.voters, committed.seats)

    def _next_members(self) -> tuple[dict[str, int], dict[str, int]]:
        assert self.leadership is not None, "only the leader changes members"
        seats = dict(self.seats or {self._voting.node.id: self._voting.seat})
        named = self._voting.named
        newcomers = [peer for peer, former in self._newcomers.items() if self.seats.get(peer) == former]
        if forgetful := [peer for peer in newcomers if peer in named]:
            return {peer: seat for peer, seat in named.items() if peer != forgetful[0]}, seats
        for peer in newcomers:
            seats[peer] = max(seats.values()) + 1
        return self.next_voters(self.leadership.term), seats

    async def propose(self, node: Node, aggregate_hash: str, state: str) -> Certificate:
        """Commit the next round, with the changes of seats and voters that are due; see `certify`."""
        if self.leadership is None or not self.leads:
            raise Deposed("this node does not lead")
        voter = self._voting.voter
        voters, seats = self._next_members()
        about = voter.run, voter.rounds, self.leadership.term, aggregate_hash, ()
        return await self.certify(node, Certificate(*about, state=state, voters=voters, seats=seats))

    # -- certificates ----------------------------------------------------------------------------------------------

    @property
    def committed(self) -> Certificate | None:
        """The last round that is known to be committed."""
        return self._voting.voter.committed

    @property
    def endorsed(self) -> Certificate | None:
        """The certificate of the next round that this node has signed last."""
        return self._voting.voter.accepted

    @property
    def pending(self) -> Certificate | None:
        """The certificate to certify first, because an earlier server may already have committed it."""
        pending = self._election.pending
        return pending if self.leads and pending is not None and pending.round == self._voting.voter.rounds else None

    async def learn(self, certificate: Certificate, peer: Peer) -> None:
        """Record a committed round that a peer reports. Raises a P2pflError if the peer does not deliver its model."""
        await self._voting.learn(certificate, peer)
        lead = self._election.lead
        if self.leads and lead is not None and self.committed is not None and self.committed.term > lead.term:
            self._election.lose(lead)  # another node has led since then

    async def certify(self, node: Node, certificate: Certificate) -> Certificate:
        """Get the signatures of a quorum for the certificate of the next round, in our term.

        It is committed when this returns.

        Waits while no quorum is linked. Raises Deposed if this node does not lead (any more), JournalError if the
        certificate cannot be saved, and CourseError if it belongs to the wrong round or differs from `pending`.
        """
        # normalised as others read it: 5 becomes 5.0
        voting, certificate = self._voting, Certificate.of(certificate.plain())
        if self.pending is not None and not same_round(certificate, self.pending):
            raise CourseError(f"an earlier server has begun round {certificate.round}; certify `pending` first")
        await voting.begun()
        electorate = frozenset(voting.seats)
        if certificate.term > 1 and not overlap(electorate, self._election.electorate):
            self.resign()
            raise Deposed(f"other seats vote now than those that elected seat {voting.seat}")
        tally = SignatureCount(certificate, voting.quorum, voting.signer.verifies)
        await self._endorse_own(certificate, tally)
        await self._canvass(certificate, tally)
        async with voting.turn():
            if tally.complete:
                await voting.record(voting.voter.learn(tally.certificate))
        if self.committed is None or not same_round(self.committed, certificate):
            raise Deposed(f"seat {voting.seat} no longer coordinates in term {certificate.term}")
        if tally.complete:
            self._election.electorate = electorate
        node.spawn(self._election.announce(voting.members()))
        return self.committed

    async def _endorse_own(self, certificate: Certificate, tally: SignatureCount) -> None:
        """Endorse our own proposal first, so that we cannot propose a different one in this term after a crash."""
        voting, source = self._voting, None if self.pending is None else self._holder()
        async with voting.turn():
            if not self._election.leads_in(certificate.term):
                raise Deposed(f"seat {voting.seat} does not coordinate in term {certificate.term}")
            voter, refusal = voting.voter.endorse(certificate, voting.seat)
            if refusal is not None:  # a voter may have reported meanwhile that the round is committed
                kind = Deposed if certificate.round < voter.rounds else CourseError
                raise kind(f"round {certificate.round} cannot be proposed: {refusal.reason}")
            try:
                await voting.hold(certificate, source)
            except (LinkError, RemoteError) as error:
                self._election.lose(Leadership(certificate.term, voting.seat))
                raise Deposed(f"the model of round {certificate.round} is not available: {error}") from error
            await voting.record(voter)
        tally.add(voting.node.id, voting.signer.sign(certificate.statement))

    def _holder(self) -> Peer | None:
        """A linked peer that has the model of `pending`. None if we have it."""
        holders = self._election.holders
        if self._voting.seat in holders:
            return None
        return next((peer for peer, seat in self._voting.linked().items() if seat in holders), None)

    async def _canvass(self, certificate: Certificate, tally: SignatureCount) -> None:
        """Ask all linked voters for signatures until there are enough, or the round is decided in another way."""
        voting, asking = self._voting, dict[Peer, asyncio.Task[None]]()

        def asked(peer: Peer, _: object) -> None:
            del asking[peer]
            voting.node.notify_change()

        def is_open() -> bool:
            stands = self._election.leads_in(certificate.term) and voting.voter.rounds == certificate.round
            return stands and not tally.complete

        async with asyncio.TaskGroup() as group:
            with voting.node.waiting("signatures") as reword:
                while is_open():
                    for peer in voting.linked():
                        if peer not in asking and peer.id not in tally.signatures:
                            asking[peer] = group.create_task(self._ask_to_endorse(peer, certificate, tally))
                            asking[peer].add_done_callback(partial(asked, peer))
                    missing = f"{voting.quorum - len(tally.signatures)} more signatures of voters"
                    if (absent := voting.quorum - 1 - len(voting.linked())) > 0:
                        missing = voting.absent(absent)
                    reword(f"{missing}, to commit round {certificate.round + 1}")
                    await voting.node.change()
            for task in asking.values():
                task.cancel()

    async def _ask_to_endorse(self, peer: Peer, certificate: Certificate, tally: SignatureCount) -> None:
        with suppress(P2pflError):  # the voter will be asked again
            answer = await peer.ask(Endorse(certificate))
            refusal = answer.refusal
            if refusal is None:
                if tally.add(peer.id, answer.signature):
                    return
                peer.strike("its signature of a certificate is wrong")
            elif refusal.committed is not None:
                await self._voting.learn(refusal.committed, peer)
            elif refusal.term > certificate.term:
                self._election.highest_term = max(self._election.highest_term, refusal.term)
                self._election.lose(Leadership(certificate.term, self._voting.seat))
            elif refusal.rounds < certificate.round:
                await self._election.announce([peer])
        await asyncio.sleep(_RETRY_SECONDS)

    # -- handlers --------------------------------------------------------------------------------------------------

    @Consult.handler
    async def consult(self, request: Consult, peer: Peer) -> VoterState:
        seat = await self._voting.asker(peer)
        self._election.note(VoterState(request.term, request.rounds), peer)
        self._election.consulted(peer, seat)
        return self._standing()

    @Follow.handler
    async def follow(self, request: Follow, peer: Peer) -> VoterState:
        self._election.follow(request.term, peer, await self._voting.asker(peer))
        if request.committed is not None:
            await self._voting.learn(request.committed, peer)
        return self._standing()

    @Stand.handler
    async def stand(self, request: Stand, peer: Peer) -> Promised:
        return await self._election.stood(request, await self._voting.asker(peer))

    @Endorse.handler
    async def endorse(self, request: Endorse, peer: Peer) -> Endorsed:
        seat, voting, certificate = await self._voting.asker(peer), self._voting, request.certificate
        async with voting.turn():
            voter, refusal = voting.voter.endorse(certificate, seat)
            if refusal is not None:
                return Endorsed(refusal=refusal)
            await voting.hold(certificate, peer)
            await voting.record(voter)
        self._election.follow(certificate.term, peer, seat)
        return Endorsed(voting.signer.sign(certificate.statement))

    def _standing(self) -> VoterState:
        return VoterState(self._voting.voter.term, self._voting.voter.rounds)
