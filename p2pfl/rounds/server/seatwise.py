"""A server whose strategy sees each update, and answers each seat with a vector of its own; see `Seatwise`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import TypeVar, cast

from torch import Tensor

from p2pfl.aggregators.ranked import Ranked
from p2pfl.aggregators.single import SingleUpdates
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Asking, Replies
from p2pfl.rounds.messages import Evaluate, Finish, Train
from p2pfl.rounds.offload import offload
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.collector import Collected, seat_of
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.strategy import Seatwise
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import Tensors

__all__ = ["SeatwiseServer"]

ReplyT = TypeVar("ReplyT", bound=Message)
_Addressable = Train | Evaluate | Finish


class SeatwiseClients(Clients):
    """Clients that each get their own request, and whose updates are kept apart."""

    address: Callable[[_Addressable, Iterable[int]], Awaitable[dict[int, _Addressable]]]
    """Makes the request of each seat. The server sets it."""

    def reducer(self, ranks: Iterable[int], request: Train) -> Ranked:
        return SingleUpdates(ranks)

    async def asking(
        self, node: Node, peers: Iterable[Peer], request: Request[ReplyT], rejoin_seconds: float
    ) -> Asking[ReplyT]:
        seats = {peer: seat for peer in peers if (seat := seat_of(peer)) >= 0}
        own = await self.address(cast("_Addressable", request), sorted(seats.values()))
        return Replies(node, {peer: cast("Request[ReplyT]", own[seat]) for peer, seat in seats.items()}, rejoin_seconds)


class SeatwiseServer(Server):
    """The server of an algorithm with the trait `single`."""

    _central: Seatwise  # server_algorithm has checked the strategy

    def _clients_of(self, seats: Iterable[int] | Opening) -> Clients:
        certify = self._durable.journal is not None
        clients = SeatwiseClients(seats, self._settings.rules, self._learner, strategy=self._strategy, certify=certify)
        clients.address = self._address
        return clients

    async def _run(self, node: Node) -> None:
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
