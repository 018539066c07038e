"""A server whose strategy sees each update, and answers each seat with a vector of its own; see `Seatwise`."""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace

from torch import Tensor

from p2pfl.aggregators.single import SingleUpdates
from p2pfl.node.node import Node
from p2pfl.rounds.messages import Evaluate, Finish, Train
from p2pfl.rounds.server.aggregation import PlainAggregation
from p2pfl.rounds.server.collector import Collected, UpdateCollector
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.strategy import Seatwise
from p2pfl.rounds.update_similarity import Diagnosis
from p2pfl.system.offload import offload
from p2pfl.wire.tensor import Tensors

__all__ = ["SeatwiseServer", "SingleAggregation"]

_Addressable = Train | Evaluate | Finish


class SingleAggregation(PlainAggregation):
    """The leader receives each update, and keeps them apart."""

    def _collector(
        self, node: Node, seats: Sequence[int], request: Train, diagnosis: Diagnosis | None
    ) -> UpdateCollector:
        return UpdateCollector(node, self._clients, SingleUpdates(seats), request.round, diagnosis)


class SeatwiseServer(Server):
    """The server of an algorithm with the trait `single`."""

    _central: Seatwise  # server_algorithm has checked the strategy

    async def _run(self, node: Node) -> None:
        self._clients.address = self._address
        if (parts_of := self._strategy.parts_of) is not None:
            node.agree(*{schema: None for seat in self._clients.seats for schema in parts_of(seat).schemas})
        await super()._run(node)

    async def _ask(self, round: int) -> Train:
        return Train(round, await self._serve())

    async def _serve(self) -> Tensors:
        """Nothing: a request gets its model in `_address`, when its receiver is known."""
        return Tensors((), ())

    async def _address(self, request: _Addressable, seats: Iterable[int]) -> dict[int, _Addressable]:
        """The request of each seat. Seats that get the same tensor share one request, which is encoded once."""
        made: dict[int, tuple[Tensor, _Addressable]] = {}  # by id() of the vector, which is kept alive
        found, size, parts_of = {}, len(self.params), self._strategy.parts_of
        for seat in seats:
            if isinstance(request, Train):
                parts = self._strategy.down
                vector = await offload(size, self._central.broadcast_to, self.params, seat, request.round)
            else:
                parts = self._served
                vector = await offload(size, self._central.serve_to, self.params, seat)
            if id(vector) not in made:
                sent = await offload(size, (parts if parts_of is None else parts_of(seat)).tensors, vector)
                made[id(vector)] = vector, replace(request, params=sent)
            found[seat] = made[id(vector)][1]
        return found

    async def _absorb(self, collected: Collected, round: int) -> None:
        if collected.updates:  # on a thread, because clustering or distilling takes long even for small models
            self.params = await asyncio.to_thread(self._central.absorb_each, self.params, collected.updates, round)
