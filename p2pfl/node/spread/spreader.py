"""Spreads a long request that many members get, so that the leader's link carries it only once.

The leader asks each member as before, but with a notice in place of the request. The pieces come from other members,
on the ways in grid.py. A member answers only if they have the hash in the notice, so the request is still the leader's
own. It fetches from the leader whatever is late or wrong. Nobody is blamed for that, since an honest member passes on
a piece before it can check it.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from p2pfl.errors import MessageError, RemoteProtocolError, RequestOutdated
from p2pfl.node.flow.handling import patiently
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.node.spread.grid import SpreadGrid, numbers_in, runs_of
from p2pfl.node.spread.pieces import (
    MAX_SPREAD_BYTES,
    FetchPieces,
    PiecesSent,
    RequestPiece,
    SpreadNotice,
    packed,
    packed_hash,
    piece_body,
    piece_span,
    unpacked,
)
from p2pfl.wire.codec import MismatchError, decode, encode
from p2pfl.wire.message import Message, reveals_of, wire_tag_of
from p2pfl.wire.packet import Body
from p2pfl.wire.reveals import Reveals

__all__ = ["SPREAD_FROM_BYTES", "SPREAD_FROM_RECEIVERS", "Spreader", "SpreadingGroup", "tell_if_ready"]

log = logging.getLogger(__name__)

SPREAD_FROM_RECEIVERS = 24
"""Fewer members get each request directly. Spreading adds ten hops to a masked round, or 0.5 s at a latency of 50 ms.
The leader's copies for 23 members take about as long at 10 Mbit/s, and less on any faster link.
"""
SPREAD_FROM_BYTES = 1024
"""A shorter request costs the leader little more than its notice."""
_WAIT_SECONDS = 0.5  # for a hop between two members, besides latency and bytes
_SLOWEST = 1 << 20  # assumed lowest rate of a link, in bytes per second
_SHARE_OF_A_DEADLINE = 1 / 8  # the longest wait for one hop
_LOST_SECONDS = 30.0  # after the leader has said that it has sent a piece
_EARLY_SECONDS = 5.0  # for which a piece is kept without its notice
_MAX_EARLY_PIECES = 256
_MAX_EARLY_BYTES = 2 * MAX_SPREAD_BYTES


class SpreadingGroup(Protocol):
    """Knows the members; see ConsensusDriver."""

    def members(self) -> list[Peer]: ...
    async def asker(self, peer: Peer) -> int: ...


@dataclass(frozen=True, slots=True, eq=False)
class _Offered:
    """A request of this node, while it is being asked."""

    hash: bytes
    content: bytes
    count: int  # of pieces
    reveals: Reveals | None
    receivers: frozenset[Peer]

    def piece(self, number: int) -> Body:
        span = piece_span(len(self.content), self.count, number)
        return piece_body(self.hash, number, memoryview(self.content)[span], self.reveals)


class _EarlyPiece(NamedTuple):
    time: float
    sender: Peer
    piece: RequestPiece


@dataclass(slots=True, eq=False)
class _Gathering:
    """A request whose pieces this node is collecting. The lists have an entry for each piece."""

    notice: SpreadNotice
    leader: Peer
    reveals: Reveals | None
    sources: list[Peer | None]  # None: that member is not linked
    due: list[float]  # the time to fetch it from the leader
    column: int = 0
    targets: Sequence[Peer] = ()  # those that still wait for the piece of `column`
    pieces: dict[int, memoryview] = field(default_factory=dict)
    fetched: set[int] = field(default_factory=set)  # the pieces that the leader has been asked for
    has_grown: asyncio.Event = field(default_factory=asyncio.Event)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def missing(self) -> list[int]:
        return [number for number in range(len(self.sources)) if number not in self.pieces]

    @property
    def content(self) -> bytes:
        return b"".join(self.pieces[number] for number in range(len(self.sources)))

    def take(self, piece: RequestPiece, sender: Peer) -> None:
        """Keep a piece if it is expected from this sender, and pass on that of our column."""
        number = piece.number
        if piece.hash != self.notice.hash or number not in self.missing or sender is not self.sources[number]:
            return
        [content] = piece.content.buffers
        span = piece_span(self.notice.size, len(self.sources), number)
        if content.nbytes != span.stop - span.start:
            return
        self.pieces[number] = content
        self.has_grown.set()
        if number == self.column:
            body = piece_body(piece.hash, number, content, self.reveals)
            for target in self.targets:
                tell_if_ready(target, body)
            self.targets = ()


def tell_if_ready(peer: Peer, body: Body) -> None:
    """Send a statement, unless the peer is away or behind. It then asks the leader, so no queue grows here."""
    if peer.active is not None and peer.active.may_tell():
        try:
            peer.active.tell(body)
        except MessageError as error:
            log.info("%s must fetch a message from the leader: %s", peer.name, error)


class Spreader:
    """The role with both sides. Whoever handles a request also handles its notice, and calls `gather`."""

    accompanies = True  # another role ends the node

    def __init__(self, group: SpreadingGroup) -> None:
        self.deadline_seconds = 0.0
        """The leader's time for an answer, if the course sets one. A member that hangs must not use it up."""
        self.direct_bytes = 0
        """A request goes to each member directly if all its copies together are no longer. That saves two hops."""
        self._group = group
        self._offered: list[_Offered] = []
        self._was_spread: dict[type[Message], bool] = {}  # the last request of each kind
        self._gatherings: list[_Gathering] = []  # in the order of their notices
        self._early: deque[_EarlyPiece] = deque()
        self._silent: set[Peer] = set()  # have let us wait in vain, and have passed nothing on since

    # -- the leader --------------------------------------------------------------------------------------------------

    def are_many(self, peers: Iterable[Peer]) -> bool:
        """Whether a request to these peers is worth spreading, if it is long."""
        return len(_reachable(peers)) >= SPREAD_FROM_RECEIVERS

    def has_spread(self, kind: type[Message]) -> bool:
        """Whether `spread` has sent the last request of this kind in pieces."""
        return self._was_spread.get(kind, False)

    @contextmanager
    def spread(self, request: Message, peers: Iterable[Peer]) -> Iterator[dict[Peer, SpreadNotice]]:
        """Send the pieces of a request to these peers, and keep them during the block.

        Gives the notice for each peer that must be asked with one. All others must get the request itself.
        """
        receivers = _reachable(peers)
        content = packed(encode(request)) if len(receivers) >= SPREAD_FROM_RECEIVERS else b""
        all_copies = len(content) * len(receivers)
        is_worth_it = all_copies > self.direct_bytes and SPREAD_FROM_BYTES <= len(content) <= MAX_SPREAD_BYTES
        self._was_spread[type(request)] = is_worth_it
        if not is_worth_it:
            yield {}
            return
        notice = SpreadNotice(packed_hash(content), len(content), runs_of(receivers))
        grid = SpreadGrid(sorted(receivers), notice.hash)
        offered = _Offered(notice.hash, content, grid.width, reveals_of(type(request)), frozenset(receivers.values()))
        with self._offering(offered):
            for number, head in enumerate(grid.heads):
                tell_if_ready(receivers[head], offered.piece(number))
            yield dict.fromkeys(receivers.values(), notice)

    @contextmanager
    def withhold(self, request: Message, peer: Peer) -> Iterator[SpreadNotice]:
        """Keep a request during the block, for a peer that can probably make it from what it has; see `gather`."""
        content = packed(encode(request))
        notice = SpreadNotice(packed_hash(content), len(content), [])
        with self._offering(_Offered(notice.hash, content, 1, reveals_of(type(request)), frozenset({peer}))):
            yield notice

    @contextmanager
    def _offering(self, offered: _Offered) -> Iterator[None]:
        self._offered.append(offered)
        try:
            yield
        finally:
            self._offered.remove(offered)

    @FetchPieces.handler
    async def give_pieces(self, request: FetchPieces, peer: Peer) -> PiecesSent:
        offered = next((each for each in self._offered if each.hash == request.hash and peer in each.receivers), None)
        if offered is None:
            raise RequestOutdated("this node no longer waits for the answer to that request")
        for number in sorted(set(request.numbers).intersection(range(offered.count))):
            await peer.tell_encoded(offered.piece(number))
        return PiecesSent()

    # -- a member ----------------------------------------------------------------------------------------------------

    async def gather[MessageT: Message](
        self, kind: type[MessageT], notice: SpreadNotice, leader: Peer, guess: MessageT | None = None
    ) -> MessageT:
        """The request that a member's notice stands for. `guess`: it is taken if it has the hash. Raises a P2pflError.

        The requests of one leader are returned in the order of their notices, as a link would deliver them.
        """
        await self._group.asker(leader)
        if guess is not None and packed_hash(packed(body := encode(guess))) == notice.hash:
            incoming = body.content
        else:
            incoming = unpacked(await self._content(self._begin(notice, leader, reveals_of(kind))))
        if incoming.wire_tag != wire_tag_of(kind):
            raise MismatchError(f"{incoming.tag[:40]!r} was spread, but {kind.tag} was announced")
        request = decode(kind, incoming)
        if (tap := leader.node.dispatch.tap) is not None:
            tap.received(leader.id, incoming)
        return request

    async def catch_up(self, leader: Peer) -> None:
        """Wait until `gather` has ended for the notices that this peer has sent so far."""
        await _ended(self._gatherings_of(leader))

    def _gatherings_of(self, leader: Peer) -> list[_Gathering]:
        return [each for each in self._gatherings if each.leader is leader]

    @RequestPiece.handler
    def take_piece(self, piece: RequestPiece, peer: Peer) -> None:
        self._silent.discard(peer)
        gatherings = [each for each in self._gatherings if each.notice.hash == piece.hash]
        for gathering in gatherings:
            gathering.take(piece, peer)
        if not gatherings and peer.seat is not None:
            self._keep_early(_EarlyPiece(asyncio.get_running_loop().time(), peer, piece))

    def _keep_early(self, new: _EarlyPiece) -> None:
        early = self._early
        early.append(new)
        size = sum(each.piece.content.nbytes for each in early)
        while early and (
            size > _MAX_EARLY_BYTES or len(early) > _MAX_EARLY_PIECES or early[0].time < new.time - _EARLY_SECONDS
        ):
            size -= early.popleft().piece.content.nbytes

    def _begin(self, notice: SpreadNotice, leader: Peer, reveals: Reveals | None) -> _Gathering:
        seats = numbers_in(notice.seats)
        own = seat_of(leader.node)
        if not seats:
            return _Gathering(notice, leader, reveals, [None], [-math.inf])
        if own not in seats:
            raise RequestOutdated("this node does not have the seat that the request was sent to")
        members = {seat_of(peer): peer for peer in self._group.members()}
        self._silent.intersection_update(members.values())
        grid = SpreadGrid(seats, notice.hash)
        column = grid.column(own)
        sources = [leader if seat is None else members.get(seat) for seat in grid.sources(own)]
        targets = [members[seat] for seat in grid.targets(own) if seat in members]
        now = asyncio.get_running_loop().time()
        hop = self._hop_seconds(notice, leader)
        # The row gets twice the time, since each of its members may first wait for its own head.
        due = [now + (hop if number == column else 2 * hop) for number in range(grid.width)]
        return _Gathering(notice, leader, reveals, sources, due, column, targets)

    def _hop_seconds(self, notice: SpreadNotice, leader: Peer) -> float:
        round_trip = leader.statistics().rtt_seconds or 0.0
        seconds = _WAIT_SECONDS + 2 * round_trip + notice.size / _SLOWEST
        return min(seconds, _SHARE_OF_A_DEADLINE * self.deadline_seconds or math.inf)

    async def _content(self, gathering: _Gathering) -> bytes:
        """The packed request, checked by its hash."""
        digest = gathering.notice.hash
        earlier = self._gatherings_of(gathering.leader)
        self._gatherings.append(gathering)
        try:
            for _, sender, piece in self._early:
                gathering.take(piece, sender)
            self._early = deque(each for each in self._early if each.piece.hash != digest)
            await self._complete(gathering)
            if packed_hash(content := gathering.content) != digest:
                gathering.pieces.clear()
                await self._fetch(gathering, gathering.missing)
                await self._complete(gathering)
                if packed_hash(content := gathering.content) != digest:
                    raise RemoteProtocolError("received another request than announced")
            await _ended(earlier)
            return content
        finally:
            self._gatherings.remove(gathering)
            gathering.has_ended.set()

    async def _complete(self, gathering: _Gathering) -> None:
        """Wait for the missing pieces, and fetch those that are not to be expected from a member."""
        clock = asyncio.get_running_loop().time
        while missing := gathering.missing:
            if hopeless := [number for number in missing if not self._may_send(gathering, number)]:
                await self._fetch(gathering, hopeless)
                continue
            due = min(gathering.due[number] for number in missing)
            gathering.has_grown.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, due - clock())):
                    await patiently(gathering.has_grown.wait())
                continue
            if late := [number for number in gathering.missing if gathering.due[number] <= due]:
                await self._give_up(gathering, late)

    def _may_send(self, gathering: _Gathering, number: int) -> bool:
        source = gathering.sources[number]
        return source is gathering.leader or (source is not None and source.connected and source not in self._silent)

    async def _give_up(self, gathering: _Gathering, late: list[int]) -> None:
        if gathering.fetched.intersection(late):
            raise RequestOutdated("the pieces of a request have not arrived")
        self._silent.update(filter(None, (gathering.sources[number] for number in late)))
        await self._fetch(gathering, late)

    async def _fetch(self, gathering: _Gathering, numbers: list[int]) -> None:
        gathering.fetched.update(numbers)
        for number in numbers:
            gathering.sources[number] = gathering.leader
        await gathering.leader.ask(FetchPieces(gathering.notice.hash, numbers))
        for number in numbers:
            gathering.due[number] = asyncio.get_running_loop().time() + _LOST_SECONDS + gathering.notice.size / _SLOWEST


async def _ended(gatherings: Iterable[_Gathering]) -> None:
    for gathering in gatherings:
        await patiently(gathering.has_ended.wait())


def _reachable(peers: Iterable[Peer]) -> dict[int, Peer]:
    """Those that are linked, by seat."""
    return {peer.seat: peer for peer in peers if peer.connected and peer.seat is not None}
