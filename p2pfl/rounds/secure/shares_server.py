"""The server's side of aggregation by shares: it forwards the shares and learns only the sum of the updates.

The protocol is that of sums/protocols/additive.py, or that of sums/protocols/threshold_shares.py if some clients
may be lost. Its first stage is `Enlist`, as in every secure aggregation. Clients are not linked to each other, so their
shares go through the server, sealed for their receivers.
"""

from functools import partial

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.messages import Train
from p2pfl.rounds.secure.masked_server import SecureAggregation
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.collector import Collected
from p2pfl.sums.encoding import Ring
from p2pfl.sums.masked.leader import SumSession, WrongShares
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.masked.messages import Masked
from p2pfl.sums.protocols.additive import MAX_CLIENTS, Adder, sealed_bytes
from p2pfl.sums.protocols.threshold_shares import Interpolator
from p2pfl.sums.vectors import digest, words_of, words_schema
from p2pfl.system.offload import unhurried
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Schema, Tensors, TensorSpec

__all__ = ["AddShares", "ShareAggregation", "Split", "SplitShares", "agreed", "packed"]


class SplitShares(Message, reveals=Reveals.OWN_SHARES):
    """The answer to Split: one sealed share for each other client, ordered by id."""

    sealed: Tensors


class Split(Request[SplitShares], reveals=Reveals.RANGES):
    """The complete list of the session's members: ids, keys and signatures. Split your update among them."""

    session: str
    adverts: list[tuple[str, bytes, str]]
    ranges: bytes = b""
    threshold: int = 0
    """As in Share."""
    cover: float | None = None
    """As in Mask."""


class AddShares(Request[Masked], reveals=Reveals.OTHER_SHARES):
    """The clients that have shared, as numbers in the list, and their sealed shares for you, ordered by id.

    Add them to the share that you have kept.
    """

    session: str
    dealers: list[int]
    sealed: Tensors


def packed(sealed: list[memoryview]) -> Tensors:
    """Convert sealed shares for sending, without copying them."""
    return Tensors(_schema(len(sealed), sealed[0].nbytes), sealed)


def agreed(size: int, ring: Ring) -> list[Schema]:
    """All schemas in which sealed shares of `size` integers may arrive, and that of their sum."""
    return [words_schema(ring, size), *(_schema(count, sealed_bytes(size, ring)) for count in range(1, MAX_CLIENTS))]


def _schema(count: int, nbytes: int) -> Schema:
    return tuple(TensorSpec(str(place), "u8", (nbytes,)) for place in range(count))


class ShareAggregation(SecureAggregation[Adder]):
    """The clients add up their updates by shares. All of them, or most, must stay until the end."""

    async def _session(self, node: Node, cohort: Cohort, request: Train) -> Collected:
        node.agree(*agreed(self._secrecy.size, self._secrecy.terms.ring))  # raises if the host lacks the memory
        session, kind = await self._begin(node, request), Adder if self._secrecy.additive else Interpolator
        adder = kind(session, self._secrecy.size, signer_of(node).verifies)
        state = SumSession(node, adder, self._members(node, cohort), partial(self._ask, node, request.round))
        self._cohorts[state] = cohort
        await self._advertise(state, request)
        await self._split(state)
        state.check_sum()
        await self._add(state)
        for peer in state.of(state.aggregator.added):
            self._clients.welcome(node, peer, request.round)
        await unhurried(state.aggregator.totalling())
        for peer in state.of(adder.passed_over):  # it may be innocent, so it is not excluded
            node.emit(WrongShares(state.name_of(peer.id), "has added its shares wrongly, or was dealt a wrong one"))
        return await self._collected(state, state.aggregator.total(), state.aggregator.added)

    async def _split(self, state: SumSession[Adder]) -> None:
        async def take(peer: Peer, shares: SplitShares) -> None:
            state.aggregator.deal(peer.id, shares.sealed.buffers)

        adverts = [(each.peer, each.keys, each.signature) for each in state.aggregator.close_list()]
        members = await state.find_ranges(state.aggregator.roster.peers, adverts)
        state.aggregator.shorten(self._secrecy.size_for(state.aggregator.roster.ranges))
        state.node.agree(*agreed(state.aggregator.size, self._secrecy.terms.ring))
        request = Split(state.nonce, adverts, state.aggregator.roster.ranges, state.aggregator.threshold, state.cover)
        await state.ask(dict.fromkeys(members, request), take)
        state.survivors = state.aggregator.close_shares()

    async def _add(self, state: SumSession[Adder]) -> None:
        async def take(peer: Peer, masked: Masked) -> None:
            words = words_of(masked.words, self._secrecy.terms.ring, state.aggregator.size)
            state.aggregator.add(peer.id, words, await digest(words), masked.signature)

        asks = {
            peer: AddShares(state.nonce, state.survivors, packed(state.aggregator.sealed_for(peer.id)))
            for peer in state.of(state.aggregator.roster.chosen(state.survivors))
        }
        self._is_model_spent = True
        await state.ask(asks, take)
