"""The clients of a server in a script's course, and the wait for their trainings.

Scripts also wait for each other, in pooled calls. If a site that returns got no model before the next round, the others
could wait for it in such a call, while the server waits for them. So a round stays open to a site that is away.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Self

from p2pfl.errors import LinkClosed, LinkError, P2pflError, RemoteUnready
from p2pfl.node.connection import Connection
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.node.waiting import missing_seats
from p2pfl.node.waits.deadlines import change_by
from p2pfl.node.waits.pace import Pace
from p2pfl.node.waits.relinking import relink_due
from p2pfl.rounds.script_hooks import ScriptHooks
from p2pfl.wire.message import Message, Request, replies_to

__all__ = ["ScriptSites", "SiteReplies"]


class ScriptSites:
    """Knows who is away since when, and who has answered the present round. To a root, its edges are the sites."""

    def __init__(self, node: Node, hooks: ScriptHooks, seats: Sequence[int], pace: Pace, rejoin_seconds: float) -> None:
        self.node = node
        self.hooks = hooks
        self.rejoin_seconds = rejoin_seconds
        self.trained: set[int] = set()
        """The seats that have an update for the present round."""
        self.abstained: set[int] = set()
        """Those whose last answer in this round had the weight 0."""
        self._seats = tuple(seats)
        self._pace = pace
        self._round = -1
        self._peers: dict[int, Peer] = {}  # the last one that was linked in each seat
        self._away_since = dict.fromkeys(seats, _now())
        self._outage_ended_at = _now()  # a start counts as the end of an outage
        self._attempt_links: dict[int, Connection | None] = {}

    async def follow(self) -> None:
        """Note each loss and return, and each rise of the patience, until the node stops."""
        with suppress(LinkClosed):
            while True:
                self._look()
                await self.node.change()

    @property
    def seats(self) -> tuple[int, ...]:
        """The present seats, without the server's own."""
        self._look()
        return self._seats

    def _follow_seats(self) -> None:
        """A newcomer begins as a site that is away, so that its link counts as a return."""
        if not self.hooks.traits.can_grow:
            return
        seats = tuple(seat for seat in self.hooks.seats() if seat)
        if seats != self._seats:
            away_since = dict.fromkeys(set(seats).difference(self._seats), _now()) | self._away_since
            self._away_since = {seat: away_since[seat] for seat in seats if seat in away_since}
            self._seats = seats

    def _look(self) -> None:
        self._follow_seats()
        self._pace.patience = self.hooks.patience
        for seat in self._seats:
            if (peer := self.node.at(seat)) is None:
                self._away_since.setdefault(seat, _now())
                continue
            self._peers[seat] = peer
            if len(self._away_since) == len(self._seats):
                self._outage_ended_at = _now()
            if self._away_since.pop(seat, None) is not None:
                self._pace.returned(peer)
        self.node.want(self._away_since)

    def awaited_until(self, seats: Iterable[int]) -> float:
        """The end of the last grace period of these seats, on the loop's clock. Only those that are away have one."""
        self._look()  # the caller may have woken before `follow`
        return max((self._grace_end(seat) for seat in seats if seat in self._away_since), default=-math.inf)

    def _grace_end(self, seat: int) -> float:
        if seat in self.node.dismissed.values():
            return -math.inf
        since = self._away_since[seat]
        if seat not in self._peers:  # like all others at the start
            since = self._outage_ended_at
        if since <= self._outage_ended_at:  # sites return one by one, and the first must not make the mean alone
            return self._outage_ended_at + max(self.rejoin_seconds, self.hooks.patience)
        peer = self._peers[seat]
        # A restarted site holds its seat by its former record for a moment, and then not until it reaches its loop.
        # If this server has restarted too, it has seen no link break, from which `Pace` could count.
        is_starting = peer.connected and peer.lost_at is None
        usual = since + self.rejoin_seconds if is_starting else self._pace.awaited_until(peer)
        return max(usual, since + self.hooks.patience)

    def is_expected(self, seat: int) -> bool:
        """Whether a site is linked, or within its grace period."""
        return self.node.at(seat) is not None or self.awaited_until([seat]) > _now()

    def begin_attempt(self, round: int) -> None:
        """Note the present links. A new round also forgets the answers to the last one."""
        self._attempt_links = {seat: self._link(seat) for seat in self.seats}
        if round != self._round:
            self._round = round
            self.trained.clear()
            self.abstained.clear()

    def relinked(self) -> set[int]:
        """The seats that have come, gone or got a new link since the attempt began."""
        return {seat for seat, link in self._attempt_links.items() if self._link(seat) is not link} | self.newcomers()

    def newcomers(self) -> set[int]:
        """The seats that have been added since the attempt began."""
        return set(self.seats).difference(self._attempt_links)

    def _link(self, seat: int) -> Connection | None:
        return None if (peer := self.node.at(seat)) is None else peer.active

    def note_answer(self, seat: int, *, abstains: bool) -> None:
        """Record the answer to a request to train. After a restart, a site may give another one."""
        if abstains:
            self.trained.discard(seat)
            self.abstained.add(seat)
        else:
            self.abstained.discard(seat)
            self.trained.add(seat)


class SiteReplies[ReplyT: Message](Replies[ReplyT]):
    """Requests by seat. A site that is away, or is lost before it answers, gets its request as soon as it is back.

    The loop ends when all linked sites have answered, and the grace periods of the others are over. Until then, a site
    that is away is neither in `waiting` nor in `failed`.
    """

    may_grow = True

    def __init__(
        self,
        sites: ScriptSites,
        requests: Mapping[int, Request[ReplyT]],
        is_busy: Callable[[int], bool],
        request_for: Callable[[int], Request[ReplyT]],
    ) -> None:
        """`is_busy`: whether a seat must not be asked yet. Whoever frees one calls `notify_change`.

        `request_for`: gives the request for a newcomer. The others may need that site in a pooled call of this round.
        """
        self.newcomers: set[int] = set()
        """The seats that are asked beyond the `requests`."""
        self._request_for = request_for
        self._first_seats = set(requests)
        self._by_peer: dict[Peer, Request[ReplyT]] = {}
        super().__init__(sites.node, self._by_peer, sites.rejoin_seconds)
        self._sites = sites
        self._is_busy = is_busy
        self._unasked = dict(sorted(requests.items()))
        self._seats: dict[Peer, int] = {}
        self._lost: dict[int, tuple[Peer, P2pflError]] = {}
        self._is_open = True
        if (first := next(iter(requests.values()), None)) is not None:
            self._kinds = replies_to(first)
            self.call = type(first).__name__
        self._admit_linked()

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self._later(self._keep_open())
        return self

    @property
    def _expects_more(self) -> bool:
        return bool(self.waiting) or (self._is_open and bool(self._unasked))

    def _admit_linked(self) -> list[Peer]:
        """Move the sites that can be asked now into `waiting`, and return them."""
        self._add_newcomers()
        admitted = []
        for seat in [*self._unasked]:
            if not self._is_busy(seat) and (peer := self._sites.node.at(seat)) is not None:
                self._by_peer[peer] = self._unasked.pop(seat)
                self._seats[peer] = seat
                self._lost.pop(seat, None)
                admitted.append(peer)
        self.waiting.update(admitted)
        return admitted

    def _add_newcomers(self) -> None:
        for seat in sorted(self._sites.newcomers() - self._first_seats - self.newcomers):
            self.newcomers.add(seat)
            self._unasked[seat] = self._request_for(seat)

    async def _keep_open(self) -> None:
        try:
            with suppress(LinkClosed):  # the node has stopped
                await self._ask_returning()
        finally:
            self._is_open = False
            self._wake()

    async def _ask_returning(self) -> None:
        """Its waits end with a new link or seat, a higher patience, or the `notify_change` in `_settle`."""
        node = self._sites.node
        while True:
            for peer in self._admit_linked():
                self._begin(peer, self._body(peer))
            if self.waiting:
                await node.change()
                continue
            until = max(self._sites.awaited_until(self._unasked), self._relinks_due())
            if until <= _now():
                return
            with node.waiting(missing_seats(node, sorted(self._unasked), len(self._unasked))):
                while self._is_idle_until(until):
                    await change_by(node, node.changes, until)

    def _relinks_due(self) -> float:
        """A site that no mean has yet gets no grace period. On a rough line, it would then never enter one."""
        return max((relink_due(peer) for peer, _ in self._lost.values() if not peer.has_left), default=-math.inf)

    def _is_idle_until(self, until: float) -> bool:
        self._add_newcomers()
        can_ask = any(self._sites.node.at(seat) is not None for seat in self._unasked if not self._is_busy(seat))
        is_any_awaited = max(self._sites.awaited_until(self._unasked), self._relinks_due()) >= until
        return _now() < until and is_any_awaited and not can_ask

    def _is_worth_waiting(self, peer: Peer, error: P2pflError) -> bool:
        return isinstance(error, RemoteUnready)  # the wait for a lost link is that of `_ask_returning`

    def _settle(self, peer: Peer, result: Message | P2pflError) -> None:
        seat = self._seats[peer]
        is_away = self._sites.node.at(seat) is None  # a site that is stopping or starting may give any error
        if isinstance(result, P2pflError) and (isinstance(result, LinkError) or is_away):
            self.waiting.discard(peer)
            self._unasked[seat] = self._by_peer[peer]
            self._lost[seat] = peer, result
        else:
            super()._settle(peer, result)
        if self._unasked:
            self._node.notify_change()

    def _cancel(self) -> None:
        super()._cancel()
        self.failed.update(self._lost.values())
        self._by_peer.clear()  # a request that is left open must not hold their models
        self._unasked.clear()


def _now() -> float:
    return asyncio.get_running_loop().time()
