"""Clients that send their updates only through secure aggregation.

`PledgedTrainer.enlist` trains, and pledges the update to one session. The later stages are in sums/masked/member.py.
An update is recorded in the pledges under the name `ROUND/BASIS/HASH`, with the hash of its change to the model.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from torch import Tensor

from p2pfl.errors import AggregationAborted, RequestOutdated
from p2pfl.formats.rounds import first_sum_bases, was_given_unnamed
from p2pfl.journal.journal import Journal
from p2pfl.learn.noise.distributed import Distributed
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.learner import LARGE, Learner
from p2pfl.rounds.messages import Evaluate, Score, Train, Update
from p2pfl.rounds.script_hooks import script_of
from p2pfl.rounds.secure.cohort_hosts import HostSeats
from p2pfl.rounds.secure.cuts import CutWatch
from p2pfl.rounds.secure.messages import Abstention, AddMetrics, Enlist, EvaluateHidden, FetchUpload, Keys
from p2pfl.rounds.secure.pledged_update import PledgedUpdate
from p2pfl.rounds.secure.scores import HiddenScores
from p2pfl.rounds.secure.session import SecAggContext, SessionInput, script_basis
from p2pfl.rounds.server.allowed_requests import AllowedRequests
from p2pfl.rounds.server.client import Trainer
from p2pfl.sums.exact.messages import MaskedSummand, SumKey
from p2pfl.sums.known_hosts import HostsUnverified
from p2pfl.sums.masked.member import AggregationLeft, MaskingMember, SessionPledge, SumMember, signer_of
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.enlisting import ListedClient
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import AggregationSession
from p2pfl.sums.sliced.messages import MaskedPiece
from p2pfl.sums.trees.updates import UpdateEncoding, changes_of
from p2pfl.sums.vectors import chunks_hash, hash_of, tensors_of
from p2pfl.system.offload import offload, on_thread_if

__all__ = ["PledgedTrainer", "SecretTrainer"]

_MEETING_SECONDS = 5.0  # for links to the members of a list; bounded, since a listed peer may never come


async def _difference_hash(trained: Tensor, base: Tensor) -> str:
    """The `model_hash` of an update less its base, which names it in the pledges."""
    return await on_thread_if(len(trained) >= LARGE, chunks_hash, changes_of(trained.numpy(), base.numpy()))


def _has_changes(trained: Tensor, base: Tensor) -> bool:
    return any(chunk.any() for chunk in changes_of(trained.numpy(), base.numpy()))


class PledgedTrainer[ClientT: ListedClient](Trainer, SumMember[ClientT]):
    """A client that sends the server nothing but its part of a masked sum.

    The basis of an update is the model that it was trained from; see sums/masked/pledges.py. So after a sum that was
    lost while it was being revealed, the server has to send a different model: see `SecureAggregation`. A script
    has the `script_basis` instead.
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
        Trainer.__init__(self, learner, server, journal, secrecy.strategy, duties)
        self._secrecy = secrecy
        self._floors = floors or SiteMinimums()
        self._journal = journal
        SumMember.__init__(self, Pledges(journal, self._floors, is_endless=self._duties.endless))
        self._cuts = CutWatch()
        self._lasting = b""  # see `PledgedUpdate.lasting`
        self._runs = False  # whether it runs as a role of its node, and not as a part of a server
        self._scores = HiddenScores(learner, self.outbox, self._floors, self._pledges.record)

    @property
    def only_trains(self) -> bool:
        """Always false: a client that only trains would show its update."""
        return False

    async def run(self, node: Node) -> None:
        self._runs = True
        node.spawn(self._leave_at_last())
        await super().run(node)
        script = script_of(node)
        if script.traits.owns_training:  # No other course needs this hash, which takes time.
            script.note_given(await hash_of(self._final.numpy()))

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
        raise await self._refusal(peer, request.round, "the server asked for this site's update in the clear")

    @Evaluate.handler
    async def evaluate(self, request: Evaluate, peer: Peer) -> Score:
        """Always refuses: a score reveals something about the examples."""
        raise await self._refusal(peer, request.round, "the server asked for this site's score in the clear")

    async def _refusal(self, peer: Peer, round: int, what: str) -> AggregationAborted:
        """Report a forbidden request of the leader, and return the error for it."""
        await self.obey(peer)
        peer.node.emit(AggregationLeft(round + 1, what))
        return AggregationAborted(f"{what}, which course.privacy forbids")

    # -- metrics ---------------------------------------------------------------------------------------------------

    @EvaluateHidden.handler
    async def measure(self, request: EvaluateHidden, peer: Peer) -> SumKey:
        await self.obey(peer)
        self._duties.check_evaluation(request.round)
        return await self._scores.measure(request, self._secrecy, peer, await self._floors_with(peer, request.round))

    @AddMetrics.handler
    async def add_metrics(self, request: AddMetrics, peer: Peer) -> MaskedSummand:
        await self.obey(peer)
        summand = self._scores.masked(request.adverts)
        members = [advert.peer for advert in request.adverts]
        if self._floors.absences is not None:
            await self._floors.absences.enter(members)
        hosts = self._scores.minimums.hosts
        if hosts is not None and hosts.needs_trust(members) and not self.has_fallen_back:
            peer.node.emit(HostsUnverified(hosts.among(members), len(members)))
            self.has_fallen_back = True
        return summand

    # -- the stages of a session -----------------------------------------------------------------------------------

    @Enlist.handler
    async def enlist(self, request: Enlist, peer: Peer) -> Keys | Abstention:
        """Train, pledge the update to this session, and answer with its keys. Empty keys refuse the model.

        A request for the session that is already pledged gets the same keys again.
        """
        await self.obey(peer)
        node = peer.node
        await self._admit_training(node, request.round)
        strategy = self._secrecy.strategy

        # Find the basis, and refuse a used one before any time goes into training.
        params = await self._model(request.round, request.params, peer)
        received = await offload(strategy.down.numel, strategy.down.vector, params)
        model = await self._learner.digest_of_sent(received, params)
        script = script_of(node)
        script.note_given(model)
        basis = model
        if script.traits.repeats_rounds:
            basis = script_basis(request.run, request.round, request.lost_sums, model)
        session = AggregationSession(request.run, request.round, request.session, basis, self._secrecy.terms)
        is_new = not self._is_pledged_to(session)
        bases = (basis,) if request.lost_sums else first_sum_bases(basis, model)
        if is_new and any(map(self._pledges.is_used, bases)):
            self._leave()
            return Keys(b"", "")

        # Train. The last round's update is freed first, so that the two are not in memory together.
        self._free_pledge(request.round)
        salt = str(request.lost_sums or "") if script.traits.repeats_rounds else self._salt(session)
        update = await self.made_update(node, request.round, params, request.counted, salt)
        self._last_request = Train(request.round, params) if self._duties.endless else None
        if not update.num_examples:  # it would take a seat in the sum, and hide nobody
            if not update.abstains:  # if the others are too few, the next request must find a new training
                self.outbox.forget()
            return Abstention(b"", "")

        # Pledge. Another request may have begun a session during the training, so `is_new` is out of date.
        floors = await self._floors_with(peer, request.round)
        with self._watched(node, request.round):
            if not self._is_pledged_to(session):
                trained = await self.outbox.vector(update)
                base = strategy.base(received)
                name = f"{request.round}/{basis}/{await _difference_hash(trained, base)}"
                if await self._must_keep_back(node, session, name, trained, base):
                    return Keys(b"", "", ignores_model=isinstance(session.terms.encoding, UpdateEncoding))
                if self._has_given_in_other_round(session):
                    return Keys(b"", "")
                self._begin(peer, session, update, (trained, base), name, floors)
            pledge = self._pledged(request.session)
        return self._keys_of(node, pledge, floors)

    def _is_pledged_to(self, session: AggregationSession) -> bool:
        return self._pledge is not None and self._pledge.client.session == session

    def _keys_of(self, node: Node, pledge: SessionPledge[ClientT], floors: SiteMinimums) -> Keys:
        """The keys of a pledge, with this client's demands, so that the leader can make a list that it accepts."""
        fewest = 0 if self.elected is None else floors.fewest(has_reader=True)
        hosts = None
        if self.elected is not None and pledge.client.hosts is not None:
            hosts = HostSeats.of(pledge.client.hosts, node)
        advert = pledge.client.advert
        return Keys(advert.keys, advert.signature, fewest, is_repeat=pledge.digest in self._pledges.given, hosts=hosts)

    def _has_given_in_other_round(self, session: AggregationSession) -> bool:
        """Whether this peer has sent an update from the same model in another round.

        That round had another cohort, which may have unmasked the update.
        """
        model = f"/{session.model}/"
        prefix = f"{session.round}/"
        of_model = (each for each in self._pledges.given if model in each)
        return self.elected is not None and any(not each.startswith(prefix) for each in of_model)

    def _salt(self, session: AggregationSession) -> str:
        """A salt that lets a round's second update train on other batches. Otherwise the two would be nearly equal."""
        prefix = f"{session.round}/"
        of_round = [each for each in self._pledges.given if each.startswith(prefix)]
        is_second = any(not each.startswith(f"{prefix}{session.model}/") for each in of_round)
        return session.model if is_second else ""

    async def _must_keep_back(
        self, node: Node, session: AggregationSession, name: str, trained: Tensor, base: Tensor
    ) -> bool:
        """Whether an update was sent before, and must not be sent again. The leader then shifts the model.

        Without noise, it may be sent again from the same model, since no sum from that has been revealed. With noise
        it may not: it is paid for once, and a leader that lies could reveal it twice without this client.
        """
        digest = name.rpartition("/")[2]
        given = self._pledges.given
        if isinstance(session.terms.encoding, Distributed):
            return name in given or was_given_unnamed(given, session.round, digest)
        if script_of(node).traits.repeats_rounds:  # as with the absolute error as loss
            return False
        suffix = f"/{digest}"
        is_repeated = any(each.endswith(suffix) and each != name for each in given)
        return is_repeated and await offload(len(trained), _has_changes, trained, base)  # zeros have hidden nobody

    def _begin(
        self,
        server: Peer,
        session: AggregationSession,
        update: Update,
        vectors: tuple[Tensor, Tensor],
        found: str,
        floors: SiteMinimums,
    ) -> None:
        """Join a session, and leave any earlier one.

        `vectors`: the update, and the base to subtract from it. `found`: the update's name in the pledges.
        """
        if self._secrecy.run and session.run != self._secrecy.run:
            raise AggregationAborted("the session belongs to another run")
        self._renew(session.model)
        signer = signer_of(server.node)
        script = script_of(server.node)
        client = self.client_type(session, signer, replace(floors, claims=script.claims()))
        is_cut = "most_examples" not in script.traits.lifted_limits
        weight = self._secrecy.weight(update.num_examples, is_cut=is_cut)
        trained, base = vectors
        given = SessionInput(trained, weight, update.loss, self._secrecy.seed(signer), base)
        vector = PledgedUpdate(server.node, self._secrecy, session, given, self._cuts, self._floors, self._journal)
        if self.outbox.release():
            vector.reread = partial(self._reread, base, found)
        self._pledge = SessionPledge(client, vector, found, session.model, server.id)
        encoding = self._secrecy.way
        if isinstance(encoding, UpdateEncoding):  # with noise, clipping is intended
            if encoding.narrow:
                self._lasting = self._lasting or self._secrecy.seed(signer)
                vector.lasting = self._lasting
            if is_cut:
                self._cuts.examples(server.node, session.round, session.terms.most_examples, update.num_examples)
            # DP-SGD keeps its loss to itself. All sites run the course's function, so all lack a loss if one does.
            has_no_site_a_loss = update.loss is None and self._learner.train.function
            if self._learner.private is None and not has_no_site_a_loss:
                self._cuts.loss(server.node, session.round, encoding.most_loss, update.loss)

    async def _reread(self, base: Tensor, name: str) -> Tensor:
        """The saved update with this name. Any other under the same masks would reveal their difference."""
        update = await self.outbox.saved()
        if update is not None:
            up = self._secrecy.strategy.up
            trained = await offload(up.numel, up.vector, update.params)
            if await _difference_hash(trained, base) == name.rpartition("/")[2]:
                return trained
        raise AggregationAborted("the server asked again for an update that is damaged or replaced on this disk")

    def end_rounds(self, rounds: int) -> None:
        super().end_rounds(rounds)
        self._free_pledge(rounds)

    def _free_pledge(self, rounds: int) -> None:
        """Free the update and the model of a session in the first so many rounds. Its other stages still work."""
        pledge = self._pledge
        if pledge is not None and pledge.round < rounds and isinstance(pledge.vector, PledgedUpdate):
            pledge.vector.given = None
            pledge.vector.reread = None

    async def _floors_with(self, server: Peer, round: int) -> SiteMinimums:
        """This client's requirements in a session of this server, which is a member only if the course says so."""
        me = server.node.id
        trains = self._secrecy.server_trains
        trusts = server.node.transport.admits
        elected = self.elected
        if elected is not None:  # every member sees the sum
            met = partial(elected.has_met, server.node)
            floors = replace(self._floors, admits=lambda peer: peer == me or (met(peer) and trusts(peer)))
            fewest = elected.fewest_in_a_sum
            if not floors.counts_server:
                fewest -= 1
            hosts = floors.hosts or await elected.known_hosts(server.node, round)
            return replace(floors, min_cohort=max(floors.min_cohort, fewest), all_read=True, hosts=hosts)

        def admits(peer: str) -> bool:
            if peer == server.id and peer != me:
                return trains
            return peer == me or (trusts(peer) and self._floors.admits(peer))

        return replace(self._floors, admits=admits, server="" if server.id == me else server.id)

    @property
    def _finds_ranges(self) -> bool:
        return self._secrecy.terms.encoding.range_count > 0

    def _asked(self, peer: Peer, session: str) -> SessionPledge[ClientT]:
        if self.elected is None:
            require_seat(peer, self.server)
        return super()._asked(peer, session)

    async def _meet(self, node: Node, members: Sequence[str]) -> None:
        if self.elected is None:
            return
        has_met = partial(self.elected.has_met, node)
        # A new link ends this wait, or news in the membership table.
        await wait_while(node, lambda: not all(map(has_met, members)), _MEETING_SECONDS)


class SecretTrainer(PledgedTrainer[Client], MaskingMember):
    """A client whose update is masked before it is sent."""

    client_type = Client
    uploads_in_pieces = True

    @FetchUpload.handler
    async def give_piece(self, request: FetchUpload, peer: Peer) -> MaskedPiece:
        """Give a part of the vector that `mask` has signed. However often it is asked, it shows only that vector."""
        self._asked(peer, request.session)
        if self._upload is None or not 0 <= request.start < request.stop <= len(self._upload):
            raise RequestOutdated("this node does not have that piece of a masked update")
        return MaskedPiece(tensors_of(self._upload[request.start : request.stop]))

    def _free_pledge(self, rounds: int) -> None:
        super()._free_pledge(rounds)
        if self._pledge is not None and self._pledge.round < rounds:  # a client that was left out has revealed nothing
            self._upload = None
