"""Runs one stage of a round: sends a request to each client, and waits for the answers as long as the rules say."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Asking, Replies
from p2pfl.node.seats import seat_of
from p2pfl.node.waits.pace import hang_up
from p2pfl.node.waits.stragglers import StragglerWatch
from p2pfl.rounds.messages import Evaluate, Finish, Train, UpdateLate
from p2pfl.rounds.server.client_outcomes import ClientOutcomes
from p2pfl.rounds.server.client_sampling import ClientRecord
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.rounds.server.founders import FounderWatch
from p2pfl.rounds.server.script_sites import SiteReplies
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import Tensors

__all__ = ["LATE", "ClientStages"]

LATE = "no answer before the deadline"


class ClientStages(ClientOutcomes):
    """Asks a cohort. `asking` makes the requests, and `gather` or `answers` sends them and waits."""

    address: Callable[[Any, Iterable[int]], Awaitable[Mapping[int, Any]]] | None = None
    """Makes the request of each seat from a common one, if they differ."""
    known_model: tuple[Tensors, Tensors] | None = None
    """A model that all clients can derive themselves, and the name that is sent in its place."""
    _own_work: asyncio.Task[Any] | None = None  # see `own_answer`

    async def asking[ReplyT: Message](self, node: Node, cohort: Cohort, request: Request[ReplyT]) -> Asking[ReplyT]:
        """The requests to a cohort, not yet sent."""
        if cohort.calls is not None:
            return cohort.calls.ask_all(request)
        asks_for_update = isinstance(request, Train)
        if self.sites is not None and asks_for_update:
            return await self.asking_sites(cohort, request)
        return await self._addressed(node, cohort.peers, request, self.patience(node))

    async def asking_sites[ReplyT: Message](self, cohort: Cohort, request: Request[ReplyT]) -> Asking[ReplyT]:
        """The requests to train for the sites of a script, not yet sent."""
        assert self.sites is not None, "only a script's course has sites"
        seats = sorted([*map(seat_of, cohort.peers), *cohort.absent])
        if self.address is None:
            requests = {seat: self.to_seat(seat, request) for seat in seats}
        else:
            requests = dict(await self.address(request, seats))

        def is_busy(seat: int) -> bool:
            return seat in cohort.absent and seat in self.overdue.by_seat

        return SiteReplies(self.sites, requests, is_busy, lambda seat: self.to_seat(seat, request))

    def to_each[RequestT: Request[Any]](self, peers: Iterable[Peer], request: RequestT) -> dict[Peer, RequestT]:
        """A request with the field `counted`, such as Train, as each of these clients gets it."""
        return {peer: self.to_seat(seat_of(peer), request) for peer in peers}

    def to_seat[RequestT: Request[Any]](self, seat: int, request: RequestT) -> RequestT:
        """A request with the field `counted`, as one client gets it."""
        if self.contributors is None:
            return request
        own: dict[str, Any] = {"counted": self.contributors.counted(seat)}
        return replace(request, **own)

    def as_sent(self, model: Tensors) -> Tensors:
        """The tensors that go into a request to train from this model."""
        if self.known_model is None:
            return model
        known, name = self.known_model
        return name if known is model else model

    async def _addressed[ReplyT: Message](
        self, node: Node, peers: Iterable[Peer], request: Request[ReplyT], rejoin_seconds: float
    ) -> Asking[ReplyT]:
        """The requests to these peers, each with the fields that are meant for its seat."""
        asks_for_update = isinstance(request, Train)
        if asks_for_update and self.contributors is not None:
            return Replies(node, self.to_each(peers, request), rejoin_seconds)
        if self.address is None or not isinstance(request, Train | Evaluate | Finish):
            return node.ask_all(peers, request, rejoin_seconds=rejoin_seconds)
        seats = {peer: seat for peer in peers if (seat := seat_of(peer)) >= 0}
        own = await self.address(request, sorted(seats.values()))
        return Replies(node, {peer: own[seat] for peer, seat in seats.items()}, rejoin_seconds)

    async def gather[ReplyT: Message](
        self,
        asking: Asking[ReplyT],
        node: Node,
        round: int,
        take: Callable[[Peer, ReplyT, float], Awaitable[None]],
        enough: int,
        first: Callable[[], Awaitable[int]] | None = None,
    ) -> bool:
        """Pass each answer to `take`, with the seconds that it took, until there are enough or the time is up.

        `take` raises AggregationAborted, RemoteProtocolError or ValueError if it cannot use an answer. Clients without
        a usable answer are reported as missing. `first` runs before any answer is read; it does the server's own
        part and returns the number of updates so far. If it misses the deadline, the answers until then still count.
        Returns whether the time ran out.
        """
        clock = asyncio.get_running_loop().time
        came = 0
        began = clock()

        async def use(peer: Peer, reply: ReplyT) -> bool:
            """Pass on an answer. Returns whether it counts towards `enough`."""
            try:
                await take(peer, reply, clock() - began)
            except (AggregationAborted, RemoteProtocolError, ValueError) as error:
                self.missed(node, round, peer, error, clock() - began)
                return False
            return seat_of(peer) not in self.abstained

        self.overdue.withdraw(map(seat_of, asking.waiting), before_round=round)
        watch = self._watch(node, round, asking, enough, asks_itself=first is not None)
        unread: Replies[ReplyT] | None = None  # stays set only if the time runs out during the server's own part
        with suppress(TimeoutError):
            async with asyncio.timeout(self._limit) as limit, self._stage(node, watch, asking, limit) as replies:
                if first is not None:
                    unread = replies
                    came = await self._own_part(node, round, watch, first)
                    unread = None
                async for peer, reply in replies:
                    watch.answered(peer)
                    if not await use(peer, reply):
                        continue
                    came += 1
                    newcomers = len(asking.newcomers) if isinstance(asking, SiteReplies) else 0  # they outrun nobody
                    if came >= enough + newcomers and not self._grant_grace(limit):
                        break
        if unread is not None:
            self.missed_own(node, round, TimeoutError(LATE))
            async for peer, reply in unread:
                watch.answered(peer)
                if await use(peer, reply):
                    came += 1
        # The wait is over. The rest reports the clients without an answer.
        self._report_failed(node, round, asking, began)
        outrun = () if self._too_few(came, enough) else asking.waiting  # too short a deadline is not their fault
        self._outrun(node, round, outrun, clock() - began, late=came < enough)
        _tell_late(node, outrun if limit.expired() else (), UpdateLate(round + 1, watch.seconds))
        return limit.expired()

    def _grant_grace(self, limit: asyncio.Timeout) -> bool:
        """Shorten a stage that has enough answers to the grace period. Returns False if the course has none."""
        if not self.rules.grace_seconds:
            return False
        _shorten(limit, self.rules.grace_seconds)
        return True

    def _report_failed[ReplyT: Message](self, node: Node, round: int, asking: Asking[ReplyT], began: float) -> None:
        """Record the clients whose requests have failed. `began`: the start of the stage, on the event loop's clock."""
        clock = asyncio.get_running_loop().time
        for peer, failure in asking.failed.items():
            self.missed(node, round, peer, failure, clock() - began)

    async def answers[ReplyT: Message](
        self, node: Node, clients: Cohort, request: Request[ReplyT], round: int
    ) -> dict[Peer, ReplyT]:
        """The answers in an evaluation that arrive before the deadline. All others are reported as missing."""
        asking = await self.asking(node, clients, request)
        found: dict[Peer, ReplyT] = {}
        watch = self._watch(node, round, asking)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._limit) as limit, self._stage(node, watch, asking, limit) as replies:
                async for peer, reply in replies:
                    watch.answered(peer)
                    found[peer] = reply
        for peer, error in asking.failed.items():
            missing = UpdateMissing.because(round + 1, peer.name, error)
            node.emit(replace(missing, is_needed=self.is_needed(seat_of(peer))))
        for peer in _by_seat(asking.waiting):
            node.emit(UpdateMissing(round + 1, peer.name, LATE, "late"))
        return found

    @asynccontextmanager
    async def _stage[ReplyT: Message](
        self, node: Node, watch: StragglerWatch, asking: Asking[ReplyT], limit: asyncio.Timeout
    ) -> AsyncIterator[Replies[ReplyT]]:
        """`watch.over`. A client that it gives up keeps its request if it answers pings, and else loses its link."""
        has_sleepers = self._has_sleepers(node)
        if has_sleepers:
            asking.call = ""  # they are too many to remember, and each is asked too rarely
        async with watch.over(asking, limit) as replies:
            try:
                yield replies
            finally:
                late = _by_seat(peer for peer in asking.waiting if peer.connected) if watch.is_over else []
                self.given_up |= dict.fromkeys(map(seat_of, late), watch.seconds)
                for peer in late:
                    if has_sleepers or self.pace.is_silent(peer):
                        hang_up([peer])
                    else:
                        self.overdue.add(peer, replies.leave_open(peer), watch)

    def _outrun(self, node: Node, round: int, peers: Iterable[Peer], seconds: float, *, late: bool) -> None:
        """Record that the round ended without these clients. They are late, unless the quorum ends a round at once."""
        for peer in _by_seat(peers):
            if late or self.rules.grace_seconds:
                self.missed(node, round, peer, TimeoutError(LATE), seconds)
            else:
                self.sampler.note(seat_of(peer), ClientRecord(seconds, round=round))

    async def own_answer[ReplyT: Message](self, node: Node, work: Coroutine[Any, Any, ReplyT]) -> ReplyT:
        """Run the server's own client within `first` of `gather`. If it is given up, it works on like any other."""
        self._own_work = task = node.spawn(work)
        return await asyncio.shield(task)

    async def _own_part(self, node: Node, round: int, watch: StragglerWatch, work: Callable[[], Awaitable[int]]) -> int:
        """The server's part of a stage. If that keeps hanging, it is asked less and less often, like any client."""
        own = Peer(node, node.id)
        self.overdue.withdraw([self.learner.seat], before_round=round)
        try:
            with watch.own_part(own):
                came = await work()
        finally:
            answer = self._own_work
            self._own_work = None
            if watch.is_over:
                self._attendance.failed(self.learner.seat, round)
                self.given_up[self.learner.seat] = watch.seconds
            if answer is not None and watch.is_over:
                self.overdue.add(own, answer, watch)
            elif answer is not None:
                answer.cancel()
        if came:
            self.given_up.pop(self.learner.seat, None)  # in an earlier attempt
            self.welcome(node, own, round)
        return came

    @property
    def _limit(self) -> float | None:
        """The deadline of a stage in seconds, or None if the course has none."""
        return self.rules.deadline_seconds or None

    def _watch[ReplyT: Message](
        self, node: Node, round: int, asking: Asking[ReplyT], wanted: float = math.inf, *, asks_itself: bool = False
    ) -> StragglerWatch:
        """Ends the wait for the last answers, unless the course has a deadline of its own."""
        has_sleepers = self._has_sleepers(node)  # a missing link says nothing about those
        fewest = math.inf if self.strategy.needs_all or has_sleepers else self.rules.min_clients
        has_limit = not (self.rules.deadline_seconds or self.strategy.needs_all)
        reserve = self._reserve(node, round, asking.waiting, asks_itself=asks_itself)
        kind = StragglerWatch if self.founders is None else partial(FounderWatch, self.founders)
        return kind(node, self.pace, round, wanted=wanted, fewest=fewest, reserve=reserve, has_limit=has_limit)

    def _reserve(self, node: Node, round: int, asked: Iterable[Peer], *, asks_itself: bool) -> int:
        """The number of healthy peers that a stage does not ask, such as those that have done their part before.

        A fixed server counts none, since it gives each client the time for a restart.
        """
        if not self._is_among_peers:
            return 0
        unasked = set(self.present(node)) - set(map(seat_of, asked)) - self.missing.keys()
        unasked -= self.overdue.by_seat.keys()
        if asks_itself:
            unasked.discard(self.learner.seat)
        return sum(self._attendance.admits(seat, round) for seat in unasked)

    def adapt(self, updates: int, enough: int, seconds: float, *, expired: bool) -> bool:
        """Fit an adaptive deadline to a round that took `seconds`. Returns whether the deadline has grown."""
        deadline = self._deadline
        if deadline is None:
            return False
        if not self._too_few(updates, enough):
            deadline.met(seconds)
        elif expired:
            deadline.double()
        used = self.rules.deadline_seconds
        self.rules = replace(self.rules, deadline_seconds=deadline.seconds)
        return deadline.seconds > used

    def _too_few(self, updates: int, enough: int) -> bool:
        """Whether an adaptive deadline is too short if it ends a round with so many updates."""
        return self._deadline is not None and updates < min(self.rules.min_clients, enough)


def _tell_late(node: Node, peers: Iterable[Peer], news: UpdateLate) -> None:
    # In a simulation without pings, a further message would shift the jitter, and so change who meets a deadline.
    if not math.isfinite(node.settings.session.silence_seconds):
        return
    late = _by_seat(peers)
    if late:
        node.spawn(node.tell_all(late, news))  # their links may be congested


def _shorten(limit: asyncio.Timeout, seconds: float) -> None:
    """End the timeout in `seconds`, unless it ends earlier."""
    until = asyncio.get_running_loop().time() + seconds
    limit.reschedule(min(limit.when() or math.inf, until))


def _by_seat(peers: Iterable[Peer]) -> list[Peer]:
    return sorted(peers, key=lambda peer: (peer.seat is None, peer.seat, peer.id))
