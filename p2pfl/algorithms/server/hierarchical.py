"""Hierarchical federated averaging: edge servers average their own clients, and a root averages the edges.

L. Liu, J. Zhang, S. H. Song, K. B. Letaief: "Client-Edge-Cloud Hierarchical Federated Learning", ICC 2020,
https://arxiv.org/abs/1905.06641. `edge_rounds` is kappa_2 in the paper.

The root is the server of federated averaging, with the edges as its clients. The clients are also those of federated
averaging. Only the edge is new. With masked sums, each edge has sessions with its clients, and passes on their mean.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, replace

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import CourseError, require
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.offload import offload
from p2pfl.rounds.algorithm import AVERAGING, Algorithm, Remembering, RoleState, SeatContext, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import WRAPPERS, check_robust, other_roles
from p2pfl.rounds.assembly.summing import secure_parts
from p2pfl.rounds.client_events import RoundMissed
from p2pfl.rounds.compatibility import check_seat
from p2pfl.rounds.compatibility_table import VARIED
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.layers import Layer, layered
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import Evaluate, Finish, Finished, Score, Train, Update, UpdateLate, number
from p2pfl.rounds.requirement import UNSET, Requirement, only
from p2pfl.rounds.server.aggregation import MakeAggregation, PlainAggregation
from p2pfl.rounds.server.client import Trainer, duties_of
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Strategy, averaging
from p2pfl.rounds.server.wrappers.optimized import optimized
from p2pfl.rounds.steering import MadeMean, note_mean
from p2pfl.topology.graph import Topology

__all__ = ["HIERARCHICAL", "Edge", "HierarchicalSettings"]


@dataclass(frozen=True, slots=True)
class HierarchicalSettings(FedAvgSettings):
    """The table [course] of a course file.

    `fraction`, `quorum`, `weights` and so on apply at the root and at every edge.

    `deadline_seconds` limits one round of an edge with its clients. The deadline for edges covers all of their rounds.

    Learning rate schedules count the rounds of the clients, which are `edge_rounds` per round of the root.
    """

    name: str = "hierarchical"
    edge_rounds: int = bounded(1, least=1)
    """The number of rounds that an edge runs with its clients in each round of the root."""

    def client_rounds(self, topology: Topology, seat: int) -> int:
        return int(self.rounds * self.edge_rounds ** _edges_above(topology, seat))


_Level = tuple[Strategy | None, MakeAggregation]
"""The strategy of an edge with those below it, unless that is plain averaging, and the way it adds their updates."""


class Edge(Remembering):
    """An edge server: a client of its server, and the server of its own clients. It remembers only the result."""

    def __init__(
        self,
        learner: Learner,
        settings: HierarchicalSettings,
        clients: Iterable[int],
        server: int,
        journal: Journal | None = None,
        level: _Level = (None, PlainAggregation),
    ) -> None:
        """`clients`: the seats that train; `server`: the seat whose requests it accepts."""
        self.params: Tensor = learner.model.initial
        self._learner = learner
        self._edge_rounds = settings.edge_rounds
        strategy, aggregation = level
        rules = replace(settings.rules, min_clients=0)  # that counts edges
        self._clients = Clients(clients, rules, learner, strategy=strategy)
        self._aggregation = aggregation(self._clients)
        self.server = server
        self._durable = RoundStore(journal)
        self._rounds = 0  # set when the course is over
        self._ready = asyncio.Event()
        self._over = asyncio.Event()
        self._passed_on = asyncio.Event()  # our clients have received the result

    async def run(self, node: Node) -> None:
        node.agree(self._learner.schema, *self._clients.strategy.down.schemas, *self._clients.strategy.up.schemas)
        if self._over.is_set():
            await self._clients.reassemble(node)
        else:
            await self._clients.assemble(node, len(self._clients.seats))
        self._ready.set()
        with node.waiting("the end of the course", kind="end"):
            await self._over.wait()
        try:
            await self._clients.finish(node, Finish(self._rounds, await self._learner.encoded(self.params)))
        finally:
            self._passed_on.set()

    def resume(self, state: RoleState) -> None:
        if state:
            self.params, self._rounds = as_tensor(state["params"]), int(state["rounds"])
            self._over.set()

    async def _obey(self, peer: Peer) -> Node:
        """Check the sender, and wait until our clients are linked. Messages may arrive before `run` has started."""
        require_seat(peer, self.server)
        await self._ready.wait()
        return peer.node

    @Train.handler
    async def train(self, request: Train, peer: Peer) -> Update:
        node = await self._obey(peer)
        params: Tensor = await self._learner.decoded(request.params)
        central, down = self._clients.strategy.central(), self._clients.strategy.down
        for edge_round in range(self._edge_rounds):
            round = request.round * self._edge_rounds + edge_round
            cohort = await self._clients.cohort(node, round, self._learner.seat)
            sent = await offload(len(params), central.broadcast, params, round)
            step = Train(round, await offload(len(params), down.tensors, sent))
            collected = await self._aggregation.collect(node, cohort, step)
            while collected.must_repeat:
                cohort = await self._clients.cohort(node, round, self._learner.seat)
                collected = await self._aggregation.collect(node, cohort, step)
            if collected.mean is None:
                raise CourseError(collected.failure or "no client of this edge sent an update")
            params = await offload(len(params), central.absorb, params, collected.mean, 1.0, round)
            await note_mean(node, MadeMean(round, collected.senders, float(collected.num_examples), params))
        examples = collected.num_examples or collected.count  # a masked sum with equal weights does not count them
        return Update(request.round, await self._learner.encoded(params), examples, number(collected.loss))

    @Evaluate.handler
    async def evaluate(self, request: Evaluate, peer: Peer) -> Score:
        scores = await self._clients.evaluate(await self._obey(peer), request)
        return scores.merged(each=request.each)

    @UpdateLate.handler
    def update_late(self, news: UpdateLate, peer: Peer) -> None:
        if peer.seat == self.server:
            peer.node.emit(RoundMissed(news.round, news.seconds))

    @Finish.handler
    async def finish(self, request: Finish, peer: Peer) -> Finished:
        node = await self._obey(peer)
        if not self._over.is_set():
            served = await self._learner.decoded(request.params)
            result: RoleState = {"params": served, "rounds": request.rounds}
            await self._durable.conclude(node, request.rounds, result, lambda: self._end(served, request.rounds))
        await self._passed_on.wait()  # our server may leave after this, and it may relay the links to our clients
        return Finished()

    def _end(self, params: Tensor, rounds: int) -> None:
        self.params, self._rounds = params, rounds
        self._over.set()


def _roles_of(context: SeatContext) -> tuple[object, ...]:
    tree: Topology = context.topology.union
    children, parent = tree.children(context.seat), tree.parent(context.seat)
    if parent is not None and not children:
        strategy = layered(averaging(context.learner), context, WRAPPERS)
        each = context.settings.edge_rounds ** _edges_above(tree, context.seat)
        if context.settings.privacy != "plain":
            return (secure_parts(context, strategy, parent, each).client(),)
        return (Trainer(context.learner, parent, context.journal, strategy, duties_of(context, each)),)
    rounds = _rounds_below(tree, context.seat, context.settings.edge_rounds)
    # an edge reports the examples of all its clients together
    together = max(_leaves_below(tree, child) for child in children)
    settings = replace(
        context.settings,
        deadline_seconds=context.settings.deadline_seconds * rounds,
        most_examples=context.settings.most_examples * together,
    )
    if parent is None:
        _check(context)
        strategy = optimized(averaging(context.learner), context)
        return (Server(context.learner, settings, children, context.stop, context.journal, strategy),)
    return (Edge(context.learner, settings, children, parent, context.journal, _level(context, context.seat)),)


def _level(context: SeatContext, seat: int) -> _Level:
    """Masks and compression are between clients and their edge, and all above is plain. Raises ConfigError."""
    tree, settings = context.topology.union, context.settings
    if settings.privacy == "plain" and context.compress.plain:
        return None, PlainAggregation
    are_edges = [bool(tree.children(child)) for child in tree.children(seat)]
    if all(are_edges):  # the robust rule compares them, and not groups
        plain = replace(settings, privacy="plain", robust=replace(settings.robust, groups=0))
        check_robust(replace(context, settings=plain), averaging(context.learner), settings.enough(len(are_edges)))
        return None, PlainAggregation
    require(
        seat > 0 and not any(are_edges),
        f"course.privacy and [compress] are for the clients of an edge, unlike those of seat {seat}; choose a "
        "topology in which each client is below an edge that has only clients",
    )
    wrappers = {layer: WRAPPERS[layer] for layer in (Layer.SHARED_SELECTION, Layer.COMPRESSION)}
    strategy = layered(averaging(context.learner), context, wrappers)
    is_plain = settings.privacy == "plain"
    return strategy, PlainAggregation if is_plain else secure_parts(context, strategy, seat).aggregation


def _check(context: SeatContext) -> None:
    """Raises ConfigError where options do not work together, or a group of clients is too small for them."""
    check_seat(context, HIERARCHICAL, HIERARCHICAL.traits)
    tree: Topology = context.topology.union
    fewest = min(len(below) for seat in range(tree.n) if (below := tree.children(seat)))
    check_robust(context, averaging(context.learner), context.settings.enough(fewest))
    for seat in filter(tree.children, range(tree.n)):
        _level(context, seat)


def _edges_above(tree: Topology, seat: int) -> int:
    """The number of edge servers between a seat and the root."""
    parent = tree.parent(seat)
    return 1 + _edges_above(tree, parent) if parent else 0


def _leaves_below(tree: Topology, seat: int) -> int:
    """The number of clients at or below a seat."""
    return sum(_leaves_below(tree, child) for child in tree.children(seat)) or 1


def _rounds_below(tree: Topology, seat: int, edge_rounds: int) -> int:
    """The deadline of this seat, as a multiple of the deadline of a lowest edge.

    It is one, plus what the edges below may need.
    """
    edges = [child for child in tree.children(seat) if tree.children(child)]
    return 1 + edge_rounds * max((_rounds_below(tree, edge, edge_rounds) for edge in edges), default=0)


def _needs(topology: Topology) -> str | None:
    if not topology.is_tree:
        return "the seats must form a tree with seat 0 as its root, as in the family hierarchy"
    return None


def _leaves(topology: Topology) -> tuple[int, ...]:
    return tuple(seat for seat in range(1, topology.n) if not topology.children(seat))


_REQUIRES = (
    Requirement({}, {"topology.open": UNSET}, "its tree has fixed seats"),
    Requirement({}, {"course.coordinator": only("fixed")}, "its tree has a fixed root"),
    Requirement({}, {"course.unseen": only(0)}, "all clients train"),
    Requirement({}, {"course.server_trains": only(False)}, "its server combines the models of edges, not of clients"),
    Requirement({}, {"course.deadline": only("fixed")}, "the deadline of the server must cover those of its edges"),
    Requirement({}, {"course.ask": UNSET}, "its server draws edges, which have no examples"),
    Requirement({}, {"compress.up.incremental": UNSET}, "ef21 needs a state at the server, and edges keep none"),
    Requirement({}, {VARIED: UNSET}, "it mixes the metrics of all seats"),
)
HIERARCHICAL = Algorithm(
    "hierarchical",
    HierarchicalSettings,
    (Server, Edge, Trainer),
    _roles_of,
    _leaves,
    "hierarchy",
    _needs,
    compresses=True,
    traits=Traits(requires=_REQUIRES, invariants=AVERAGING),
    check=_check,
    others=lambda settings: () if settings.privacy == "plain" else (*other_roles(settings), Edge),
)
"""Edge servers average their own clients, and one server averages the edges. https://arxiv.org/abs/1905.06641"""
