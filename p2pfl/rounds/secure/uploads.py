"""A fixed server fetches large masked updates in pieces, and adds each piece as it arrives.

A client answers `Mask` with the signed hash of its update. The server then asks for a few pieces at a time. All
clients send at once, each at its own pace, and an update counts only if all its pieces together have that hash.

The server keeps no piece, so it cannot take out an update that breaks off or has another hash. It empties the sum
instead, and fetches the other updates again. They have the same bytes as before, and nothing has been revealed yet.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping

from blake3 import blake3

from p2pfl.errors import AggregationAborted, LinkError, P2pflError, RemoteProtocolError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.rounds.secure.masked_client import SecretTrainer
from p2pfl.rounds.secure.messages import FetchUpload
from p2pfl.rounds.server.client import Trainer
from p2pfl.sums.encoding import Words
from p2pfl.sums.masked.messages import Masked
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.sliced.pieces import fetch_pieces
from p2pfl.sums.vectors import hash_in, masked_hasher, words_of
from p2pfl.wire.message import Message, Request

__all__ = ["UploadReplies", "Uploads"]


class Uploads:
    """One pass over the updates of a session. `own`: the server's own client, if it trains."""

    def __init__(self, aggregator: Aggregator, node: Node, own: Trainer | None) -> None:
        self._aggregator = aggregator
        self._node = node
        self._own = own
        self._added: dict[str, int] = {}  # by sender, its words that are in the sum
        self._hashers: defaultdict[str, blake3] = defaultdict(masked_hasher)  # of those words

    @property
    def is_sum_whole(self) -> bool:
        """Whether the sum has no piece of an update that was not accepted."""
        return self._added.keys() == self._aggregator.masked.keys()

    async def add_rest(self, peer: Peer) -> None:
        """Add those pieces of a client's update that are not yet in the sum. Raises a P2pflError."""

        def add(start: int, words: Words) -> None:
            self._aggregator.add_piece(start, words)
            self._hashers[peer.id].update(words.data.cast("B"))
            self._added[peer.id] = start + len(words)

        await self.fetch_rest(peer, add)

    async def fetch_rest(self, peer: Peer, use: Callable[[int, Words], None]) -> None:
        """Give `use` each of those pieces with its place. Raises a P2pflError."""
        aggregator = self._aggregator

        async def fetch(start: int, stop: int) -> Words:
            request = FetchUpload(aggregator.session.nonce, start, stop)
            if peer.id == self._node.id:
                assert isinstance(self._own, SecretTrainer), "the server is in the cohort but does not train"
                piece = await self._own.answer(request, peer)
            else:
                piece = await peer.ask(request)
            return words_of(piece.words, aggregator.session.terms.ring, stop - start)

        await fetch_pieces(fetch, use, aggregator.size, len(aggregator.roster), self._added.get(peer.id, 0))

    async def accept(self, peer: Peer, masked: Masked) -> None:
        """Count an update whose pieces have the hash that its client has signed. Raises a P2pflError."""
        await self.add_rest(peer)  # only the server's own update has pieces left
        digest = self._hashers[peer.id].digest()
        if hash_in(masked.words) != digest.hex():
            raise AggregationAborted("has sent pieces that do not match the hash of its update", culprits=(peer.id,))
        self._aggregator.announce(peer.id, digest, masked.signature)


class UploadReplies(Replies[Masked]):
    """The answers to `Mask`. One arrives only with its last piece, so the stage's time limits hold for the upload."""

    def __init__(
        self, uploads: Uploads, node: Node, requests: Mapping[Peer, Request[Masked]], rejoin_seconds: float
    ) -> None:
        super().__init__(node, requests, rejoin_seconds)
        self._uploads = uploads

    def leave_open(self, peer: Peer) -> asyncio.Future[None]:
        """A late upload goes on, and its pieces are dropped. Only its end tells how much time the client needs."""
        if peer in self._open:
            return super().leave_open(peer)
        return asyncio.create_task(self._uploads.fetch_rest(peer, lambda start, words: None))

    def _settle(self, peer: Peer, result: Message | P2pflError) -> None:
        if isinstance(result, P2pflError):
            super()._settle(peer, result)
        else:
            self._later(self._complete(peer, result))

    async def _complete(self, peer: Peer, masked: Message) -> None:
        try:
            await self._uploads.add_rest(peer)
        except P2pflError as error:
            is_cut_off = isinstance(error, LinkError) and not isinstance(error, RemoteProtocolError)
            if is_cut_off and not self._over:  # it is awaited as for any request, and goes on where it broke off
                self._begin(peer, self._body(peer))
            else:
                super()._settle(peer, error)
        else:
            super()._settle(peer, masked)
