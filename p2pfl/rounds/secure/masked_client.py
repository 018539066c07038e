"""Clients that send their updates only through secure aggregation."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Generic, TypeVar

import numpy as np
from torch import Tensor

from p2pfl.errors import AggregationAborted, JournalError
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.privacy.encoding import Doubles, ScaledEncoding, Words
from p2pfl.privacy.minimums import SiteMinimums
from p2pfl.privacy.protocols.enlisting import ListedClient
from p2pfl.privacy.protocols.secagg_client import Client
from p2pfl.privacy.protocols.secagg_masks import masking
from p2pfl.privacy.secagg import AdvertisedKeys, AggregationSession
from p2pfl.privacy.sum_record import SumRecord
from p2pfl.rounds.clock import wait_while
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import Evaluate, Score, Train, Update
from p2pfl.rounds.offload import offload
from p2pfl.rounds.secure.cuts import CutWatch
from p2pfl.rounds.secure.messages import (
    AddMetrics,
    Confirm,
    Confirmation,
    Enlist,
    EvaluateHidden,
    Keys,
    Mask,
    Masked,
    MaskedExtents,
    MeasureExtents,
    Reveal,
    Seeds,
    Share,
    Shares,
)
from p2pfl.rounds.secure.scores import HiddenScores
from p2pfl.rounds.secure.session import (
    UNSAVED,
    AggregationLeft,
    SecAggContext,
    SessionInput,
    digest,
    grid_of,
    signer_of,
    tensors_of,
    unhurried,
)
from p2pfl.rounds.server.allowed_requests import AllowedRequests
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.sums.messages import MaskedSummand, SumKey
from p2pfl.wire.message import Message, Request, handled_by

__all__ = ["PledgedTrainer", "SecretTrainer"]

_NAME = "secagg"  # the name under which the journal keeps the records of this client
_MAX_REMEMBERED = 1000  # recorded digests of sent updates
_MEETING_SECONDS = 5.0
_USED = "this client has already helped to reveal a sum from this model, so it needs a slightly shifted one"


ClientT = TypeVar("ClientT", bound=ListedClient)
ReplyT = TypeVar("ReplyT", bound=Message)


@dataclass(slots=True, eq=False)
class PledgedUpdate(Generic[ClientT]):
    """An update that is committed to one session."""

    client: ClientT
    given: SessionInput
    digest: str
    round: int
    server: str
    """The id of the node that runs the session. Its successor has to begin another one."""
    extents: Doubles | None = None


class PledgedTrainer(Trainer, Generic[ClientT]):
    """A client that sends the server nothing but its part of a secure sum.

    Two sums can reveal an update. If a client is in only one of them and the others train from the same model both
    times, the difference between the sums is nearly that client's update. So a client rejects a model once it has
    helped to reveal a sum with its update from that model. Revealing a sum takes several honest clients, and none of
    them is in a later sum from the same model. Therefore no combination of such sums can single out one client. If a
    round fails before anything is revealed, it may start again from the same model. After a later failure, the server
    has to send a different model: see `SecureAggregation`.

    A client takes part in one session at a time, and never gives the same update to a second one. It records what it
    gives and reveals before sending it, so that it still refuses after a restart. Subclasses add the stages after the
    first.

    Sums from two different models can also be compared. The more similar the models are, the more this reveals. Only
    noise protects against that: see `privacy.mode = "ddp"`.
    """

    client_type: type[ClientT]
    """The class of the client's side of a session."""

    def __init__(
        self,
        learner: Learner,
        server: int,
        journal: Journal | None,
        secrecy: SecAggContext,
        floors: SiteMinimums | None = None,
        duties: AllowedRequests | None = None,
    ) -> None:
        super().__init__(learner, server, journal, secrecy.strategy, duties)
        self._secrecy = secrecy
        self._floors = floors or SiteMinimums()
        self._journal = journal
        self._cuts = CutWatch()
        self._runs = False  # as a role of its node, and not as a part of a server
        self._pledge: PledgedUpdate[ClientT] | None = None
        self._given: deque[str] = deque(maxlen=_MAX_REMEMBERED)  # rounds and digests of updates that were sent
        self._revealed = ""  # a hash of the last revealed session and its survivors
        # digests of all models whose sum, including our update, we have helped to reveal
        self._used: dict[str, None] = {}
        self._record = self._floors.record or SumRecord()  # of other runs too
        self._scores = HiddenScores(learner, self.outbox, self._floors, self._record)
        if journal is not None and (kept := journal.intact(_NAME)) is not None:
            self._given.extend(str(kept["given"]).split())
            self._revealed = str(kept["revealed"])
            self._used = dict.fromkeys(str(kept.get("models", "")).split())

    @property
    def only_trains(self) -> bool:
        """Always false: a client that only trains would show its update."""
        return False

    async def answer(self, request: Request[ReplyT], own: Peer) -> ReplyT:
        """Answer the server of this very node, which trains too. `own` stands for this node."""
        role: type = type(self)
        (handler,) = (getattr(self, name) for name, kind in handled_by(role) if kind is type(request))
        reply: ReplyT = await handler(request, own)
        return reply

    async def run(self, node: Node) -> None:
        self._runs = True
        node.spawn(self._leave_at_last())
        await super().run(node)

    async def _leave_at_last(self) -> None:
        """Erase the secrets when the node has stopped, which cancels this task."""
        try:
            await asyncio.Event().wait()
        finally:
            self._leave()

    def close(self) -> None:
        """Stop all work. A client that is interrupted stays in its session, to answer requests while its node stops."""
        super().close()
        if self._over.is_set() or not self._runs:
            self._leave()

    # -- refused requests ------------------------------------------------------------------------------------------

    @Train.handler
    async def train(self, request: Train, peer: Peer) -> Update:
        """Always refuses: the answer would be the update in the clear."""
        raise await self._refusal(peer, request.round, "the server asked for this client's update in the clear")

    @Evaluate.handler
    async def evaluate(self, request: Evaluate, peer: Peer) -> Score:
        """Always refuses: a score reveals something about the examples."""
        raise await self._refusal(peer, request.round, "the server asked for this client's score in the clear")

    async def _refusal(self, peer: Peer, round: int, what: str) -> AggregationAborted:
        await self.obey(peer)
        peer.node.emit(AggregationLeft(round + 1, what))
        return AggregationAborted(f"{what}, which course.privacy forbids")

    # -- metrics ---------------------------------------------------------------------------------------------------

    @EvaluateHidden.handler
    async def measure(self, request: EvaluateHidden, peer: Peer) -> SumKey:
        await self.obey(peer)
        self._duties.check_evaluation(request.round)
        return await self._scores.measure(request, self._secrecy, peer, self._floors_with(peer, peer.node.id))

    @AddMetrics.handler
    async def add_metrics(self, request: AddMetrics, peer: Peer) -> MaskedSummand:
        await self.obey(peer)
        return self._scores.masked(request.adverts)

    # -- the stages of a session -----------------------------------------------------------------------------------

    @Enlist.handler
    async def enlist(self, request: Enlist, peer: Peer) -> Keys:
        await self.obey(peer)
        self._duties.check_training(request.round)
        node, strategy = peer.node, self._secrecy.strategy
        params = await self._model(request.round, request.params, peer)
        received = strategy.down.vector(params)
        model = await self._learner.digest(received)
        session = AggregationSession(request.run, request.round, request.session, model, self._secrecy.terms)
        if (self._pledge is None or self._pledge.client.session != session) and self._is_used(model):
            self._leave()
            node.emit(AggregationLeft(request.round + 1, _USED))
            return Keys(b"", "")
        update = await self.made_update(node, request.round, params, request.counted)
        self._last_request = Train(request.round, params) if self._duties.endless else None
        with self._watched(node, request.round):
            if self._pledge is None or self._pledge.client.session != session:
                difference = strategy.up.vector(update.params) - strategy.reference(received)
                found = await self._learner.digest(difference)
                if self._repeats_earlier(session, found) and difference.any():  # zeros have hidden nobody before
                    return Keys(b"", "")
                self._begin(peer, session, update, difference, f"{request.round}/{found}")
            client = self._pledged(request.session).client
        floors = self._floors_with(peer, node.id)
        fewest = 0 if self.elected is None else floors.min_cohort + (not floors.counts_server)
        return Keys(client.advert.keys, client.advert.signature, fewest)

    @MeasureExtents.handler
    async def measure_extents(self, request: MeasureExtents, peer: Peer) -> MaskedExtents:
        if not isinstance(self._secrecy.terms.encoding, ScaledEncoding):
            raise AggregationAborted("the server asked for the extents of an update, but this sum's scale is public")
        pledge = await self._listed(peer, request.session, [member for member, _, _ in request.adverts])
        with self._watched(peer.node, pledge.round):
            extents = await self._extents(pledge)
            self._join(pledge.client, request.adverts)
            return MaskedExtents(pledge.client.measure(request.members, extents))

    def _join(self, client: ClientT, adverts: Sequence[tuple[str, bytes, str]]) -> None:
        """Accept the list of a session, unless an earlier stage has brought it."""

    def _repeats_earlier(self, session: AggregationSession, digest: str) -> bool:
        """Whether an earlier round has given this very update, as training without randomness does after a lost sum.

        It needs a shifted model then. With noise it does not, since each round pays for its own.
        """
        earlier = (each.rpartition("/")[2] for each in self._given if each != f"{session.round}/{digest}")
        return isinstance(session.terms.encoding, ScaledEncoding) and digest in earlier

    def _begin(self, server: Peer, session: AggregationSession, update: Update, difference: Tensor, found: str) -> None:
        """Join a session, and leave any earlier one."""
        self._leave()
        if self._secrecy.run and session.run != self._secrecy.run:
            raise AggregationAborted("the session belongs to another run")
        if self._is_used(session.model):  # the session was revealed while we were training
            raise AggregationAborted(_USED)
        if found in self._given:
            raise AggregationAborted("this update was already given to another session")
        self._record.begin(self._floors.sessions_per_hour)
        signer = signer_of(server.node)
        floors = self._floors_with(server, signer.peer_id)
        client, weight = self.client_type(session, signer, floors), self._secrecy.weight(update.num_examples)
        given = SessionInput(difference, weight, update.loss, self._secrecy.seed(signer))
        self._pledge = PledgedUpdate(client, given, found, session.round, server.id)
        if isinstance(encoding := session.terms.encoding, ScaledEncoding):  # with noise, clipping is intended
            self._cuts.examples(server.node, session.round, session.terms.most_examples, update.num_examples)
            if self._learner.private is None:  # DP-SGD keeps its loss to itself
                self._cuts.loss(server.node, session.round, encoding, update.loss)

    def _floors_with(self, server: Peer, me: str) -> SiteMinimums:
        """This client's requirements in a session of this server, which is a member only if the course says so."""
        trains, trusts = self._secrecy.server_trains, server.node.transport.admits
        if (elected := self.elected) is not None:  # every member sees the sum
            met = partial(elected.has_met, server.node)
            floors = replace(self._floors, admits=lambda peer: peer == me or (met(peer) and trusts(peer)))
            fewest = elected.fewest_in_a_sum - (not floors.counts_server)
            return replace(floors, min_cohort=max(floors.min_cohort, fewest), all_read=True)
        return replace(
            self._floors,
            admits=lambda peer: peer == me or (trains if peer == server.id else trusts(peer)),
            server="" if server.id == me else server.id,
        )

    def _is_used(self, model: str) -> bool:
        return model in self._used or self._record.is_used(model)

    # -- shared parts ----------------------------------------------------------------------------------------------

    def _asked(self, peer: Peer, session: str) -> PledgedUpdate[ClientT]:
        if self.elected is None:
            require_seat(peer, self.server)
        if (pledge := self._pledged(session)).server != peer.id:
            raise AggregationAborted("another node runs this session")
        return pledge

    async def _listed(self, peer: Peer, session: str, members: Sequence[str]) -> PledgedUpdate[ClientT]:
        """`_asked`, after a short time for links with members that this node has not met."""
        self._asked(peer, session)
        if (elected := self.elected) is not None:
            has_met = partial(elected.has_met, peer.node)
            await wait_while(peer.node, lambda: not all(map(has_met, members)), _MEETING_SECONDS)
        return self._asked(peer, session)

    def _pledged(self, session: str) -> PledgedUpdate[ClientT]:
        """The current pledge. Raises AggregationAborted if `session` is not the current session."""
        if self._pledge is None or self._pledge.client.session.nonce != session:
            raise AggregationAborted("this client does not take part in this session")
        return self._pledge

    async def _extents(self, pledge: PledgedUpdate[ClientT]) -> Doubles:
        if pledge.extents is None:
            pledge.extents = await offload(self._secrecy.size, self._secrecy.extents, pledge.given)
        return pledge.extents

    async def _encoded(self, node: Node, pledge: PledgedUpdate[ClientT]) -> Words:
        """The pledged update as integers. Raises AggregationAborted if it does not fit, or the policy forbids it."""
        ranges = pledge.client.roster.ranges
        if isinstance(encoding := self._secrecy.terms.encoding, ScaledEncoding):
            grid = grid_of(encoding, ranges)
            self._cuts.entries(node, pledge.round, grid, await self._extents(pledge))
            self._cuts.weight(node, pledge.round, grid, pledge.given.weight, self._floors)
        words: Words = np.empty(self._secrecy.size, dtype=self._secrecy.terms.ring.dtype)
        await unhurried(self._secrecy.encoding(words, pledge.given, pledge.client.session, ranges))
        return words

    async def _give(self, pledge: PledgedUpdate[ClientT]) -> None:
        """Record that the update is given to this session. Raises AggregationAborted if that fails."""
        if pledge.digest not in self._given:
            self._given.append(pledge.digest)
        await self._keep()

    async def _reveals(self, pledge: PledgedUpdate[ClientT]) -> None:
        """Record that we help to reveal the sum of this session. Raises AggregationAborted if that fails."""
        model = pledge.client.session.model
        if model not in self._used and not self._record.use(model):  # in another run that goes on at the same time
            raise AggregationAborted(_USED)
        self._used[model] = None
        if self._duties.endless and len(self._used) > _MAX_REMEMBERED:  # the SumRecord goes back further
            del self._used[next(iter(self._used))]
        await self._keep()

    async def _keep(self) -> None:
        """Save what we have given and revealed. If this fails, nothing is sent."""
        if self._journal is None:
            return
        try:
            kept = {"given": " ".join(self._given), "revealed": self._revealed, "models": " ".join(self._used)}
            await self._journal.keep(_NAME, kept)
        except JournalError as error:
            raise AggregationAborted(UNSAVED) from error

    @contextmanager
    def _watched(self, node: Node, round: int) -> Iterator[None]:
        """Leave the session and report it if the protocol is broken."""
        try:
            yield
        except AggregationAborted as error:
            self._leave()
            node.emit(AggregationLeft.because(round + 1, error))
            raise

    def _leave(self) -> None:
        """Leave the current session and erase its secrets."""
        if self._pledge is not None:
            self._pledge.client.wipe()
        self._pledge = None


class SecretTrainer(PledgedTrainer[Client]):
    """A client whose update is masked before it is sent."""

    client_type = Client

    @Share.handler
    async def share(self, request: Share, peer: Peer) -> Shares:
        pledge = await self._listed(peer, request.session, [member for member, _, _ in request.adverts])
        with self._watched(peer.node, pledge.round):
            dealt = pledge.client.share([AdvertisedKeys(*each) for each in request.adverts])
        return Shares(dealt.commitment, dict(dealt.sealed), dealt.signature)

    @Mask.handler
    async def mask(self, request: Mask, peer: Peer) -> Masked:
        pledge = self._asked(peer, request.session)
        with self._watched(peer.node, pledge.round):
            masks = pledge.client.receive(request.sharers, request.sealed, request.ranges)
            words = await self._encoded(peer.node, pledge)
            await unhurried(masking(words, masks, pledge.client.roster.binding))
            found = await digest(words)
            await self._give(pledge)
            signature = self._pledged(request.session).client.sign_masked(found)
        if self.elected is not None and self.elected.withholds:
            return Masked(self.elected.withhold(words, found.hex()), signature)
        return Masked(tensors_of(words), signature)

    @Confirm.handler
    async def confirm(self, request: Confirm, peer: Peer) -> Confirmation:
        pledge = self._asked(peer, request.session)
        with self._watched(peer.node, pledge.round):
            return Confirmation(pledge.client.confirm(request.survivors))

    @Reveal.handler
    async def reveal(self, request: Reveal, peer: Peer) -> Seeds:
        pledge = self._asked(peer, request.session)
        with self._watched(peer.node, pledge.round):
            self._revealed = pledge.client.decide(request.survivors, request.confirmations).hex()
            await self._reveals(pledge)
            revealed = self._pledged(request.session).client.reveal()
        return Seeds(request.session, dict(revealed.own), dict(revealed.mask), revealed.signature)
