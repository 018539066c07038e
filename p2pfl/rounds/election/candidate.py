"""A seat of a course with an elected server. It works as a client, and coordinates while it is elected.

Before a round is committed, a quorum has saved its model to disk. So any later server can continue from it.
council.py explains the election, and why two servers cannot both commit a round.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from torch import Tensor

from p2pfl.errors import CourseError, JournalError, LinkClosed, RemoteError, RemoteProtocolError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Journal
from p2pfl.node.events import CourseEnded
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.algorithm import Remembering, RoleState, SeatContext, as_tensor
from p2pfl.rounds.durable import NotDurable, RoundStore
from p2pfl.rounds.election.council import Council, Deposed
from p2pfl.rounds.messages import Evaluate, Score, Train, Update
from p2pfl.rounds.server.client import Outbox, duties_of
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.server import Leader
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import averaging
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["Candidate", "Conclude", "Concluded", "Elected", "Fetch", "Fetched"]

_VOTE = "vote"
_HELD = "held-"
_MAX_MODELS = 4  # the model of the last round, and those that were proposed after it in several terms
_LINGER_SECONDS = 5.0
_RETRY_SECONDS = 1.0  # wait before asking a node again that could not save the end; its disk may have been full
_OBEY_SECONDS = 5.0  # time to learn about a new server that already sends requests


class Fetched(Message, reveals=Reveals.COMMON_MODEL):
    """The answer to Fetch: the model."""

    params: Tensors


class Fetch(Request[Fetched], reveals=Reveals.NOTHING):
    """Asks for the model with this hash, which the receiver proposes or knows to be committed."""

    hash: str


class Concluded(Message, reveals=Reveals.NOTHING):
    """The sender has saved the end of the course."""


class Conclude(Request[Concluded], reveals=Reveals.DIGESTS):
    """The course is over. `certificate` belongs to its last round."""

    certificate: Certificate


class Elected(Leader):
    """Coordinates the rounds of one term."""

    def __init__(self, member: Candidate, term: int) -> None:
        self._member = member
        self._term = term
        others = [seat for seat in member.clients if seat != member.learner.seat]
        super().__init__(member.learner, member.settings, others, member.durable)
        self.params, self._round = member.params, member.rounds
        self._reason = self._ended()

    def _clients_of(self, seats: Iterable[int] | Opening) -> Clients:
        own = self._member.outbox if self._learner.seat in self._member.clients else None
        return Clients(seats, self._settings.rules, self._learner, own, certify=True)

    async def lead(self, node: Node) -> str:
        if not self._round:
            await self._clients.assemble(node, self._settings.min_clients or len(self._clients.seats))
        return await super().lead(node)

    def state(self) -> RoleState:
        return self._member.state()

    async def _certificate(self, node: Node, round: int, collected: Collected) -> Certificate:
        """The certificate of a round, once a quorum has signed it. Raises Deposed."""
        aggregate = await self._learner.digest(self.params)
        proposed = Certificate(self._member.run_name, round, self._term, aggregate, collected.contributions)
        return await self._member.certify(node, proposed, self.params)


class Candidate(Remembering):
    """Votes, trains when the server asks, and coordinates while it is elected."""

    _remembered = ("params", "rounds")

    def __init__(self, context: SeatContext, clients: Collection[int]) -> None:
        """`clients`: the seats that train."""
        self.params: Tensor = context.learner.model.initial
        self.rounds = 0  # the number of committed rounds in our journal
        self.learner = context.learner
        self.clients = tuple(clients)
        self.durable = RoundStore(context.journal)
        self.settings: FedAvgSettings = context.settings
        self._linger_seconds = max(_LINGER_SECONDS, self.settings.rejoin_seconds)  # to wait for nodes that are away
        self._duties = duties_of(context)
        self.outbox = Outbox(self.learner, averaging(self.learner), self.durable)
        self._models: dict[str, Tensor] = {}  # by hash, the newest last
        self.voters = range(context.topology.n)
        self._over = asyncio.Event()
        self._began = 0.0  # on the event loop's clock
        self._reason = "the server ended the course"
        self.run_name = self.durable.run or "simulated"
        vote = None if context.journal is None else self._restored(context.journal)
        self.council = Council(self.run_name, self.learner.seat, self.voters, self._keep_vote, self._hold, vote)

    def _restored(self, journal: Journal) -> RoleState | None:
        """The saved vote.

        Raises JournalError if it is damaged, because a voter that may have forgotten its vote must not vote again.
        """
        for name in journal.names():
            if name.startswith(_HELD) and (held := journal.kept(name)) is not None:
                self._models[name.removeprefix(_HELD)] = as_tensor(held["params"])
        try:
            return journal.intact(_VOTE)
        except JournalError as error:
            raise JournalError(
                f"the saved vote of this node in run {self.run_name} is damaged ({error}), so it must not vote in this "
                "run again; start another run, or take part with another identity"
            ) from error

    async def run(self, node: Node) -> None:
        node.agree(self.learner.schema)
        self._began = asyncio.get_running_loop().time()
        try:
            if self._done:  # killed after the last round: nodes that missed the end learn it from us
                await self._conclude(node)
                self._end()
            while not self._over.is_set():
                looked = node.changes
                await self._catch_up(node)
                if self.council.leads:
                    await self._run_term(node)
                elif not self._over.is_set():
                    await node.change(looked)
        finally:
            self.outbox.close()
        node.emit(CourseEnded(self.rounds, self._reason))
        self.council.adjourn()

    async def _catch_up(self, node: Node) -> None:
        """Adopt the last committed round."""
        certificate = self.council.committed
        if certificate is None or certificate.round < self.rounds:
            return
        self.params, self.rounds = self._models[certificate.aggregate_hash], certificate.round + 1
        await self.durable.commit(node, self.rounds, self.state(), {}, certificate, final=self._done)
        if self._done and not self.council.leads:
            self._end()

    @property
    def _done(self) -> bool:
        """Whether all rounds are committed."""
        return self.rounds >= self.settings.rounds

    def _end(self) -> None:
        self._reason = f"all {self.rounds} rounds are done"
        self._over.set()

    # -- coordinating ----------------------------------------------------------------------------------------------

    async def _run_term(self, node: Node) -> None:
        leading = asyncio.create_task(self._lead(node))
        deposed = asyncio.create_task(self.council.deposed(node))
        try:
            await asyncio.wait((leading, deposed), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (leading, deposed):
                task.cancel()
            await asyncio.wait((leading, deposed))
        if leading.cancelled() or not (reason := leading.result()):
            return  # rounds that we had not committed are void; we continue as a client
        await self._conclude(node)
        self._reason = reason
        self._over.set()

    async def _lead(self, node: Node) -> str:
        """Coordinate until the course is over, and return the reason.

        An empty string means that we no longer coordinate.
        """
        term = await self.council.elected(node)
        try:
            if (pending := self.council.pending) is not None:
                await self.council.certify(node, replace(pending, term=term, signatures={}))
                await self._catch_up(node)
            return await Elected(self, term).lead(node)
        except Deposed:
            return ""
        except JournalError as error:  # a server must be able to save what it proposes
            node.emit(NotDurable("a round that this node coordinates", str(error)))
            self.council.resign()
            return ""

    async def _conclude(self, node: Node) -> None:
        """Tell all nodes that the course is over, including those that return in a while. Most know it and have left.

        Nodes that we have never met get as much time as if we had lost them at our start.
        """
        others = [seat for seat in self.voters if seat != node.seat]
        members = [member for seat in others if (member := node.members.at(seat)) is not None]
        await self._tell_end(node, [node.peer(member.id) for member in members])
        met = {member.seat for member in members if node.peer(member.id).statistics().bytes_received}
        if unmet := [seat for seat in others if seat not in met]:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._began + self._linger_seconds):
                    await node.meet(unmet, at_least=len(unmet))
            await self._tell_end(node, await node.meet(unmet, at_least=0))

    async def _tell_end(self, node: Node, voters: Sequence[Peer]) -> None:
        linger = self._linger_seconds
        certificate = self.council.committed
        assert certificate is not None, "a finished course has a committed round"
        with suppress(TimeoutError):
            async with asyncio.timeout(linger):
                while voters:
                    async with node.ask_all(voters, Conclude(certificate), rejoin_seconds=linger) as replies:
                        async for _ in replies:
                            pass
                    voters = [peer for peer, error in replies.failed.items() if isinstance(error, RemoteError)]
                    await asyncio.sleep(_RETRY_SECONDS if voters else 0)

    async def certify(self, node: Node, certificate: Certificate, params: Tensor) -> Certificate:
        """Propose a round that we have coordinated. It is committed when this returns. Raises Deposed."""
        self._remember(certificate.aggregate_hash, params)
        certified = await self.council.certify(node, certificate)
        self.params, self.rounds = params, certificate.round + 1
        return certified

    # -- saved for the council -------------------------------------------------------------------------------------

    async def _keep_vote(self, vote: Mapping[str, int | str]) -> None:
        if self.durable.journal is not None:
            await self.durable.journal.keep(_VOTE, vote)

    async def _hold(self, certificate: Certificate, peer: Peer | None) -> None:
        """Save the model of a certificate; see voting.Hold."""
        wanted = certificate.aggregate_hash
        if wanted not in self._models:
            if peer is None:
                raise LinkClosed("no linked node has the model of that round")
            fetched = await peer.ask(Fetch(wanted))
            params = await self.learner.decoded(fetched.params)
            if await self.learner.digest(params) != wanted:
                raise RemoteProtocolError("received a different model than requested")
            self._remember(wanted, params)
        journal = self.durable.journal
        if journal is not None:
            await journal.keep(f"{_HELD}{wanted}", {"params": self._models[wanted]})
            for name in journal.names():
                if name.startswith(_HELD) and name.removeprefix(_HELD) not in self._models:
                    await journal.drop(name)

    def _remember(self, digest: str, params: Tensor) -> None:
        self._models.pop(digest, None)
        self._models[digest] = params
        for oldest in list(self._models)[:-_MAX_MODELS]:
            del self._models[oldest]

    # -- handlers --------------------------------------------------------------------------------------------------

    async def _obey(self, peer: Peer) -> None:
        """Wait until this peer is the server.

        Raises RemoteProtocolError if it has no seat, CourseError if it does not coordinate.
        """
        seat = require_seat(peer, *self.voters)
        try:
            async with asyncio.timeout(_OBEY_SECONDS):
                while (await self.council.led_by(peer.node)).seat != seat:
                    await peer.node.change()
        except TimeoutError as error:
            raise CourseError(f"{peer.label} is not the server, as far as this node knows") from error

    @Train.handler
    async def train(self, request: Train, peer: Peer) -> Update:
        await self._obey(peer)
        if self.council.committed is not None and request.round <= self.council.committed.round:
            raise CourseError(f"round {request.round + 1} is already committed")
        self._duties.check_training(request.round)
        return await self.outbox.update(peer.node, request.round, request.params)

    @Evaluate.handler
    async def evaluate(self, request: Evaluate, peer: Peer) -> Score:
        await self._obey(peer)
        self._duties.check_evaluation(request.round)
        return await self.outbox.score(request.round, request.params)

    @Fetch.handler
    async def fetch(self, request: Fetch, peer: Peer) -> Fetched:
        require_seat(peer, *self.voters)
        if request.hash not in self._models:
            raise CourseError("this node no longer has the requested model")
        return Fetched(await self.learner.encoded(self._models[request.hash]))

    @Conclude.handler
    async def conclude(self, request: Conclude, peer: Peer) -> Concluded:
        """Accept the end of the course.

        Only the server may end it early; after the last round, any seat may report it.
        """
        require_seat(peer, *self.voters)
        if request.certificate.round + 1 < self.settings.rounds:
            await self._obey(peer)
        await self.council.learn(request.certificate, peer)
        while self.rounds <= request.certificate.round:
            await peer.node.change()
        self._over.set()
        peer.node.notify_change()
        return Concluded()
