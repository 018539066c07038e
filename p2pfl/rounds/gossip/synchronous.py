"""Synchronous gossip: nodes train and mix models with their neighbours, round by round."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import suppress
from typing import NamedTuple

from torch import Tensor

from p2pfl.errors import RemoteProtocolError
from p2pfl.journal.journal import Journal
from p2pfl.learn.params import is_finite
from p2pfl.node.connection import Connection
from p2pfl.node.events import Cause, UpdateMissing
from p2pfl.node.naming import seat_called
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.waits.pace import hang_up
from p2pfl.rounds.gossip.bridge import Bridge
from p2pfl.rounds.gossip.catch_up import Lead, links
from p2pfl.rounds.gossip.equivocation_monitor import EquivocationMonitor
from p2pfl.rounds.gossip.node import RoundsDone, finite_models
from p2pfl.rounds.gossip.round_weights import ModelWeight, RoundWeight, RoundWeights
from p2pfl.rounds.gossip.script_neighbours import ScriptNeighbours
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt, MixedModel, Stepping, averaged
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.script_hooks import script_of
from p2pfl.system.offload import HUGE, offload
from p2pfl.topology.graph import Topology
from p2pfl.topology.schedule import Schedule
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["Mail", "Mixer", "Model", "ModelFollows", "SignedModel"]

_ROUNDS_AHEAD = 64  # models of neighbours that are further ahead are dropped
# The shares of a round's time limit after which a node sends its model without the weights that it waits for, and a
# bridge its mean without the models. Each leaves time for the next step.
_WEIGHTS_SHARE = 0.5
_BRIDGE_SHARE = 0.75
_NAMED = 8  # a wait names at most so many neighbours
Mail = Tensor | Tensors  # a huge model stays encoded until its round mixes it


class _Circle(NamedTuple):
    """The neighbours in a graph. Valid as long as the node has the same `relations`."""

    graph: Topology
    relations: int
    links: dict[int, Connection]
    """By seat, the connections to the neighbours that receive our model."""
    senders: dict[Peer, int]
    """By peer, the seats of the neighbours that send us their models."""


class Model(Message, reveals=Reveals.OWN_MODEL):
    """The sender's model in this round, and further parts if the algorithm has some. Rounds count from 0."""

    round: int
    params: Tensors


class SignedModel(Model, reveals=Reveals.OWN_MODEL):
    """A model with its sender's signed statement; see `equivocation.Statement`."""

    signature: str


class ModelFollows(Message, reveals=Reveals.NOTHING):
    """The sender's model of this round follows on this link, even if later messages overtake it."""

    round: int


def summed(shared: Tensor, own: float, row: dict[int, float], heard: dict[int, Tensor]) -> Tensor:
    mixed = shared * own
    for other in sorted(row):
        mixed.add_(heard[other], alpha=row[other])
    return mixed


class Mixer(Stepping):
    """A node that exchanges models with its neighbours in each round."""

    _settings: MixingSettings
    mixes_in_step = True

    def __init__(
        self,
        learner: Learner,
        settings: MixingSettings,
        schedule: Schedule,
        stop: int | None = None,
        journal: Journal | None = None,
        watch: EquivocationMonitor | None = None,
        steps: Adapt | None = None,
    ) -> None:
        """`stop`: pause before this round (from 0).
        `watch`: the role that signs and checks models, if there is one.
        `steps`: the mixing strategy; None: mix the trained models.
        """
        super().__init__(learner, settings, schedule, steps or Adapt(learner.parts), stop, journal)
        self._watch = watch
        # connections to neighbours that did not receive our model in the last round
        self._met: dict[int, Connection] = {}
        self._circle: _Circle | None = None  # of the current round
        self._awaited: set[int] = set()  # neighbours whose models the current round still waits for
        self._mailbox: defaultdict[int, dict[int, Mail]] = defaultdict(dict)  # round -> seat -> model
        self._checking: list[tuple[int, int]] = []  # (round, seat) of received models that are being checked
        self._round_weights = RoundWeights()
        self._own_weight: ModelWeight | None = None  # of the current round, if a script's sites have weights
        self._announced: dict[tuple[int, int], Connection | None] = {}  # by round and seat; see ModelFollows

    async def _mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        """Send our model to this round's neighbours, and mix it with theirs."""
        heard = await self._exchange(node, round, shared)
        if self._script is not None:
            return await self._script_mixture(node, round, shared, heard)
        return await self._mixed(node, round, shared, heard)

    async def _mixed(self, node: Node, round: int, shared: Tensor, heard: dict[int, Tensor]) -> MixedModel:
        """Mix these models. The distance comes first where it can, since the mixture then reuses its memory."""
        distance = None
        is_plain = type(self._steps) is Adapt and not self.parts.halved  # others measure other vectors, or later
        if is_plain and self._settings.is_due(self._learner.seat, round):
            distance = await offload(len(shared), self._steps.distance, shared, heard)
        return MixedModel(await self._mix(node, round, shared, heard), heard, len(heard) + 1, distance=distance)

    def _follow(self, lead: Lead) -> None:
        super()._follow(lead)
        for old in [round for round in self._mailbox if round < self._round]:
            del self._mailbox[old]

    async def _mix(self, node: Node, round: int, shared: Tensor, heard: dict[int, Tensor]) -> Tensor:
        """Compute sum_j w_ij x_j in the order of seats. Models that are not finite are left out and reported."""
        mix = averaged if self._steps.averages else summed
        mixed = await offload(len(shared), mix, shared, *self._shares(round, heard), heard)
        # Check the sum once instead of each model, because NaN and infinity remain visible in it.
        if await offload(len(shared), is_finite, mixed):
            return mixed
        sound = await finite_models(node, round, heard)
        if len(sound) == len(heard):
            return mixed  # our own model has diverged
        return await self._mix(node, round, shared, sound)

    async def _exchange(self, node: Node, round: int, shared: Tensor) -> dict[int, Tensor]:
        """Send our model to this round's neighbours, and return their models, by seat."""
        graph, box = self._graph(round), self._mailbox[round]
        if (script := self._script) is None:
            await self._settle_rows(node, round)
            ours = await self._ours(node, round, shared)
            await self._hear_in_time(node, graph, box, ours)
        else:
            with node.waiting(lambda: self._awaited_models(node, script.awaited), kind="models"):
                await self._script_exchange(node, script, round, shared)
        del self._mailbox[round]
        self._round = round + 1
        convicts = () if self._watch is None else self._watch.convicts
        for seat in graph.senders(self._learner.seat):
            if seat in convicts:
                box.pop(seat, None)
                node.emit(
                    UpdateMissing(
                        round + 1, f"seat {seat}", "it has sent two different models in one round", "unusable"
                    )
                )
            elif seat not in box and self._is_missed(node, seat, round):
                cause: Cause = "late" if node.hears(seat) else "lost"
                node.emit(UpdateMissing(round + 1, f"seat {seat}", "it is not linked, or late", cause))
        return await self._opened(node, round, box)

    async def _opened(self, node: Node, round: int, box: dict[int, Mail]) -> dict[int, Tensor]:
        """The decoded models, by seat. Those that are invalid are reported."""
        heard = {}
        for seat, mail in list(box.items()):  # more may arrive meanwhile
            try:
                heard[seat] = mail if isinstance(mail, Tensor) else await asyncio.to_thread(self._decoded, mail)
            except RemoteProtocolError as error:
                node.emit(UpdateMissing.because(round + 1, f"seat {seat}", error))
        return heard

    async def _settle_rows(self, node: Node, round: int) -> None:
        """Wait for the rows of new neighbours. That takes half of a deadline at most, so our model is still in time."""
        if self.row_counts is None:
            return
        seconds = self._settings.deadline_seconds or self._clock.deadline
        with node.waiting("the neighbours' numbers of rows", kind="models"), suppress(TimeoutError):
            async with asyncio.timeout(seconds and seconds * _WEIGHTS_SHARE):
                await self.row_counts.settle(node, lambda seat: self._is_due(seat, round, audible=node.hears(seat)))

    def _weights(self, graph: Topology) -> dict[int, float]:
        if self._own_weight is not None:
            return self._round_weights.weighted(self._own_weight, super()._weights(graph))
        return self._weighted(super()._weights(graph))

    async def _hear_in_time(self, node: Node, graph: Topology, box: dict[int, Mail], ours: Model | RoundsDone) -> None:
        """`_hear`, until the course's deadline or the default one."""
        seconds = self._settings.deadline_seconds or self._clock.deadline
        self._awaited = set()
        try:
            with node.waiting(lambda: self._awaited_models(node, self._awaited), kind="models"):
                async with asyncio.timeout(seconds and seconds + self._settings.round_seconds):
                    await self._hear(node, graph, box, ours)
        except TimeoutError:
            if not self._settings.deadline_seconds:
                hang_up(map(node.at, sorted(self._awaited)))
        else:
            self._clock.note(asyncio.get_running_loop().time() - self._clock.began)

    def _awaited_models(self, node: Node, awaited: Collection[int]) -> str:
        """Words for what the round waits for. They name the neighbours, once these are few."""
        models = f"the models of round {self._round + 1}"
        if not 0 < len(awaited) <= _NAMED:
            return models
        names = ", ".join(seat_called(seat, node.members) for seat in sorted(awaited))
        return f"{models} from {names}"

    async def _ours(self, node: Node, round: int, shared: Tensor) -> Model | RoundsDone:
        """The message that we send in this round: our model, unless we must not sign it."""
        params = await offload(len(shared), self._steps.parts.tensors, shared)
        if self._watch is None:
            return Model(round, params)
        signature = await self._watch.sign(node, round, params)
        return RoundsDone(round) if signature is None else SignedModel(round, params, signature)

    async def _hear(self, node: Node, graph: Topology, box: dict[int, Mail], ours: Model | RoundsDone) -> None:
        """Send our model and wait for those of all neighbours that we hear.

        The model is sent again over every new link. Neighbours that are in a later round are not waited for.
        """
        seat = self._learner.seat
        others = set(self._schedule.union.neighbors(seat)).difference(graph.neighbors(seat))
        told: dict[int, Connection] = {}
        while True:
            looked = node.changes
            if others:
                await self._say_where_we_are(node, others, ours.round)
            before, told = told, self._around(node, graph).links
            fresh = [node.peer(link.link.remote) for other, link in told.items() if link is not before.get(other)]
            if self._steps.apart:
                await self._tell_apart(node, fresh, ours)
            else:
                await node.tell_all(fresh, ours)
            self._awaited = {
                other
                for other in graph.senders(seat)
                if other not in box and self._is_due(other, ours.round, audible=other in told or node.hears(other))
            }
            if not self._awaited:
                return
            await node.change(looked)  # neighbours may have come or gone while we were sending
            if not self._awaited and node.changes == looked + 1:
                return  # the last model arrived, and nothing else has changed

    def _around(self, node: Node, graph: Topology) -> _Circle:
        """The neighbours in this graph, cached because looking them up for each model would be slow."""
        known = self._circle
        if known is None or known.graph is not graph or known.relations != node.relations:
            seat = self._learner.seat
            senders = {peer: other for other in graph.senders(seat) if (peer := node.at(other)) is not None}
            known = self._circle = _Circle(graph, node.relations, links(node, graph.neighbors(seat)), senders)
        return known

    async def _say_where_we_are(self, node: Node, others: Iterable[int], round: int) -> None:
        """Tell neighbours that get no model in this round where we are. They may wait for us in an earlier round."""
        before, self._met = self._met, links(node, others) if round else {}
        fresh = [node.peer(link.link.remote) for other, link in self._met.items() if link is not before.get(other)]
        await node.tell_all(fresh, RoundsDone(round - 1))

    async def _tell_apart(self, node: Node, peers: Iterable[Peer], ours: Model | RoundsDone) -> None:
        """Send each neighbour its own vector. A slow neighbour does not delay the others."""
        by_seat = {peer.seat: peer for peer in peers if peer.seat is not None}
        async with asyncio.TaskGroup() as group:
            async for seat, theirs in self._each_apart(by_seat, ours):
                group.create_task(node.tell_all([by_seat[seat]], theirs))

    async def _each_apart(self, seats: Iterable[int], ours: Model | RoundsDone) -> AsyncIterator[tuple[int, Model]]:
        """The message for each of these neighbours, if they get different vectors."""
        assert isinstance(ours, Model), "signed models must be the same for all neighbours"
        parts = self._steps.parts
        shared = await offload(parts.numel, parts.vector, ours.params, finite=False)
        for seat in seats:
            vector = await offload(parts.numel, self._steps.to, shared, seat)
            yield seat, Model(ours.round, await offload(parts.numel, parts.tensors, vector))

    def _is_missed(self, node: Node, seat: int, round: int) -> bool:
        """Whether to report that a neighbour's model has not arrived."""
        return True

    def _is_due(self, seat: int, round: int, *, audible: bool) -> bool:
        return (audible and not self._pace.reached(seat, round)) or (round, seat) in self._checking

    @Model.handler
    def model(self, message: Model, peer: Peer) -> None:
        if self._watch is not None:
            raise RemoteProtocolError("received an unsigned model, but course.signed is true")
        if message.round < self._round:
            return  # it missed the deadline
        seat = self._sender(message, peer)
        self._note_round(seat, message.round)
        self._take(message.round, seat, self._read(message))

    @SignedModel.handler
    async def signed_model(self, message: SignedModel, peer: Peer) -> None:
        """Receive a signed model. Even if it is too late to be mixed, its signature can reveal a contradiction."""
        if self._watch is None:
            raise RemoteProtocolError("received a signed model, but course.signed is false")
        seat = self._sender(message, peer)
        vector = self._read(message)
        if message.round >= self._round:
            self._note_round(seat, message.round)
        self._checking.append((message.round, seat))
        try:
            await self._watch.check(peer, message.round, message.params, message.signature)
        except RemoteProtocolError:
            peer.node.notify_change()  # so that nobody waits for it
            raise
        finally:
            self._checking.remove((message.round, seat))
        if message.round >= self._round:
            self._take(message.round, seat, vector)

    def _note_round(self, seat: int, round: int) -> None:
        """Note the round of a model. In a script's course, the news that its sender has gone on may come first."""
        if self._script is None or not self._pace.reached(seat, round):
            self._pace.note(seat, round)

    def _sender(self, message: Model, peer: Peer) -> int:
        """The seat of a model's sender. Raises RemoteProtocolError if this node or round is not allowed."""
        self._check_round(message.round)
        graph, known = self._schedule.at(message.round), self._circle
        if known is None or known.graph is not graph or known.relations != peer.node.relations:
            return require_seat(peer, *graph.senders(self._learner.seat))
        seat = known.senders.get(peer)
        return require_seat(peer, *graph.senders(self._learner.seat)) if seat is None else seat

    def _read(self, message: Model) -> Mail:
        """Decode a model, unless that would block the event loop. Raises as `_decoded` does."""
        parts, params = self._steps.parts, message.params
        return params if parts.numel >= HUGE and params.schema in parts.schemas else self._decoded(params)

    def _decoded(self, params: Tensors) -> Tensor:
        """The received vector. Raises RemoteProtocolError for a vector that no honest neighbour sends."""
        vector = self._steps.parts.vector(params, finite=False)
        self._steps.check(vector)
        return vector

    def _take(self, round: int, seat: int, vector: Mail) -> bool:
        """Store a received model, unless it is too far ahead. `_mix` checks later whether it is finite."""
        if stored := round < self._round + _ROUNDS_AHEAD:
            self._mailbox[round][seat] = vector
        if self._script is not None and self._node is not None:
            self._node.notify_change()
        elif seat in self._awaited and self._node is not None:
            self._awaited.discard(seat)
            if not self._awaited:  # waking the node for every single model would cost as much as the mixing
                self._node.notify_change()
        return stored

    # -- in the course of a script; see script_neighbours.py and round_weights.py ----------------------------------

    @property
    def _kept_rounds(self) -> range:
        return range(self._round, self._round + _ROUNDS_AHEAD)

    @RoundWeight.handler
    def round_weight(self, message: RoundWeight, peer: Peer) -> None:
        seat = self._neighbor(peer)
        if script_of(peer.node).traits.has_free_weights and message.round in self._kept_rounds:
            self._round_weights.of_sites[message.round][seat] = message.weight
            peer.node.notify_change()

    @ModelWeight.handler
    def model_weight(self, message: ModelWeight, peer: Peer) -> None:
        seat = self._neighbor(peer)
        if not all(0 <= each < self._schedule.n for each in message.seats):
            raise RemoteProtocolError("received a mean of seats that the course does not have")
        if script_of(peer.node).traits.has_free_weights and message.round in self._kept_rounds:
            self._round_weights.of_models[message.round][seat] = message

    @property
    def _has_bridges(self) -> bool:
        """Whether a mean of several vectors can be sent in place of one. If not, a site with 0 mixes as an equal."""
        is_plain = type(self.parts) is Payload and not self._steps.apart and self._watch is None
        return is_plain and self.row_counts is not None

    def _bridge(self, round: int) -> Bridge | None:
        """None unless this node is a bridge in this round."""
        if self._training.weight or not self._has_bridges:
            return None
        graph = self._graph(round)
        return Bridge(self._round_weights, round, graph, self._learner.seat, super()._weights(graph))

    def _unheard(self, round: int) -> set[int]:
        """The neighbours whose models of this round are still to come, if they are there."""
        senders = self._graph(round).senders(self._learner.seat)
        absent = (seat for seat in senders if seat not in self._mailbox[round])
        return {seat for seat in absent if self._is_due(seat, round, audible=True) or (round, seat) in self._announced}

    @RoundsDone.handler
    def standing(self, message: RoundsDone, peer: Peer) -> None:
        """A model of these rounds that was not announced again on this link will not come."""
        super().standing(message, peer)
        self._note_passed(peer, message.round)
        for (round, seat), link in list(self._announced.items()):
            if seat == peer.seat and round <= message.round and link is not peer.active:
                del self._announced[round, seat]

    @ModelFollows.handler
    def model_follows(self, message: ModelFollows, peer: Peer) -> None:
        self._announced[message.round, self._neighbor(peer)] = peer.active
        kept = self._kept_rounds
        self._announced = {(round, seat): link for (round, seat), link in self._announced.items() if round in kept}
        self._note_passed(peer, message.round)

    def _note_passed(self, peer: Peer, round: int) -> None:
        """A neighbour that speaks of a round has saved all earlier ones, so even its restart needs no model of them."""
        if self._script is not None:
            self._script.outbox.forget_models(self._neighbor(peer), before=round)

    async def _script_exchange(self, node: Node, script: ScriptNeighbours, round: int, shared: Tensor) -> None:
        """Send our weight and our model, and wait for those of the neighbours."""
        receivers = self._graph(round).neighbors(self._learner.seat)
        await self._exchange_weights(script, round, receivers)
        if (bridge := self._bridge(round)) is None:
            await self._post(script, receivers, self._own_weight, await self._ours(node, round, shared))
        else:
            await self._pass_on(node, script, bridge, round, shared)
        # Without the wait for our own model to leave, a slow one-way link would queue the models of all rounds.
        await script.wait_to_mix(lambda: self._unheard(round).union(filter(script.outbox.is_sending, receivers)))

    async def _exchange_weights(self, script: ScriptNeighbours, round: int, receivers: Collection[int]) -> None:
        if self.row_counts is None:
            return
        weights = self._round_weights
        weight = self._training.weight
        script.outbox.post(round, receivers, weights.begin(round, weight))
        await script.wait_for(lambda: self._unheard(round).difference(weights.of_sites[round]), _WEIGHTS_SHARE)
        self._own_weight = weights.label(round, weight, self.row_counts.fixed_row)

    async def _post(
        self, script: ScriptNeighbours, to: Collection[int], label: ModelWeight | None, ours: Model | RoundsDone
    ) -> None:
        """Post all at once, so that a cancelled round announces no model that never comes."""
        letters = dict.fromkeys(to, ours)
        if self._steps.apart:
            letters = {seat: theirs async for seat, theirs in self._each_apart(to, ours)}
        if label is not None:
            script.outbox.post(ours.round, to, label)
        if isinstance(ours, Model):
            script.outbox.post(ours.round, to, ModelFollows(ours.round))
        for seat, letter in letters.items():
            script.outbox.post(ours.round, [seat], letter)

    async def _pass_on(self, node: Node, script: ScriptNeighbours, bridge: Bridge, round: int, own: Tensor) -> None:
        """Send each neighbour its mean as soon as the models for it are there, since another bridge may wait for it."""
        unserved = set(self._graph(round).neighbors(self._learner.seat))

        def lacking(receiver: int) -> set[int]:
            return script.expected(self._unheard(round) & bridge.sources(receiver))

        def missing() -> set[int]:
            return self._unheard(round) if all(map(lacking, unserved)) else set()

        while unserved:
            await script.wait_for(missing, _BRIDGE_SHARE)
            receiver = min(unserved, key=lambda seat: len(lacking(seat)))
            sources = bridge.sources(receiver)
            alike = sorted(seat for seat in unserved if bridge.sources(seat) == sources)
            heard = await self._opened(node, round, self._mailbox[round])
            label, mean = await offload(len(own), bridge.mean, own, heard, sources)
            await self._post(script, alike, label, await self._ours(node, round, mean))
            unserved.difference_update(alike)

    async def _script_mixture(self, node: Node, round: int, shared: Tensor, heard: dict[int, Tensor]) -> MixedModel:
        """Mix the usable models, and name the sites whose training is in the result."""
        heard = await finite_models(node, round, heard)
        if self.row_counts is None:
            return await self._mixed(node, round, shared, heard)
        # Not before now: a round that an early end cancels must not change this site's weight in the final model.
        await self.row_counts.keep(node, self._training.weight)
        if (bridge := self._bridge(round)) is not None:
            label, mean = await offload(len(shared), bridge.mean, shared, heard, heard.keys())
            return MixedModel(mean, heard, len(heard) + 1, hidden=label.seats, unused=heard.keys())
        labels = self._round_weights.of_models[round]
        for seat in sorted(heard.keys() - labels.keys()):
            reason = "its model has come without a weight"
            node.emit(UpdateMissing(round + 1, f"seat {seat}", reason, "unusable"))
            del heard[seat]
        if self._has_bridges:
            heard = {seat: model for seat, model in heard.items() if labels[seat].weight or labels[seat].carried}
        mixed = await self._mixed(node, round, shared, heard)
        bridged = [seat for sender in heard for seat in labels[sender].seats]
        zeros = [seat for seat in heard if not labels[seat].weight]
        return mixed._replace(hidden=bridged, unused=zeros)
