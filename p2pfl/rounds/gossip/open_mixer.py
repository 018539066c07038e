"""Synchronous gossip over the changing links of an open course.

When a node has trained, it fixes its neighbours for the round, and sends them its model with their number. Two nodes
mix each other's models only if both have done so, with the Metropolis weight of both numbers. So the mean of all models
stays as it is, however the links change. Every other neighbour is told not to wait.
"""

import math
from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.errors import ImpossibleValue
from p2pfl.node.connection import Connection
from p2pfl.node.events import Event
from p2pfl.node.node import Node
from p2pfl.node.overlay.overlay import Overlay
from p2pfl.node.peer import Peer
from p2pfl.rounds.gossip.catch_up import links
from p2pfl.rounds.gossip.live_graph import GapProbe, RoundGraph
from p2pfl.rounds.gossip.node import RoundsDone
from p2pfl.rounds.gossip.robust import RobustMixer
from p2pfl.rounds.gossip.strategy import MixedModel
from p2pfl.rounds.gossip.synchronous import Mail, Mixer, Model
from p2pfl.rounds.seeds import seed_of
from p2pfl.topology.graph import Topology
from p2pfl.wire.reveals import Reveals

__all__ = ["FellBack", "LinkedModel", "OpenMixer", "OpenRobustMixer"]

_MAX_LINKS = 100
_MAX_PROBE = 64  # the length of a probe, and the size of its numbers


class LinkedModel(Model, reveals=Reveals.OWN_MODEL):
    """A model with the number of neighbours that receive it, and the numbers of the sender's GapProbe."""

    links: int
    probe: tuple[float, ...]

    def __post_init__(self) -> None:
        if not 1 <= self.links <= _MAX_LINKS:
            raise ImpossibleValue(f"links is {self.links}; it must lie in 1 to {_MAX_LINKS}")
        if len(self.probe) > _MAX_PROBE or not math.hypot(*self.probe) < _MAX_PROBE:
            raise ImpossibleValue("probe has too many numbers, or too large ones")


@dataclass(frozen=True, slots=True)
class FellBack(Event):
    """The node was far ahead of most neighbours, and now mixes in their round. Rounds count from 1."""

    round: int
    theirs: int

    def __str__(self) -> str:
        return f"most neighbours are far behind round {self.round}; this node mixes with them in round {self.theirs}"


class OpenMixer(Mixer):
    """A Mixer whose neighbours are those of an overlay."""

    _overlay: Overlay

    def open(self, overlay: Overlay) -> None:
        super().open(overlay)
        self._probe = GapProbe(seed_of(self._learner.seed, "probe", self._learner.seat))
        self._fixed = RoundGraph(((),), seats=(), degrees={})  # of the current round
        self._extras: dict[tuple[int, int], tuple[int, tuple[float, ...]]] = {}  # of models, by round and seat

    def _graph(self, round: int) -> Topology:
        return self._fixed

    async def _mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        box = self._mailbox[round]
        seats = tuple(seat for seat in self._overlay.seats if seat in box or not self._pace.reached(seat, round))
        self._fixed = RoundGraph(((),), seats=seats, degrees={})
        with self._overlay.holding(seats):
            mixture = await super()._mixture(node, round, shared)
        probes = {seat: self._extras[round, seat][1] for seat in mixture.heard}
        self._probe.mix(self._shares(round, probes)[1], probes)
        self._extras = {key: extra for key, extra in self._extras.items() if key[0] > round}
        measured = {} if self._probe.gap is None or not probes else {"spectral_gap": self._probe.gap}
        return mixture._replace(metrics={**mixture.metrics, **measured})

    async def _ours(self, node: Node, round: int, shared: Tensor) -> Model:
        model = await super()._ours(node, round, shared)
        assert isinstance(model, Model), "open courses do not sign models"
        round -= self._pace.surplus
        return LinkedModel(round, model.params, max(1, len(self._fixed.seats)), self._probe.numbers(round))

    async def _exchange(self, node: Node, round: int, shared: Tensor) -> dict[int, Tensor]:
        heard = await super()._exchange(node, round, shared)
        heard = {seat: model for seat, model in heard.items() if seat in self._fixed.seats}
        self._fixed.degrees.update((seat, self._extras[round, seat][0]) for seat in heard)
        return heard

    async def _hear(self, node: Node, graph: Topology, box: dict[int, Mail], ours: Model | RoundsDone) -> None:
        seats, round = self._fixed.seats, self._round
        told: dict[int, Connection] = {}
        while True:
            looked = node.changes
            if self._pace.fall_back(self._overlay.seats, round):
                told, ours = {}, replace(ours, round=round - self._pace.surplus)
                node.emit(FellBack(round + 1, ours.round + 1))
            before, told = told, links(node, {*seats, *self._overlay.seats})
            fresh = {seat: node.peer(link.link.remote) for seat, link in told.items() if link is not before.get(seat)}
            await node.tell_all([fresh[seat] for seat in seats if seat in fresh], ours)
            if others := [fresh[seat] for seat in sorted(fresh) if seat not in seats]:
                await node.tell_all(others, RoundsDone(ours.round))
            self._awaited = {
                seat for seat in seats if seat not in box and self._is_due(seat, round, audible=self._hears(node, seat))
            }
            if not self._awaited:
                return
            await node.change(looked)

    def _is_missed(self, node: Node, seat: int, round: int) -> bool:
        """Only a neighbour that is late is reported, because leaving is normal here."""
        return self._is_due(seat, round, audible=self._hears(node, seat))

    def _sender(self, message: Model, peer: Peer) -> int:
        self._check_round(message.round)
        return self._neighbor(peer)

    @Model.handler
    def model(self, message: Model, peer: Peer) -> None:
        raise ImpossibleValue("received a model without its sender's number of links, but the course is open")

    @LinkedModel.handler
    def linked_model(self, message: LinkedModel, peer: Peer) -> None:
        seat = self._sender(message, peer)
        self._pace.note(seat, message.round)
        round = message.round + self._pace.surplus
        if round >= self._round and self._take(round, seat, self._read(message)):
            self._extras[round, seat] = message.links, message.probe


class OpenRobustMixer(OpenMixer, RobustMixer):
    """A RobustMixer whose neighbours are those of an overlay."""
