"""Synchronous gossip: nodes train and mix models with their neighbours, round by round."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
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
from p2pfl.offload import HUGE, offload
from p2pfl.rounds.gossip.catch_up import Lead, links
from p2pfl.rounds.gossip.equivocation_monitor import EquivocationMonitor
from p2pfl.rounds.gossip.node import RoundsDone, finite_models
from p2pfl.rounds.gossip.settings import MixingSettings
from p2pfl.rounds.gossip.strategy import Adapt, MixedModel, Stepping, averaged
from p2pfl.rounds.learner import Learner
from p2pfl.topology.graph import Topology
from p2pfl.topology.schedule import Schedule
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["Mail", "Mixer", "Model", "SignedModel"]

_ROUNDS_AHEAD = 64  # models of neighbours that are further ahead are dropped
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

    async def _mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        """Send our model to this round's neighbours, and mix it with theirs."""
        heard = await self._exchange(node, round, shared)
        return MixedModel(await self._mix(node, round, shared, heard), heard, len(heard) + 1)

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
        await self._settle_rows(node, round)
        ours = await self._ours(node, round, shared)
        await self._hear_in_time(node, graph, box, ours)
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
        heard = {}
        for seat, mail in box.items():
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
            async with asyncio.timeout(seconds and seconds / 2):
                await self.row_counts.settle(node, lambda seat: self._is_due(seat, round, audible=node.hears(seat)))

    def _weights(self, graph: Topology) -> dict[int, float]:
        return self._weighted(super()._weights(graph))

    async def _hear_in_time(self, node: Node, graph: Topology, box: dict[int, Mail], ours: Model | RoundsDone) -> None:
        """`_hear`, until the course's deadline or the default one."""
        seconds = self._settings.deadline_seconds or self._clock.deadline
        self._awaited = set()
        try:
            with node.waiting(lambda: self._awaited_models(node), kind="models"):
                async with asyncio.timeout(seconds and seconds + self._settings.round_seconds):
                    await self._hear(node, graph, box, ours)
        except TimeoutError:
            if not self._settings.deadline_seconds:
                hang_up(map(node.at, sorted(self._awaited)))
        else:
            self._clock.note(asyncio.get_running_loop().time() - self._clock.began)

    def _awaited_models(self, node: Node) -> str:
        """Words for what the round waits for. They name the neighbours, once these are few."""
        models = f"the models of round {self._round + 1}"
        if not 0 < len(self._awaited) <= _NAMED:
            return models
        names = ", ".join(seat_called(seat, node.members) for seat in sorted(self._awaited))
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
        assert isinstance(ours, Model), "signed models must be the same for all neighbours"
        parts = self._steps.parts
        shared = await offload(parts.numel, parts.vector, ours.params, finite=False)
        async with asyncio.TaskGroup() as group:
            for peer in peers:
                assert peer.seat is not None, "neighbours have seats"
                vector = await offload(parts.numel, self._steps.to, shared, peer.seat)
                theirs = Model(ours.round, await offload(parts.numel, parts.tensors, vector))
                group.create_task(node.tell_all([peer], theirs))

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
        self._pace.note(seat, message.round)
        self._take(message.round, seat, self._read(message))

    @SignedModel.handler
    async def signed_model(self, message: SignedModel, peer: Peer) -> None:
        """Receive a signed model. Even if it is too late to be mixed, its signature can reveal a contradiction."""
        if self._watch is None:
            raise RemoteProtocolError("received a signed model, but course.signed is false")
        seat = self._sender(message, peer)
        vector = self._read(message)
        if message.round >= self._round:
            self._pace.note(seat, message.round)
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
        if seat in self._awaited and self._node is not None:
            self._awaited.discard(seat)
            if not self._awaited:  # waking the node for every single model would cost as much as the mixing
                self._node.notify_change()
        return stored
