"""The strategy of a gossip algorithm: what a node sends to its neighbours, and how it uses what it receives.

The roles `Stepping` and `Mixer` are the same for all these algorithms. In each round

    trained = (await steps.fit(learner, params, round)).params
    shared  = steps.give(params, trained)                      # and steps.to(shared, seat) where neighbours differ
    mixed   = own weight * shared + the sum over j of w_ij * what j has given
    params  = steps.take(params, trained, mixed, heard)

Running statistics are only averaged, whatever `give` and `take` do; see rounds/running_statistics.py.
A strategy can have a state. It is committed with the round, and survives a restart.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2pfl.errors import CourseError
from p2pfl.journal.journal import Journal
from p2pfl.learn.memory import like, page_out
from p2pfl.learn.training.train import FitResult
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import Remembering, RoleState, as_tensor
from p2pfl.rounds.client_events import StoppedEarly
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.gossip.catch_up import CatchUp, Lead
from p2pfl.rounds.gossip.node import Gossiping, consensus_distance, neighborhood
from p2pfl.rounds.gossip.script_neighbours import ScriptNeighbours
from p2pfl.rounds.gossip.settings import GossipSettings, MixingSettings
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.running_statistics import GossipStatistics
from p2pfl.rounds.script_hooks import script_of
from p2pfl.rounds.server.server import Best
from p2pfl.rounds.stopping import Goal
from p2pfl.rounds.update_similarity import diagnosed
from p2pfl.system.offload import offload
from p2pfl.topology.graph import Topology
from p2pfl.topology.schedule import Schedule
from p2pfl.topology.weights import Missing, own_weight, received_weights, topology_weights

__all__ = ["Adapt", "CombineThenAdapt", "MixedModel", "Stepping", "averaged"]

_ROUNDING = 1e-9


class MixedModel(NamedTuple):
    """The result of mixing in one round."""

    params: Tensor
    heard: Mapping[int, Tensor]
    """By seat, the vectors that neighbours sent, if they are visible."""
    members: int
    """The number of models in the mixture."""
    metrics: Mapping[str, float] = {}
    """Metrics to report with the round."""
    hidden: Collection[int] = ()
    """The neighbours whose models are in it without being visible."""
    unused: Collection[int] = ()
    """The neighbours in `heard` whose own models are not in it."""
    distance: float | None = None
    """The result of `Adapt.distance`, if it was measured before the mixing."""

    @property
    def seats(self) -> set[int]:
        """The other sites whose models are in it."""
        return set(self.heard).difference(self.unused).union(self.hidden)


class Adapt(Remembering):
    """Train, then mix the trained models. Other algorithms build on this class and override what differs.

    This is the mixing strategy of one node. Vectors are flat float32. Models have the shape (layout.numel,); sent and
    mixed vectors have the shape (parts.numel,). A class of your own gets copies; those of p2pfl write only to `mixed`.
    The names in `state` must differ from those of the role, such as `params`: `resume` gets the whole role's state.
    """

    apart = False
    """Whether neighbours receive different vectors in the same round."""
    averages = True
    """Whether the weights add up to one. If not, `take` must divide."""

    def __init__(self, parts: Payload, missing: Missing = "self", *, restart_every: int = 0) -> None:
        """`parts` are sent. `missing`: what replaces vectors that did not arrive; see `received_weights`.

        `restart_every`: the rounds after which it forgets its state, for links that lose messages at one end only.
        """
        self._restart_every = restart_every
        self._round = 0
        self.parts = parts
        self._missing = missing

    async def fit(self, learner: Learner, params: Tensor, round: int) -> FitResult:
        """Train in a round (from 0). Raises ComputeError; the node then continues with trained = params."""
        self._enter(round)
        return await learner.fit(params, round)

    def _enter(self, round: int) -> None:
        self._round = round
        if self._restart_every and round % self._restart_every == 0:
            self.restart()

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        """The vector that this node adds to the mixture."""
        return trained

    def to(self, shared: Tensor, seat: int) -> Tensor:
        """The vector that is sent to the neighbour in this seat, made from the result of `give`."""
        return shared

    def row(self, graph: Topology, seat: int) -> dict[int, float]:
        """The weights of all nodes that send to this seat, in the graph of a round."""
        return topology_weights(graph, seat)

    def received(self, row: Mapping[int, float], heard: Collection[int]) -> dict[int, float]:
        """The weights of those nodes in `row` whose vectors were received."""
        return received_weights(row, heard, self._missing)

    def own(self, row: Mapping[int, float]) -> float:
        """The weight of this node's own vector, given the weights of the received ones."""
        return own_weight(row)

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        """Make the next model. `heard`: by seat, the neighbours' vectors, which may contain NaN or infinite numbers."""
        return mixed

    def check(self, vector: Tensor) -> None:
        """Raise RemoteProtocolError for a vector that no honest neighbour sends.

        NaN and infinity are checked elsewhere.
        """

    def distance(self, shared: Tensor, heard: Mapping[int, Tensor]) -> float | None:
        """The distance to the neighbours' models of a round, after its `take`. None if none was received."""
        return consensus_distance(self.shown(shared), map(self.shown, heard.values()))

    def shown(self, vector: Tensor) -> Tensor:
        """The model in a sent vector."""
        return vector

    def public(self, params: Tensor) -> Tensor:
        """The vector that is sent to a neighbour that is late, so that it can continue. It is as long as the model."""
        return params

    def adopt(self, params: Tensor, theirs: Tensor) -> Tensor:
        """The model with which this node continues in a neighbour's round.

        `theirs` is the neighbour's `public` vector.
        """
        return theirs

    def restart(self) -> None:
        """Forget the state of earlier rounds, because the node continues with a neighbour's model."""


class CombineThenAdapt(Adapt):
    """Mix the models from before the training, and add the result of the training."""

    def give(self, params: Tensor, trained: Tensor) -> Tensor:
        return params

    def take(self, params: Tensor, trained: Tensor, mixed: Tensor, heard: Mapping[int, Tensor]) -> Tensor:
        return mixed.add_(trained).sub_(params)


class Stepping(Gossiping, ABC):
    """A node that trains and mixes in rounds, by its mixing strategy. Subclasses exchange the models."""

    _stays = False  # after the last round, neighbours have all that they need

    def __init__(
        self,
        learner: Learner,
        settings: GossipSettings,
        schedule: Schedule,
        steps: Adapt,
        stop: int | None = None,
        journal: Journal | None = None,
    ) -> None:
        """`stop`: pause before this round (from 0)."""
        super().__init__(learner, settings, neighborhood(schedule, learner.seat), stop, journal)
        self._schedule = schedule
        self._steps = steps
        self.statistics = GossipStatistics(learner.model, steps.parts, is_mean=steps.averages and not steps.apart)
        # for the last graph, which is often used again
        self._row: tuple[Topology | None, dict[int, float]] = (None, {})
        self._node: Node | None = None
        self._script: ScriptNeighbours | None = None  # only in the course of a script
        self._goal = settings.aim if isinstance(settings, MixingSettings) else Goal()
        self._goal = replace(self._goal, of_clients=learner.is_judged_by_clients)
        self._best = Best(self._goal)

    @abstractmethod
    async def _mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        """Send our vector to the neighbours, and mix it with theirs. Sets `self._round` to the next round."""

    @property
    def parts(self) -> Payload:
        """The parts that are sent to neighbours."""
        return self._steps.parts

    @property
    def personal(self) -> Tensor | None:
        """The model that the strategy trains for this node alone, if it has one."""
        return getattr(self._steps, "personal", None)

    @property
    def kept(self) -> Tensor:
        """The model to end with, by `course.keep`."""
        best = self._best.params if CommonSettings(self._settings).keep == "best" else None
        return self.params if best is None else best

    async def run(self, node: Node) -> None:
        if self._stopped:
            node.emit(StoppedEarly(self._round))
        elif self._settings.is_steered:
            self._goal.check_direction(self._learner.metrics.own)
        self._node = node
        node.agree(self._learner.schema, *self._steps.parts.schemas)
        script = script_of(node)
        if script.traits.waits_like_peers:
            self._script = ScriptNeighbours(node, script, self._neighbors, self._settings, self._clock, self._pace)
            self._script.move_to(self._round)
            node.spawn(self._script.outbox.serve())
        await self._run_rounds(node, self._run_round)

    def _catching_up(self, node: Node) -> CatchUp:
        return replace(super()._catching_up(node), is_scripted=self._script is not None)

    async def _part(self, node: Node) -> None:
        with nullcontext() if self._script is None else self._script.watching(self._settings.rejoin_seconds):
            await super()._part(node)

    async def _greet(self, node: Node, round: int, greeted: asyncio.Event) -> None:
        if self._script is None:
            await super()._greet(node, round, greeted)
        else:
            self._script.tell_done(round)  # by the outbox, or it would overtake the last model on a new link
            greeted.set()

    async def _outlast(self, node: Node, neighbors: Mapping[int, Peer]) -> None:
        if self._script is None:
            await super()._outlast(node, neighbors)
        else:
            await self._script.outlast(self._ended)

    def state(self) -> RoleState:
        rare: RoleState = {"alone": self._lone, "stopped": self._stopped}
        rare = {name: value for name, value in rare.items() if value}
        parts = {**self._best.state(), **self._steps.state(), **self._learner.client_state.state()}
        return {"params": self.params, "round": self._round, **rare, **parts}

    def resume(self, state: RoleState) -> None:
        self.params, self._round = as_tensor(state["params"]), int(state["round"])
        self._lone = int(state.get("alone", 0))
        if self._settings.is_steered:
            self._best.resume(state)
            self._stop_for(str(state.get("stopped", "")))
        self._steps.resume(self._learner.client_state.resume(state))

    def _public(self) -> Tensor:
        return self._steps.public(self.statistics.hidden(self.params))

    async def _run_round(self, node: Node, round: int) -> None:
        node.emit(RoundStarted(round + 1, 1))
        steps, before = self._steps, self.params
        if round == 1:  # a script has read the first weights until now, to judge the mean of round 0
            page_out(self._learner.model.initial)
        fitted = None
        if not self._learner.is_unseen:
            fitted = await self._training.attempt(node, round, steps.fit(self._learner.allowing(1), before, round))
        trained = before if fitted is None else fitted.params
        given = await offload(len(before), steps.give, before, trained)
        shared = await offload(len(given), self.statistics.into, given, trained)
        mix = self._rounded_mixture if steps.parts.halved and steps.averages else self._mixture
        with nullcontext() if self._script is None else self._script.mixing(round):
            mixture = await mix(node, round, shared)
        heard, expected = mixture.heard, len(self._graph(round).senders(self._learner.seat))
        self._lone += mixture.members == 1 and bool(expected or self._overlay)
        self.params = await offload(len(shared), self._next_model, before, trained, given, mixture)
        due = self._settings.is_due(self._learner.seat, round)
        distance = mixture.distance
        if due and distance is None:
            distance = await offload(len(shared), steps.distance, shared, heard)
        metrics = await self._settings.measure(self._learner, self.params, round, fitted, distance, self.personal)
        metrics |= mixture.metrics
        if due and self._settings.is_diagnosed:
            metrics |= await offload(len(shared), diagnosed, before, (shared, *heard.values()))
        if self._settings.is_steered:
            self._steer(metrics, due=due, is_deserted=bool(self._ended) and 2 * (mixture.members - 1) < expected)
        final = bool(self._stopped) or self._round == self._settings.rounds
        if self._script is not None:
            self._script.move_to(self._round)
            await self._note_mean(node, round, mixture.seats)
        await self._durable.commit(node, self._round, self.state(), metrics, final=final)
        node.emit(RoundEnded(round + 1, mixture.members, metrics))
        if self._stopped:
            node.emit(StoppedEarly(self._round))

    def _next_model(self, before: Tensor, trained: Tensor, given: Tensor, mixture: MixedModel) -> Tensor:
        """The strategy's next model, with the running statistics that their rule gives."""
        mean = self.statistics.out_of(mixture.params, given)
        taken = self._steps.take(before, trained, mixture.params, mixture.heard)
        return self.statistics.settled(taken, trained, mean)

    def _steer(self, metrics: Mapping[str, float], *, due: bool, is_deserted: bool) -> None:
        """Note the best model, and stop if the goal is met, or if neighbours have ended and most models are missing."""
        if due:
            self._goal.check(metrics, self._learner.metrics.own)
        self._best.note(self.params, metrics)
        if self._round < self._settings.rounds:
            self._stop_for(self._best.ended(metrics) or "its neighbours have stopped" * is_deserted)

    def _stop_for(self, reason: str) -> None:
        """Run no more rounds, if there is a reason."""
        if reason:
            self._stopped, self._stop = reason, self._round

    async def _rounded_mixture(self, node: Node, round: int, shared: Tensor) -> MixedModel:
        """Mix our vector as the neighbours get it, and keep its rounding error. So the mean of all models stays."""
        sent = await offload(len(shared), self.parts.rounded, shared)
        mixture = await self._mixture(node, round, sent)
        return mixture._replace(params=await offload(len(shared), lambda: (shared - sent).add_(mixture.params)))

    @property
    def _senders(self) -> Iterable[int]:
        return self._schedule.union.senders(self._learner.seat)

    def _follow(self, lead: Lead) -> None:
        self._round = lead.round
        self.params = self.statistics.restored(self._steps.adopt(self.params, lead.params), self.params)
        self._steps.restart()
        if self._script is not None:
            self._script.move_to(self._round)

    def mixing_weights(self) -> dict[int, float]:
        """The weights of the neighbours' models in the latest round, by seat."""
        return self._row[1]

    def _graph(self, round: int) -> Topology:
        """The graph in which this node mixes in its current round."""
        return self._schedule.at(round)

    def _weights(self, graph: Topology) -> dict[int, float]:
        if graph is not self._row[0]:
            self._row = graph, self._steps.row(graph, self._learner.seat)
        return self._row[1]

    def _shares(self, round: int, heard: Collection[int]) -> tuple[float, dict[int, float]]:
        """The weight of our own vector in a round, and by seat the weights of the received ones.

        Raises CourseError if they do not add up to one, because mixing would make models grow or shrink.
        """
        row = self._steps.received(self._weights(self._graph(round)), heard)
        own = self._steps.own(row)
        total = own + sum(row.values())
        if self._steps.averages and not abs(total - 1) < _ROUNDING:
            weights = f"the mixing weights of seat {self._learner.seat} add up to {total:g}"
            raise CourseError(
                f"round {round + 1}: {weights} instead of 1; {type(self._steps).__name__} computes wrong weights"
            )
        return own, row


def averaged(shared: Tensor, own: float, row: Mapping[int, float], heard: Mapping[int, Tensor]) -> Tensor:
    """Compute own * shared + the sum over j of row[j] * heard[j], for weights that add up to one.

    Each step moves from the mean so far towards the next vector. So equal vectors stay exactly equal, and D²
    accumulates no error: in float32, three thirds are not one. This is as fast as a plain sum.
    """
    weighted = [(heard[seat], row[seat]) for seat in sorted(row)]
    weighted.insert(0 if own > 0 else len(weighted), (shared, own))  # the sum of the weights so far must never be zero
    (mixed, total), *rest = weighted
    if not rest:
        return shared.clone()
    ours = like(shared)
    for vector, weight in rest:
        total += weight
        mixed = torch.lerp(mixed, vector, weight / total, out=ours)
    return ours
