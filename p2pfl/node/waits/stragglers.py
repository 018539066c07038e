"""The wait for the last answers in one stage of a round. node/waits/pace.py says how long each peer has."""

import asyncio
import math
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial

from p2pfl.errors import LinkSilent
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Asking, Replies
from p2pfl.node.waiting import waiting_for_others
from p2pfl.node.waits.pace import LOOK_SECONDS, Pace
from p2pfl.node.waits.polling import PollTimer, is_resting
from p2pfl.wire.message import Message

__all__ = ["StragglerWatch"]

_SLOW_MARGIN = 2  # over the time in which half have answered
_SLOW_LEAST_SECONDS = 2.0
_MAX_SLOW = 8  # peers that are named at once
_PRECISION = 0.02  # of the time so far, in a simulation without pings


class StragglerWatch:
    """Says when a stage goes on without those that have not answered. If all are slow, none is late."""

    def __init__(  # noqa: PLR0913 - options, each given by its name
        self,
        node: Node,
        pace: Pace,
        round: int,
        *,
        wanted: float = math.inf,
        fewest: float = 0,
        idle: int = 0,
        reserve: int = 0,
        has_limit: bool = True,
    ) -> None:
        """`wanted`: the answers that end the stage, if not all. `fewest`: those without which the stage is of no use.

        `idle`: the members that are not asked, and wait too. `reserve`: those that are not asked, and with which the
        round can go on or be tried again. `has_limit`: whether a linked peer can be late.
        """
        self.is_over = False
        """Whether the others are no longer waited for."""
        self.next_look = -math.inf
        """The time at which `look` must be called again, on the event loop's clock."""
        self.round = round
        self.call = ""
        """See Asking.call."""
        self._arrived_at: Mapping[Peer, float] = {}
        self._node = node
        self._pace = pace
        self._wanted = wanted
        self._fewest = fewest
        self._idle = idle
        self._reserve = reserve
        self._has_limit = has_limit
        self._clock = asyncio.get_running_loop().time
        self._began = self._clock()
        self._half_seconds = math.inf  # the time in which half have answered
        self._own: Peer | None = None  # while its part is under way
        self._has_own_answer = False
        self._timer: PollTimer | None = None  # during `over`
        self._deadline = math.inf  # until which a look finds nothing new, unless an answer or a fault comes

    @property
    def seconds(self) -> float:
        """The time since the stage began."""
        return self._clock() - self._began

    def answered(self, peer: Peer) -> None:
        """Record an answer that has come."""
        seconds = self._arrived_at.get(peer, self._clock()) - self._began
        self._pace.answered(peer, self.round, seconds, self.call)
        self._pace.judge(peer, self.round, "in time", seconds)
        if self._timer is not None:
            self._timer.wake()

    def look(self, answered: int, waiting: Collection[Peer]) -> None:
        """Set `is_over` and `next_look`. This node itself may be among those that are waited for."""
        has_pings = math.isfinite(self._node.settings.session.silence_seconds)
        self.next_look = self._clock() + max(LOOK_SECONDS, 0.0 if has_pings else _PRECISION * self.seconds)
        may_rest = is_resting(self._node) and not any(map(_is_cut_off, waiting))
        self._deadline = math.inf if may_rest else self.next_look
        done = answered + self._idle
        has_half = 2 * done >= min(self._wanted, done + len(waiting))
        may_all_be_slow = not has_half and not all(map(_is_cut_off, waiting))
        if not waiting or may_all_be_slow:
            return
        if has_half and math.isinf(self._half_seconds):
            self._half_seconds = self.seconds
            self._pace.note(self.round, self.seconds)  # nobody reads the answers while this node's own part hangs
        others = answered + self._reserve
        is_needed = others < self._fewest
        can_spare = not is_needed and others >= 2 * len(waiting)  # otherwise the fault may be here, or an outage
        if can_spare:
            for peer in waiting:
                self._pace.hang_up_if_frozen(peer)
        until = partial(self._until, is_needed=is_needed, can_spare=can_spare)
        if may_rest:
            slow_at = math.inf if self._is_slow else self._began + self._slow_seconds
            self._deadline = min(slow_at, max(map(until, waiting)))
        if all(until(peer) < self.next_look for peer in waiting):
            self.next_look = max(map(until, waiting))
            self.is_over = self.next_look <= self._clock()
        if self.is_over or (self._is_slow and len(waiting) <= _MAX_SLOW):
            for peer in sorted(waiting, key=lambda peer: peer.id):
                self._judge(peer, is_needed=is_needed)

    @asynccontextmanager
    async def over[ReplyT: Message](
        self, asking: Asking[ReplyT], limit: asyncio.Timeout
    ) -> AsyncIterator[Replies[ReplyT]]:
        """Send the requests, and let the timeout expire once the wait for their answers is over.

        Peers that are given up without a link are then in `asking.failed`, and late ones in `asking.waiting`.
        """
        loop = asyncio.get_running_loop()
        self.call = asking.call
        asked = len(asking.waiting) + len(asking.failed)

        def look() -> None:
            answered = len(self._arrived_at) if asking.may_grow else asked - len(asking.waiting) - len(asking.failed)
            waiting = self.waiting(asking)
            if not waiting and not asking.may_grow:
                excuse.close()  # all that is left is this node's own work on the answers
                return
            self.look(answered + self._has_own_answer, waiting)
            if not self.is_over:
                assert self._timer is not None
                self._timer.set(self.next_look - loop.time(), self._deadline)
            elif not limit.expired():
                limit.reschedule(loop.time())

        self._timer = PollTimer(self._node, look)
        self._timer.set(LOOK_SECONDS, deadline=loop.time())
        excuse = ExitStack()
        excuse.enter_context(waiting_for_others())
        try:
            async with asking as replies:
                self._arrived_at = replies.arrived_at
                yield replies
        finally:
            excuse.close()
            self._timer.cancel()
            self._timer = None  # this cycle would hold the requests' models until a garbage collection
            for peer in sorted(filter(_is_cut_off, asking.waiting), key=lambda peer: peer.id) if self.is_over else ():
                asking.waiting.remove(peer)
                asking.failed[peer] = LinkSilent("its link was lost, and it has not returned in time")

    @contextmanager
    def own_part(self, own: Peer) -> Iterator[None]:
        """Wait for this node's own answer like for any other. `own` stands for this node."""
        self._own = own
        yield
        self._own = None
        self._has_own_answer = True
        self.answered(own)

    def waiting[ReplyT: Message](self, asking: Asking[ReplyT]) -> Collection[Peer]:
        """The peers that have neither answered nor failed, with this node if its own part has not ended."""
        return asking.waiting if self._own is None else {*asking.waiting, self._own}

    @property
    def _is_slow(self) -> bool:
        return self.seconds > self._slow_seconds

    @property
    def _slow_seconds(self) -> float:
        return _SLOW_MARGIN * self._half_seconds + _SLOW_LEAST_SECONDS

    def _until(self, peer: Peer, *, is_needed: bool, can_spare: bool) -> float:
        if peer.id in self._node.dismissed:
            return self._began
        if _is_cut_off(peer):  # its request fails by itself after `rejoin_seconds`
            return self._pace.awaited_until(peer) if can_spare and self._pace.uses_credit else math.inf
        if peer.connected:
            self._pace.returned(peer)
        if not self._has_limit:
            return math.inf
        seconds = self._pace.time_for(peer, self._half_seconds, self.call, is_needed=is_needed)
        return self._began + self._half_seconds + seconds

    def _judge(self, peer: Peer, *, is_needed: bool) -> None:
        if self.is_over:
            self._pace.judge(peer, self.round, "not awaited", self.seconds)
        if _is_cut_off(peer):
            return
        if self.is_over:
            self._pace.missed(peer, self.seconds - self._half_seconds, is_needed=is_needed)
        else:
            self._pace.judge(peer, self.round, "slow", self.seconds)


def _is_cut_off(peer: Peer) -> bool:
    return not peer.connected and peer.lost_at is not None
