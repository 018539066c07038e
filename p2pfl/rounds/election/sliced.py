"""The aggregations of a course among peers whose updates are added by slices; see sums/sliced/."""

from collections.abc import Container, Sequence

import torch
from torch import Tensor

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.replica import RoundStep
from p2pfl.errors import RemoteProtocolError
from p2pfl.learn.params import from_buffer
from p2pfl.node.node import Node
from p2pfl.rounds.client_metrics import weighted_mean
from p2pfl.rounds.election.finishing import PeerMasks
from p2pfl.rounds.messages import Train, Update
from p2pfl.rounds.secure.session import SecAggContext
from p2pfl.rounds.server.aggregation import PlainAggregation
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.collector import Collected, UpdateCollector, reducer_of
from p2pfl.rounds.server.strategy import SingleUpdate, mean_of
from p2pfl.rounds.update_similarity import Diagnosis
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.sliced.slicer import Addend, Slicer
from p2pfl.sums.sliced.slicing import Slicing
from p2pfl.sums.vectors import Vector, hash_in

__all__ = ["SlicedMasks", "SlicedMean", "mean_of_slices"]


def mean_of_slices(parts: list[Vector], addends: list[Addend]) -> Vector:
    """The weighted mean of floats, with the bits that a server would get."""
    vectors = (from_buffer(part.data.cast("B"), len(part)) for part in parts)
    return mean_of(map(SingleUpdate, vectors, (each.weight for each in addends), strict=True)).numpy()


class _HashCollector(UpdateCollector):
    """Collects only the hashes and weights of updates, and lets the peers add them."""

    slicing: Slicing

    async def _read(self, seat: int, update: Update) -> tuple[Tensor, str]:
        if not (digest := hash_in(update.params)):
            raise RemoteProtocolError(f"received {update.params} in place of the hash of an update")
        return torch.empty(0), digest

    async def collected(self, **metrics: float) -> Collected:
        offered = sorted(zip(self._contributions, self._losses, strict=True), key=lambda each: each[0].seat)
        addends = [Addend(each.seat, each.update_hash, each.weight) for each, _ in offered]
        mean, seats = await self.slicing.total(self._node, self._round, addends)
        if mean is None:
            return Collected(None, 0, 0, None)
        added = tuple(each for each, _ in offered if each.seat in seats)
        losses = [loss for each, loss in offered if each.seat in seats]
        examples = sum(count for _, count in losses)
        return Collected(torch.from_numpy(mean), len(added), examples, weighted_mean(losses), added, metrics=metrics)


class SlicedMean(PlainAggregation):
    """Each peer takes the mean of one slice of the updates."""

    def __init__(self, slicer: Slicer, clients: Clients) -> None:
        super().__init__(clients)
        self._slicing = Slicing(slicer)

    def _collector(
        self, node: Node, seats: Sequence[int], request: Train, diagnosis: Diagnosis | None
    ) -> UpdateCollector:
        collector = _HashCollector(node, self._clients, reducer_of(self._clients, seats, request), request.round)
        collector.slicing = self._slicing
        return collector

    @property
    def recipe(self) -> Recipe:
        """The way to the last mean."""
        return Recipe(self._slicing.slices)

    async def mean(self, step: RoundStep, recipe: Recipe, total: Vector, request: Train) -> Collected:
        """The mean of another leader's round, from the sum of its slices."""
        return Collected(torch.from_numpy(total), step.count, step.num_examples, step.loss)


class SlicedMasks(PeerMasks):
    """Each peer adds one slice of the masked updates, and takes the masks off the whole sum itself."""

    def __init__(
        self,
        secrecy: SecAggContext,
        consensus: ConsensusDriver,
        given_up: Container[str],
        slicer: Slicer,
        clients: Clients,
    ) -> None:
        super().__init__(secrecy, consensus, given_up, clients)
        self._slicing = Slicing(slicer)
