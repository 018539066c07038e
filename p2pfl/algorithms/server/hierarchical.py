"""Hierarchical federated averaging: edge servers average their own clients, and a root averages the edges.

L. Liu, J. Zhang, S. H. Song, K. B. Letaief: "Client-Edge-Cloud Hierarchical Federated Learning", ICC 2020,
https://arxiv.org/abs/1905.06641. `edge_rounds` is kappa_2 in the paper.

The root is the server of federated averaging, with the edges as its clients. The clients are also those of federated
averaging. Only the edge is new. With masked sums, each edge has sessions with its clients, and passes on their mean.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial

from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import CourseError, LinkClosed, TrainingDiverged, require
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.learn.params import is_finite
from p2pfl.node.events import AggregationFailed, Event
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.algorithm import AVERAGING, Algorithm, Remembering, RoleState, SeatContext, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import WRAPPERS, check_robust, other_roles
from p2pfl.rounds.assembly.summing import secure_parts
from p2pfl.rounds.client_events import ModelOverflowed, RoundMissed
from p2pfl.rounds.compatibility import check_seat
from p2pfl.rounds.compatibility_table import VARIED
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.layers import Layer, layered
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import Evaluate, Finish, Finished, Score, Train, Update, UpdateLate, number
from p2pfl.rounds.requirement import UNSET, Requirement, only
from p2pfl.rounds.script_hooks import MadeMean, script_of
from p2pfl.rounds.server.aggregation import MakeAggregation, PlainAggregation
from p2pfl.rounds.server.attempts import RoundAttempts
from p2pfl.rounds.server.client import Trainer, duties_of
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Strategy, averaging
from p2pfl.rounds.server.update_cache import UpdateCache
from p2pfl.rounds.server.wrappers.optimized import optimized
from p2pfl.system.offload import offload
from p2pfl.topology.graph import Topology
from p2pfl.wire.tensor import Tensors

__all__ = ["HIERARCHICAL", "Edge", "HierarchicalSettings"]

_NO_UPDATE = "no client of this edge sent an update"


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


@dataclass(frozen=True, slots=True)
class _Progress:
    """The progress of an edge with one request of its server."""

    round: int  # the last one that its clients have ended
    params: Tensor
    weight: float = 0  # of the last mean; 0 if there was none
    loss: float | None = None

    def state(self) -> RoleState:
        loss = {} if self.loss is None else {"loss": self.loss}
        return {"round": self.round, "vector": self.params, "num_examples": self.weight, **loss}

    @classmethod
    def stored(cls, state: RoleState) -> _Progress:
        loss = float(state["loss"]) if "loss" in state else None
        return cls(int(state["round"]), as_tensor(state["vector"]), float(state["num_examples"]), loss)


class Edge(Remembering):
    """An edge server: a client of its server, and the server of its own clients.

    It remembers the result. In a script's course it also saves each mean, and works on while its server is away, since
    a script cannot take back a round that it has trained.
    """

    nested_waits = 1
    """In a script's course: see Pace."""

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
        self._owed = UpdateCache(RoundStore(None), lambda _: {}, lambda _: Tensors((), ()))  # `_Progress` is saved
        self._working = asyncio.Lock()  # cancelled work must have ended before the next uses the aggregation
        self._saved_key = ""  # of the request whose progress is in the journal
        self._warned_round = -1
        self._has_overflowed = False  # at the root

    async def run(self, node: Node) -> None:
        node.agree(self._learner.schema, *self._clients.strategy.down.schemas, *self._clients.strategy.up.schemas)
        self._clients.follow_script(node, self.nested_waits)
        if self._clients.sites is not None:
            self._saved_key = str((await self._saved()).get("key", ""))
        if self._over.is_set() or self._saved_key:
            await self._clients.reassemble(node)
        else:
            await self._clients.begin(node)
        self._ready.set()
        try:
            with node.waiting("the end of the course", kind="end"):
                await self._over.wait()
        finally:
            self._owed.close()
        try:
            result = await self._learner.encoded(self.params)
            await self._clients.finish(node, Finish(self._rounds, result, self._has_overflowed))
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
        if self._clients.sites is None:
            return await self._run_rounds(node, request.round, params)
        key = f"{request.round}/{await self._learner.digest(params)}"
        work = partial(self._run_script_rounds, node, request.round, params, key)
        update = await self._owed.update(node, key, work, outlasts_request=True)
        if update.abstains:  # when the server asks again, a site may have returned
            self._owed.forget()
        return update

    async def _run_rounds(self, node: Node, outer_round: int, params: Tensor) -> Update:
        progress = _Progress(outer_round * self._edge_rounds - 1, params)
        central = self._clients.strategy.central()
        for _ in range(self._edge_rounds):
            cohort = await self._clients.cohort(node, progress.round + 1, self._learner.seat)
            step = await self._request(central, progress)
            collected = await self._aggregation.collect(node, cohort, step)
            while collected.must_repeat:
                cohort = await self._clients.cohort(node, step.round, self._learner.seat)
                collected = await self._aggregation.collect(node, cohort, step)
            if collected.mean is None:
                raise CourseError(collected.failure or _NO_UPDATE)
            progress = await _advanced(node, central, progress, collected)
        return await self._answer(outer_round, progress)

    async def _run_script_rounds(self, node: Node, outer_round: int, params: Tensor, key: str) -> Update:
        """A round without a mean keeps the model, so that these sites stay in step with those of other edges."""
        async with self._working:
            progress = _Progress(outer_round * self._edge_rounds - 1, params)
            last = progress.round + self._edge_rounds
            if key == self._saved_key and (saved := await self._saved()).get("key") == key:
                progress = _Progress.stored(saved)
            central = self._clients.strategy.central()
            while progress.round < last:
                collected = await self._collect_from_sites(node, await self._request(central, progress))
                progress = await _advanced(node, central, progress, collected)
                mean = MadeMean(progress.round, collected.senders, float(collected.num_examples), progress.params)
                await script_of(node).note_mean(mean)
                if progress.round == last and not progress.weight:  # not saved, so that this round can be tried again
                    return Update.abstention(outer_round)
                self._saved_key = key
                await self._durable.keep(node, JournalEntry.EDGE_MEAN, {"key": key, **progress.state()})
            return await self._answer(outer_round, progress)

    async def _collect_from_sites(self, node: Node, step: Train) -> Collected:
        """Try a round until it has a mean, or too few sites are left. Raises CourseError if it is hopeless."""
        clients, round = self._clients, step.round
        attempts = RoundAttempts(clients, self._aggregation.fewest)
        cohort = await clients.cohort(node, round, self._learner.seat)
        while (collected := await self._aggregation.collect(node, cohort, step)).mean is None:
            if not node.is_running:  # its sites only seem to be gone, and the round must stay open for a restart
                raise LinkClosed("this node has stopped")
            attempts.demanded = self._aggregation.demanded
            if not collected.must_repeat and attempts.lacks_sites():
                self._warn_of_dropped_updates(node, round, collected)
                break
            if self._aggregation.dead_end:
                raise CourseError(self._aggregation.dead_end)
            if not await attempts.go_on(
                node, round, clients.seats_in(cohort), collected, _announce, is_first=not round
            ):
                raise CourseError(collected.failure or _NO_UPDATE)
            cohort = await attempts.cohort(node, round)
        return collected

    def _warn_of_dropped_updates(self, node: Node, round: int, collected: Collected) -> None:
        sites = self._clients.sites
        if sites is not None and sites.trained and round != self._warned_round:
            self._warned_round = round
            reason = collected.failure or "too few sites are left"
            node.emit(AggregationFailed(round + 1, f"the updates of this edge's sites are left out, since {reason}"))

    async def _saved(self) -> RoleState:
        """The saved progress with its key; empty if there is none."""
        if self._durable.journal is None:
            return {}
        return await offload(len(self.params), self._durable.journal.kept, JournalEntry.EDGE_MEAN) or {}

    async def _request(self, central: Averaging, progress: _Progress) -> Train:
        """The request of the next round."""
        round = progress.round + 1
        sent = await offload(len(progress.params), central.broadcast, progress.params, round)
        return Train(round, await offload(len(progress.params), self._clients.strategy.down.tensors, sent))

    async def _answer(self, outer_round: int, progress: _Progress) -> Update:
        return Update(outer_round, await self._learner.encoded(progress.params), progress.weight, progress.loss)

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
            self._has_overflowed = request.has_overflowed
            if request.has_overflowed:
                node.emit(ModelOverflowed(request.rounds))
            served = await self._learner.decoded(request.params)
            result: RoleState = {"params": served, "rounds": request.rounds}
            await self._durable.conclude(node, request.rounds, result, lambda: self._end(served, request.rounds))
        await self._passed_on.wait()  # our server may leave after this, and it may relay the links to our clients
        return Finished()

    def _end(self, params: Tensor, rounds: int) -> None:
        self.params, self._rounds = params, rounds
        self._over.set()


async def _advanced(node: Node, central: Averaging, progress: _Progress, collected: Collected) -> _Progress:
    """The progress after one more round. Raises TrainingDiverged, since clients block a sender of infinity."""
    round = progress.round + 1
    if collected.mean is None:
        return replace(progress, round=round)
    params = await offload(len(progress.params), central.absorb, progress.params, collected.mean, 1.0, round)
    if not await offload(len(params), is_finite, params):
        node.emit(ModelOverflowed(round + 1))
        raise TrainingDiverged
    weight = collected.num_examples or collected.count  # a masked sum with equal weights does not count examples
    return _Progress(round, params, weight, number(collected.loss))


async def _announce(node: Node, retry: Event) -> None:
    node.emit(retry)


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
    server: Server | Edge
    if parent is None:
        _check(context)
        strategy = optimized(averaging(context.learner), context)
        server = Server(context.learner, settings, children, context.stop, context.journal, strategy)
    else:
        server = Edge(context.learner, settings, children, parent, context.journal, _level(context, context.seat))
    server.nested_waits = rounds
    return (server,)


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
