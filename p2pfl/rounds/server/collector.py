"""Checks the updates of one round, and adds them up as they arrive."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice

from torch import Tensor

from p2pfl.aggregators.mean import WeightedMean
from p2pfl.aggregators.ranked import Ranked
from p2pfl.aggregators.robust import Robust
from p2pfl.aggregators.single import SingleUpdate, SingleUpdates
from p2pfl.errors import AggregationAborted, P2pflError, RemoteProtocolError
from p2pfl.journal.certificate import Contribution
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.rounds.client_metrics import weighted_mean
from p2pfl.rounds.learner import LARGE, seed_of
from p2pfl.rounds.messages import Train, Update
from p2pfl.rounds.payload import vector_behind
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.update_similarity import Diagnosis
from p2pfl.system.offload import HUGE, offload, on_thread_if
from p2pfl.wire.memory import is_allocated

__all__ = ["Collected", "UpdateCollector", "reduced", "reducer_of"]


@dataclass(frozen=True, slots=True)
class Collected:
    """The result of a round. `mean` is the mean of the updates, or None if there was no usable update."""

    mean: Tensor | None
    count: int
    num_examples: float
    loss: float | None
    contributions: tuple[Contribution, ...] = ()  # by seat, if rounds are certified
    discount: float = 1.0  # the share of their weight that the updates have kept together
    metrics: Mapping[str, float] = field(default_factory=dict)  # further metrics of the round
    refused: bool = False  # whether updates came, but none could be used
    must_repeat: bool = False  # whether too many clients were lost, so that the round must be repeated
    updates: Mapping[int, SingleUpdate] = field(default_factory=dict)  # by seat, in place of `mean`, if kept apart
    seats: frozenset[int] = frozenset()  # those whose updates count; `contributions` may name them instead
    failure: str = ""  # why the updates that came have no mean

    @property
    def senders(self) -> frozenset[int]:
        """The seats whose updates count."""
        return self.seats or frozenset(each.seat for each in self.contributions)


class UpdateCollector:
    """Collects the updates of one round as they arrive."""

    def __init__(
        self, node: Node, clients: Clients, reducer: Ranked, round: int, diagnosis: Diagnosis | None = None
    ) -> None:
        self.reducer = reducer
        self._round = round
        self._node = node
        self._clients = clients
        self._diagnosis = diagnosis
        self._losses: list[tuple[float | None, float]] = []
        self._contributions: list[Contribution] = []
        self._seats: set[int] = set()
        self._weight, self._undiscounted = 0.0, 0.0
        self._skipped = 0

    def skip(self, failed: dict[Peer, P2pflError]) -> None:
        """Stop expecting the clients that have failed so far, since the updates of all later seats wait in memory."""
        for peer in islice(reversed(failed), len(failed) - self._skipped):
            self.reducer.give_up(seat_of(peer))
        self._skipped = len(failed)

    async def take(
        self, peer: Peer | None, update: Update, round: int, *, rank: int | None = None, discount: float = 1.0
    ) -> None:
        """Add an update that was requested in `round`.

        `peer`: its sender, or None for the server itself; `rank`: its place in the order, the seat by default.

        Raises RemoteProtocolError or ValueError if the update cannot be used.
        """
        try:
            await self._take(peer, update, round, rank, discount)
        except RemoteProtocolError, ValueError:
            self.reducer.refused += 1
            if rank is None and peer is not None:
                self.reducer.give_up(seat_of(peer))
            raise

    async def _take(self, peer: Peer | None, update: Update, round: int, rank: int | None, discount: float) -> None:
        learner, rules = self._clients.learner, self._clients.rules
        seat, peer_id = (learner.seat, self._node.id) if peer is None else (seat_of(peer), peer.id)
        if update.round != round:
            raise RemoteProtocolError(f"received an update of round {update.round + 1}")
        if self._clients.accepts_abstention(seat, abstains=update.abstains):
            if rank is None:
                self.reducer.give_up(seat)
            return
        if isinstance(update.num_examples, float) and self._clients.sites is None:
            raise RemoteProtocolError(f"the update claims {update.num_examples} examples, which is not an integer")
        if update.num_examples > rules.most_examples:
            raise RemoteProtocolError(
                f"the update claims {update.num_examples} examples; course.most_examples is {rules.most_examples}"
            )
        vector, digest = await self._read(seat, update)
        whole = update.num_examples if rules.by_examples else 1
        weight = whole * discount
        # from here on the update counts, even if this is cancelled
        self.reducer.place(seat if rank is None else rank, vector, weight)
        self._weight, self._undiscounted = self._weight + weight, self._undiscounted + whole
        self._losses.append((update.loss, update.num_examples))
        self._seats.add(seat)
        if self._clients.certify:
            self._contributions.append(Contribution(seat, peer_id, digest, float(weight)))
        if self._diagnosis is not None:
            await on_thread_if(vector.numel() >= LARGE, self._diagnosis.add, vector, weight)
        elif (
            vector.numel() >= HUGE and isinstance(self.reducer, WeightedMean) and is_allocated(update.params.buffers[0])
        ):
            self.reducer.donate(vector)  # it is a link's buffer, or decoded from one

    async def _read(self, seat: int, update: Update) -> tuple[Tensor, str]:
        """The vector of an update, and its hash if rounds are certified."""
        is_only_added = isinstance(self.reducer, WeightedMean) and self._diagnosis is None and not self._clients.certify
        if is_only_added and (on_device := vector_behind(update.params)) is not None:
            return on_device, ""  # Only finite ones stay there.
        strategy = self._clients.strategy
        up = strategy.up if strategy.parts_of is None else strategy.parts_of(seat)
        vector = await offload(up.numel, up.vector, update.params)
        return vector, await self._clients.learner.digest(vector) if self._clients.certify else ""

    async def settle(self) -> None:
        """Add up the updates so far, so that their memory is freed. Nothing is lost if this is cancelled."""
        await offload(self._clients.strategy.up.numel, self.reducer.settle)

    async def collected(self, **metrics: float) -> Collected:
        """The result of the round. `metrics`: further metrics to report."""
        try:
            mean = await reduced(self.reducer, self._clients.strategy.up.numel)
        except AggregationAborted as error:
            return Collected(None, 0, 0, None, failure=str(error))
        num_examples = sum(examples for _, examples in self._losses)
        by_seat = tuple(sorted(self._contributions, key=lambda each: each.seat))
        discount = self._weight / self._undiscounted if self._undiscounted else 1.0
        count, loss = self.reducer.count, weighted_mean(self._losses)
        if self._diagnosis is not None:
            metrics |= self._diagnosis.metrics(mean)
        updates = self.reducer.by_seat if isinstance(self.reducer, SingleUpdates) else {}
        seats = frozenset(self._seats)
        return Collected(mean, count, num_examples, loss, by_seat, discount, metrics, updates=updates, seats=seats)


def reducer_of(clients: Clients, ranks: Iterable[int], request: Train) -> Ranked:
    """Create the reducer for the updates that this request brings: their mean, or the course's robust rule."""
    if (robust := clients.rules.robust).plain:
        return WeightedMean(ranks)
    seed = seed_of(clients.learner.seed, "robust", clients.learner.seat, request.round)
    return Robust(ranks, robust, clients.strategy.unchanged(request.params), seed)


async def reduced(reducer: Ranked, numel: int) -> Tensor | None:
    """The result of a reducer. Robust rules can take seconds, so they run on another thread."""
    if not isinstance(reducer, Robust):
        return await offload(numel, reducer.value)
    return await on_thread_if(numel * reducer.count >= LARGE, reducer.value)
