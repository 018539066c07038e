"""A seat of a course among peers. It holds the server's state, follows the leader, and leads while it is elected.

Before a round is committed, a quorum has saved its state to disk. So any later leader can continue from it.
consensus/consensus.py has the rules by which two leaders cannot both commit a round.
"""

import asyncio
import math
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial

from torch import Tensor

from p2pfl.consensus.driver import Deposed
from p2pfl.consensus.ending import Conclude, Concluded, tell_end
from p2pfl.consensus.held_sums import HoldingMember
from p2pfl.consensus.objections import StateDiffers, StateRefused
from p2pfl.consensus.progress import ProgressWatch
from p2pfl.consensus.replica import (
    Derivation,
    Fetched,
    Manifest,
    ProposedState,
    Replay,
    Replica,
    RoundStep,
    Snapshot,
    TensorHash,
)
from p2pfl.consensus.spread_sums import SpreadSumMember
from p2pfl.consensus.witnesses import TooFewWitnesses
from p2pfl.errors import (
    ConfigError,
    JournalError,
    P2pflError,
    PeersLost,
    RemoteProtocolError,
    RequestOutdated,
)
from p2pfl.formats.votes import state_hash_in, whole_state
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.entries import JournalEntry
from p2pfl.node.events import AggregationFailed, RoundEnded
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import peer_at, seated, was_linked
from p2pfl.node.spread.spreader import Spreader
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.node.waits.pace import Pace
from p2pfl.node.waits.relinking import ask_across_links
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.election import sliced
from p2pfl.rounds.election.course_consensus import CourseConsensus
from p2pfl.rounds.election.course_hosts import CourseHosts
from p2pfl.rounds.election.exchange import ExchangedMean, UpdateExchange, is_cheaper_than_slices
from p2pfl.rounds.election.finishing import PeerMasks
from p2pfl.rounds.election.peer_events import LeaderCannotSave
from p2pfl.rounds.election.round_checks import MeanSource, RoundChecks
from p2pfl.rounds.election.seat_parts import SeatParts
from p2pfl.rounds.election.term_leader import PeersGivenUp, RoundWaits, TermLeader, digest_of
from p2pfl.rounds.election.torch_states import TorchArrays
from p2pfl.rounds.messages import Finish, Train, Update
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.privacy_names import CONSISTENT, SECAGG
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.pace_store import PaceStore
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.wrappers.compressed import Coded
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.sliced.slicing import Slicing, is_worth_slicing
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.sums.vectors import Vector, hash_in
from p2pfl.system.offload import offload
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, schema_bytes

__all__ = ["ROLES", "TrainingPeer"]

_MODELS_IN_A_TENSOR = 64  # the most that a peer's manifest can make this node accept
_FLOAT_BYTES = 4
_OPEN_MEMBERS = 8  # assumed for an open course, since its peers choose their way to add before they know each other
_LINGER_SECONDS = 5.0
_RESTART_SECONDS = 60.0  # for nodes that have said goodbye only to start again


class FetchModel(Request[Fetched], reveals=Reveals.NOTHING):
    """Asks the leader for the model of its round, because the sender has derived another one from the state."""


class TrainingPeer:
    """Keeps up with the committed rounds, and leads while it is elected. Its client trains for whoever leads."""

    def __init__(self, context: SeatContext, parts: SeatParts, client: Trainer | None) -> None:
        """`client`: None for a seat 0 without examples."""
        self.rounds = 0  # the number of committed rounds in our journal
        self._context, self._parts, self._client = context, parts, client
        self.strategy = parts.strategy
        self._learner = context.learner
        self._settings: FedAvgSettings = context.settings
        self._durable = RoundStore(context.journal)
        self._run = self._durable.run or "simulated"
        self.common = self._learner.model.initial
        """The model of the last committed round. At the end it is the course's result, which may be an earlier one."""
        self._reason = ""  # why the course is over, once it is
        self._leading: TermLeader | None = None
        self._last: TermLeader | None = None  # in the state of the last committed round
        self._linger_seconds = max(_LINGER_SECONDS, self._settings.rejoin_seconds)  # to wait for nodes that are away
        self._pace = Pace(self._settings.rejoin_seconds, self._settings.deadline_seconds)
        self._paces = PaceStore(self._pace, context.journal)
        self._watch: ProgressWatch | None = None
        self._began = 0.0  # on the event loop's clock
        self.most_bytes = _MODELS_IN_A_TENSOR * self.common.nbytes
        self._arrays = TorchArrays(self._learner.model.is_sound)
        self.replica = Replica(context.journal, self._arrays, self)
        is_open = parts.opening is not None
        voters = range(1 if is_open else context.topology.n)
        self.consensus = CourseConsensus(
            self._run, context.seat, voters, self._keep_vote, self.replica.hold, self._vote(), is_open=is_open,
            seats_early=True, journal=context.journal,
        )  # fmt: skip
        self.hosts = None if parts.secrecy is None or client is None else CourseHosts(context)
        """None unless this peer adds to masked sums."""
        spreader = self.consensus.spreader
        spreader.deadline_seconds = self._settings.deadline_seconds
        self._spread_sums = SpreadSumMember.beside(client, spreader)
        self._exchange = self._make_exchange()
        self._slicer = None if self._exchange else self._make_slicer()
        self._source = self._mean_source()
        self._checks = RoundChecks(self._source, self.consensus, self._wrong_without_mean)
        self._unwitnessed: set[str] = set()  # the sessions whose results this node has given up as the leader
        self._resumed = self.consensus.committed  # before a restart
        self.withholds = self._slicer is not None
        if self.consensus.committed is None:
            self.replica.add(Snapshot.of(self._arrays, self._leader().state()))
        if client is not None:
            client.elected = self
        if isinstance(client, HoldingMember):
            client.slicer = self._slicer

    @property
    def roles(self) -> tuple[object, ...]:
        """This role, and those that it needs besides its client."""
        optional = filter(None, [self._slicer, self._exchange, self._spread_sums])
        return self, self.consensus, self.replica, self.consensus.spreader, *optional

    @property
    def params(self) -> Tensor:
        """The common model; at the end the seat's own result, which may be a personal model."""
        return self._client.params if self._client is not None and self._reason else self.common

    def state(self) -> RoleState:
        return {"params": self.common, "rounds": self.rounds}

    def resume(self, state: RoleState) -> None:
        self.common, self.rounds = as_tensor(state["params"]), int(state["rounds"])

    def _vote(self) -> RoleState | None:
        """The saved vote. Raises JournalError if it is damaged: a voter that may have forgotten it must not vote."""
        try:
            return None if self._durable.journal is None else self._durable.journal.intact(JournalEntry.VOTE)
        except JournalError as error:
            raise JournalError(
                f"the saved vote of this node in run {self._run} is damaged ({error}), so it must not vote in this "
                "run again; start another run, or take part with another identity"
            ) from error

    async def _keep_vote(self, vote: Mapping[str, int | str]) -> None:
        if self._durable.journal is not None:
            await self._durable.journal.keep(JournalEntry.VOTE, vote)

    @property
    def _has_large_means(self) -> bool:
        """Whether updates are large, and only their mean is needed."""
        settings = self._settings
        secrecy = self._parts.secrecy
        nbytes = _FLOAT_BYTES * self._parts.strategy.up.numel if secrecy is None else schema_bytes(secrecy.schema)
        members = self._context.topology.n if self._parts.opening is None else _OPEN_MEMBERS
        is_large = is_worth_slicing(members, nbytes) or self._context.always_slices
        return is_large and settings.robust.plain and not settings.diagnose

    def _make_exchange(self) -> UpdateExchange | None:
        """The role for updates that are sent to every peer, if their compression makes that the cheapest way."""
        up = self._parts.strategy.up
        is_unmasked_mean = self._has_large_means and self._settings.privacy == "plain"
        if is_unmasked_mean and isinstance(up, Coded) and is_cheaper_than_slices(up, self._context.topology.n):
            return UpdateExchange(self.consensus, up, self._learner)
        return None

    def _make_slicer(self) -> Slicer | None:
        """The role for sums by slices. A compressed update is added as it is decoded."""
        settings, secrecy, up = self._settings, self._parts.secrecy, self._parts.strategy.up
        numel = up.numel
        is_dense = isinstance(up, Coded) or type(up).vector is Payload.vector  # unlike the update of one cluster
        if not self._has_large_means or not is_dense or settings.privacy not in ("plain", SECAGG, CONSISTENT):
            return None
        if secrecy is None:
            return Slicer(self.consensus, numel, "f32", settings.deadline_seconds, sliced.mean_of_slices)
        return Slicer(self.consensus, secrecy.size, secrecy.schema[0].dtype, settings.deadline_seconds)

    def _mean_source(self) -> MeanSource:
        if self._parts.secrecy is not None:
            is_one_sum = self._settings.privacy in (SECAGG, CONSISTENT) and not self._settings.robust.groups
            return MeanSource.MASKED_SUM if is_one_sum else MeanSource.LEADER
        if self._exchange is not None:
            return MeanSource.UPDATES
        return MeanSource.LEADER if self._slicer is None else MeanSource.SLICES

    # -- the server's state ----------------------------------------------------------------------------------------

    def _leader(self, state: RoleState | None = None, rounds: int = 0) -> TermLeader:
        """A leader at the start, or in a state after so many rounds."""
        parts, settings, seat = self._parts, self._settings, self._learner.seat
        rules, first, aggregation = settings.rules, int(not settings.server_trains), parts.aggregation
        if parts.secrecy is not None:  # with fewer, each round would fail at once
            with_noise = parts.secrecy.terms.encoding.least(0)
            rules = replace(rules, min_clients=max(rules.min_clients, FEWEST_MASKED, with_noise))
        if self._exchange is not None:
            aggregation = ExchangedMean
        elif self._slicer is not None and parts.secrecy is None:
            aggregation = partial(sliced.SlicedMean, self._slicer)
        elif self._slicer is not None and parts.secrecy is not None:
            aggregation = partial(sliced.SlicedMasks, parts.secrecy, self.consensus, self._unwitnessed, self._slicer)
        elif parts.secrecy is not None and settings.privacy in (SECAGG, CONSISTENT):
            aggregation = partial(PeerMasks, parts.secrecy, self.consensus, self._unwitnessed)
        fixed = [other for other in range(first, self._context.topology.n) if other != seat]
        seats = fixed if parts.opening is None else replace(parts.opening, first_seat=first)
        clients = Clients(
            seats, rules, self._learner, self._client, strategy=parts.strategy, certify=True, pace=self._pace
        )
        clients.profiles = parts.profiles
        leader = TermLeader(settings, clients, aggregation)
        leader.announcer = parts.announcer
        if state is not None:
            leader.resume(whole_state(state, leader.state, rounds))
        return leader

    def hash_in(self, certificate: Certificate) -> str:
        """See replica.Keeper."""
        model = TensorHash(certificate.aggregate_hash, "f32", (len(self.common),))
        return state_hash_in(certificate, lambda: Manifest({}, {"params": model}).hash)

    def check(self, state: RoleState) -> None:
        """See replica.Keeper."""
        try:
            fits = self._leader(state).params.shape == self.common.shape
        except AssertionError, KeyError, RuntimeError, TypeError, ValueError, JournalError:
            fits = False
        if not fits:
            raise RemoteProtocolError("received a state that the server of this course cannot have")

    @property
    def holds_sum(self) -> bool:
        """See replica.Keeper."""
        return isinstance(self._client, HoldingMember) and self._client.holds_sum

    async def replay(self, base: RoleState, step: RoundStep, peer: Peer) -> Replay:
        """See replica.Keeper. A mean that cannot be made from its sum is fetched from the peer."""
        leader = self._leader(base, step.round)
        request = await leader.request(step.round)
        collected, derivation = await self._summed(leader, step, request, peer)
        if derivation.wrong:
            return Replay({}, derivation=derivation)
        if collected is None:
            collected = Collected(await self.replica.fetch(step.mean, peer), step.count, step.num_examples, step.loss)
        return Replay(await leader.repeat(step.round, collected, step.clients), collected.mean, derivation)

    async def _summed(
        self, leader: TermLeader, step: RoundStep, request: Train, peer: Peer
    ) -> tuple[Collected | None, Derivation]:
        """The mean of a step, if this node can make it."""
        if (recipe := step.recipe) is None:
            return None, Derivation()
        if self._exchange is not None:
            mean = await self._exchange.mean(peer.node, step.round, recipe.updates)
            if mean is None:
                return None, Derivation()
            return Collected(mean, step.count, step.num_examples, step.loss), Derivation(is_from_sum=True)
        held = None
        if isinstance(self._client, HoldingMember) and self._parts.secrecy is not None:
            held = self._client.held_total(recipe, self._parts.strategy.up.numel)
        if held is not None:
            if (step.round, step.count) != (held.round, len(held.members)):
                return None, Derivation(wrong=("the round or the sites",))
            if held.wrong:
                return None, Derivation(wrong=tuple(held.wrong))
            derivation = Derivation(is_from_sum=True, members=held.members)
            return await leader.mean(step, recipe, held.words, request), derivation
        if self._slicer is None or not recipe.slices:
            return None, Derivation()
        source = peer if self._source is MeanSource.SLICES else None  # a masked sum has its witnesses
        total = await self._slicer.whole(peer.node, recipe.slices, source)
        if isinstance(total, list):
            return None, Derivation()
        return await leader.mean(step, recipe, total, request), Derivation(is_from_sum=True)

    async def wrong_in(self, proposed: ProposedState, certificate: Certificate | None) -> list[str]:
        """See replica.Keeper."""
        return await self._checks.wrong_in(proposed, certificate)

    async def _wrong_without_mean(self, proposed: ProposedState) -> list[str]:
        assert proposed.base is not None, "the first state is the leader's choice"
        leader = self._leader(proposed.base.state, proposed.round)
        await leader.request(proposed.round)
        own = await leader.repeat(proposed.round, Collected(None, 0, 0, None), clients=0)
        return await self.replica.differences(proposed.snapshot, await self.replica.snapshot(own))

    # -- following -------------------------------------------------------------------------------------------------

    async def run(self, node: Node) -> None:
        strategy = self._parts.strategy
        node.agree((strategy.served or self._learner.parts).schema, *strategy.down.schemas, *strategy.up.schemas)
        if self._parts.secrecy is not None:  # each member holds the masked sum
            node.agree(self._parts.secrecy.schema)
        self._began = asyncio.get_running_loop().time()
        await self.consensus.begun()
        self._watch = watch = ProgressWatch(node, self.consensus, self._pace, lambda: self.rounds)
        with watch.running(self._fewest, None if self._settings.deadline_seconds else self._slicer):
            while True:
                self._keep_seats(node)
                looked = node.changes
                await self._catch_up(node)
                if self._last is not None and self._last.reason:
                    last = self._last  # named only now, since it would hold an old state for a whole term
                    break
                await (self._run_term(node) if self.consensus.leads else self._follow(node, looked))
        served = await last.result()
        self.common = last.params
        lingers = self.consensus.leads or self.consensus.committed is self._resumed
        await tell_end(node, self.consensus, self._linger_seconds, self.common.nbytes, self._began if lingers else None)
        self.consensus.end_course()
        last.report_failure(node)
        if self._client is not None:
            if len(self.common) == len(self._client.params):  # else the site's model has rows of its own
                self._client.params = self.common
            await self._client.conclude(Finish(self.rounds, served))
        self._reason = last.reason
        node.emit(last.ending())

    @property
    def _fewest(self) -> int:
        """The peers without which no round can be made."""
        return max(self._settings.min_clients, 0 if self._parts.secrecy is None else FEWEST_MASKED)

    def _keep_seats(self, node: Node) -> None:
        """Reserve the committed seats. Raises ConfigError if two leaders have given this node's --seat to two nodes."""
        seats = self.consensus.seats
        node.members.reserve({seat: holder for holder, seat in seats.items()})
        if self._parts.opening is None or seats.get(node.id) == node.seat:
            return
        own = node.members.own
        rivals = (each for each in node.members if (each.run, each.seat) == (own.run, own.seat) and each.id != own.id)
        if own.seat in seats.values() or (own.seat != 0 and any(rivals)):
            raise ConfigError(f"another node has seat {own.seat} too; add --fresh, and leave --seat out")

    async def _follow(self, node: Node, looked: int) -> None:
        """Wait for a change. If too few peers are there for a sum, say so, since the leader waits for them too."""
        if self._is_left_behind(node):
            await wait_while(node, lambda: self._is_left_behind(node), _RESTART_SECONDS + self._linger_seconds)
            if self._is_left_behind(node):
                raise PeersLost("the other nodes left as this one joined; if the course is not over, join again later")
        what = "" if self._parts.secrecy is None else self._awaited_peers(node)
        with node.waiting(what, kind="too_few") if what else nullcontext():
            await node.change(looked)

    def _awaited_peers(self, node: Node) -> str:
        """Words for the peers that a masked sum lacks; empty if it has enough."""
        members = self.consensus.members()
        if len(members) >= FEWEST_MASKED:  # with this node, even if one of them does not train
            return ""
        first = int(not self._settings.server_trains)
        there = {node.seat, *(each.seat for each in members)}
        lacking = FEWEST_MASKED - len(there - set(range(first)))
        away = [seat for seat in self.consensus.voters if seat >= first and seat not in there]
        return f"enough peers for a sum: {missing_seats(node, away, lacking)}" if lacking > 0 and away else ""

    def _is_left_behind(self, node: Node) -> bool:
        """Whether this is a newcomer without a round, and the peers that it has met have all said goodbye."""
        if self._settings.endless or self.consensus.committed or not 0 < self._context.least <= self._context.seat:
            return False
        met = [peer for seat in seated(node) if (peer := peer_at(node, seat)) and was_linked(peer)]
        return bool(met) and all(peer.has_left and not peer.connected for peer in met)

    async def _catch_up(self, node: Node, metrics: Mapping[str, float] | None = None) -> None:
        """Adopt the last committed round. If its saved state is damaged, any member gives it again."""
        certificate = self.consensus.committed
        if certificate is None or (self._last is not None and self._last.rounds > certificate.round):
            return
        snapshot, rounds = None, certificate.round + 1
        for peer in (None, *self.consensus.members()):
            with suppress(P2pflError):
                snapshot = snapshot or await self.replica.obtain(self.hash_in(certificate), peer)
        if snapshot is None:
            return
        last, step = self._leader(snapshot.state, rounds), snapshot.step
        del snapshot  # it has the mean
        self.common = last.params
        self._free_past(step, rounds)
        if self.rounds < rounds:
            await self._paces.save()
            loss = {} if step is None or step.loss is None else {"train_loss": step.loss}
            state: RoleState = {"params": last.params, "rounds": rounds}
            if certificate is self._resumed and not last.reason:
                await self._durable.restore(node, rounds, state, certificate)
            else:
                await self._durable.commit(node, rounds, state, metrics or loss, certificate, final=bool(last.reason))
        self._last, self.rounds = last, rounds
        node.notify_change()

    def _free_past(self, step: RoundStep | None, rounds: int) -> None:
        """Free the vectors of the committed rounds. The next one may begin while this node waits for its disk."""
        self._last = None
        self.replica.settle()
        if self._client is not None:
            self._client.end_rounds(rounds)
        self._free_sum(step)

    def _free_sum(self, step: RoundStep | None) -> None:
        if self._slicer is not None and step is not None and step.recipe is not None:
            self._slicer.forget(step.recipe.slices)

    @RoundWaits.handler
    def round_waits(self, news: RoundWaits, peer: Peer) -> None:
        if self.consensus.is_leader(peer):
            peer.node.emit(news.event())

    @PeersGivenUp.handler
    def peers_given_up(self, news: PeersGivenUp, peer: Peer) -> None:
        if not self.consensus.is_leader(peer):
            return
        self._pace.adopt(news.paces)
        if self._watch is not None and (seats := set(news.seats)):
            self._watch.note_given_up(each for each in self.consensus.members() if each.seat in seats)

    @Conclude.handler
    async def conclude(self, request: Conclude, peer: Peer) -> Concluded:
        """Adopt the last round. Only its state says that the course is over."""
        await self.consensus.asker(peer)
        await self.consensus.learn(request.certificate, peer)
        while self.rounds <= request.certificate.round:
            await peer.node.change()
        return Concluded()

    # -- for the client; see ElectedServer -------------------------------------------------------------------------

    @property
    def fewest_in_a_sum(self) -> int:
        settings = self._settings
        trainers = sum(bool(seat or settings.server_trains) for seat in self.consensus.voters)
        return (settings.enough(trainers) // (settings.robust.groups or 1) + 1) // 2

    @property
    def fewest_updates(self) -> int:
        """The fewest updates with which a round can end, by the course and by this site's own minimums."""
        of_course = max(1, self._settings.min_clients)
        if (secrecy := self._parts.secrecy) is None:
            return of_course
        own = self._context.floors or SiteMinimums()
        return max(of_course, own.fewest(has_reader=True), self.fewest_in_a_sum, secrecy.terms.encoding.least(0))

    def is_leader(self, peer: Peer) -> bool:
        return self.consensus.is_leader(peer)

    async def obey(self, peer: Peer) -> None:
        await self.consensus.obey(peer)

    async def model(self, round: int, sent: Tensors, peer: Peer | None) -> Tensors:
        if self.consensus.committed is not None and round <= self.consensus.committed.round:
            raise RequestOutdated(f"round {round + 1} is already committed")
        if peer is not None and self.consensus.leadership is not None:
            self._checks.note_begun(round, self.consensus.leadership.term, peer)
        if not (hashes := hash_in(sent)):
            return sent
        if self._leading is not None and (own := self._leading.sent) is not None:
            return own
        state, model = hashes[: len(hashes) // 2], hashes[len(hashes) // 2 :]
        derived = await self._derived(state, round, peer)
        if peer is None or await digest_of(derived) == model:
            return derived
        fetched = (await ask_across_links(peer, FetchModel())).params
        if await self._are_close(derived, fetched):
            return fetched
        is_repaired = await self.replica.repair(state, peer)
        if is_repaired and await self._are_close(await self._derived(state, round, peer), fetched):
            return fetched
        peer.node.emit(StateDiffers(round + 1, peer.name, "the model to train from"))
        await self.consensus.dissent(peer, round)
        raise StateRefused("the model to train from does not follow from the committed state")

    async def _derived(self, state: str, round: int, peer: Peer | None) -> Tensors:
        """The model that a leader sends from the state with this hash."""
        snapshot = await self.replica.obtain(state, peer)
        self.replica.free_mean(state)  # a peer with a slow disk trains before it has saved the commit
        self._free_sum(snapshot.step)
        return (await self._leader(snapshot.state, round).request(round)).params

    async def _are_close(self, one: Tensors, other: Tensors) -> bool:
        down = self._parts.strategy.down
        return await offload(down.numel, lambda: self._arrays.are_close(down.vector(one), down.vector(other)))

    @FetchModel.handler
    async def fetch_model(self, request: FetchModel, peer: Peer) -> Fetched:
        await self.consensus.asker(peer)
        if self._leading is None or (sent := self._leading.sent) is None:
            raise RequestOutdated("this node leads no round")
        return Fetched(sent)

    def note_sent(self, update: Update) -> None:
        if self._exchange is not None:
            self._exchange.offer(update)

    def withhold(self, vector: Vector, digest: str) -> Tensors:
        assert self._slicer is not None, "only sums by slices leave an update at its client"
        return self._slicer.withhold(vector, digest)

    async def known_hosts(self, node: Node, round: int) -> KnownHosts | None:
        return None if self.hosts is None else await self.hosts.known(node, round)

    def has_met(self, node: Node, peer_id: str) -> bool:
        seat, end = node.members.seat_of(peer_id), math.inf if self._parts.opening else self._context.topology.n
        if seat is None or not int(not self._settings.server_trains) <= seat < end:
            return False
        return peer_id == node.id or was_linked(node.peer(peer_id))

    # -- leading ---------------------------------------------------------------------------------------------------

    async def _run_term(self, node: Node) -> None:
        """Lead until the course is over or another node leads. A round that is not committed by then is void."""
        try:
            await self.consensus.while_leading(node, self._lead(node))
        finally:
            self._leading = None

    async def _lead(self, node: Node) -> None:
        term = await self.consensus.elected(node)
        try:
            if (pending := self.consensus.pending) is not None:
                await self.consensus.certify(node, replace(pending, term=term, signatures={}))
                await self._catch_up(node)
                if self._last is not None:  # its own leader may have died before it could report it
                    node.emit(RoundEnded(self.rounds, len(pending.contributions), await self._last.own_metrics()))
                return  # the course may be over
            await self._await_voters(node)
            await self._catch_up(node)
            if (committed := self.consensus.committed) is None:
                self.replica.add(start := await self.replica.snapshot(self._leader().state()))
            elif self._last is not None and self._last.rounds > committed.round:
                start = self.replica[self.hash_in(committed)]
            else:
                raise JournalError("no linked node has the state of the last round")
            self._leading = leader = self._leader(start.state, self.rounds)
            base = start.manifest.hash
            del start  # it would hold this state for the whole term
            with leader.keeping_founders(node, lambda: committed):
                await leader.lead_term(node, base, partial(self._propose, leader))
            if leader.hung_seconds is not None and not leader.reason:
                self.consensus.note_stall(leader.hung_seconds, limit=0.0)
        except Deposed:
            return
        except TooFewWitnesses as error:  # the round begins again from the committed state
            node.emit(AggregationFailed(self.rounds + 1, str(error)))
        except JournalError as error:  # a leader must be able to save what it proposes
            node.emit(LeaderCannotSave(str(error), disk=error.disk))
            self.consensus.resign()

    async def _await_voters(self, node: Node) -> None:
        """Wait until all seats are taken with which a course begins. Give nodes that have not been met time to link."""
        settings, since = self._settings, self._began
        wanted = [seat for seat in self.consensus.voters if seat != node.seat and (seat or settings.server_trains)]
        if self.consensus.committed is None:
            if settings.min_clients:
                return
            with node.waiting("links") as reword:
                while empty := [seat for seat in wanted if node.members.at(seat) is None]:
                    reword(missing_seats(node, empty, len(empty)))
                    await node.change()
            since = asyncio.get_running_loop().time()
        elif (exchange := exchange_of(node)) is not None and not exchange.rule.has_consented:
            return  # the round waits for the sites that it needs, and names them
        with suppress(TimeoutError):
            async with asyncio.timeout_at(since + self._linger_seconds):
                await node.meet(seat for seat in wanted if not was_linked(peer_at(node, seat)))

    async def _propose(self, leader: TermLeader, node: Node, collected: Collected, metrics: Mapping[str, float]) -> str:
        """See elected.Propose."""
        snapshot = await self.replica.snapshot(leader.state(), collected.mean)
        snapshot = replace(snapshot, step=leader.step(collected, snapshot.mean) if snapshot.mean else None)
        self.replica.offer(node, snapshot)
        witnesses = await self._witnesses(node, snapshot, collected)
        manifest = snapshot.manifest
        model = manifest.tensors["params"].hash
        await self.consensus.propose(node, model, manifest.hash, collected.contributions, witnesses)
        await self._catch_up(node, metrics)
        return manifest.hash

    async def _witnesses(self, node: Node, snapshot: Snapshot, collected: Collected) -> dict[str, str]:
        step = snapshot.step
        if self._source is not MeanSource.MASKED_SUM or step is None or step.recipe is None:
            return {}
        try:
            return await self.replica.witnesses(
                node, snapshot, step.base, {each.peer for each in collected.contributions}
            )
        except TooFewWitnesses:
            self._unwitnessed.add(step.recipe.nonce)
            raise


ROLES = (TrainingPeer, CourseConsensus, Replica, Spreader, Slicer, Slicing, UpdateExchange)
