"""Requests that outlast a broken connection, if the next link comes at once. Their handlers must bear a repetition."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any

from p2pfl.errors import LinkSilent, P2pflError
from p2pfl.node.connection import LINK_LOST
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.wire.message import Message, Request

__all__ = ["LastingAnswer", "RelinkedReplies", "ask_across_links", "await_relinks", "relink_due"]

_RELINK_SECONDS = 2.0  # from the loss of a link; so a peer that has died is waited for only once


def relink_due(peer: Peer) -> float:
    """The time on the loop's clock until which a lost peer is expected back."""
    return 0.0 if peer.lost_at is None else peer.lost_at + _RELINK_SECONDS


class RelinkedReplies[ReplyT: Message](Replies[ReplyT]):
    """Asks a peer again if its link breaks. One whose link ends in silence has used up its time."""

    def __init__(self, node: Node, requests: Mapping[Peer, Request[ReplyT]]) -> None:
        super().__init__(node, requests, _RELINK_SECONDS)

    def _until(self, peer: Peer) -> float:
        until = super()._until(peer)
        # A request may be lost with a duplicate link, a moment before the link in use. `lost_at` is then an old one.
        return until if peer.connected else min(until, relink_due(peer))

    def _is_worth_waiting(self, peer: Peer, error: P2pflError) -> bool:
        return peer.connected or not isinstance(error, LinkSilent)


async def ask_across_links[ReplyT: Message](peer: Peer, request: Request[ReplyT]) -> ReplyT:
    """`Peer.ask`, with the patience of RelinkedReplies."""
    async with RelinkedReplies(peer.node, {peer: request}) as replies:
        async for _, reply in replies:
            return reply
    raise replies.failed[peer]


async def await_relinks(node: Node, peers: Iterable[Peer]) -> None:
    """Wait for those of the peers whose links have just broken."""
    for peer in peers:
        await _await_relink(node, peer)


async def _await_relink(node: Node, peer: Peer) -> None:
    if (seconds := relink_due(peer) - asyncio.get_running_loop().time()) > 0:
        await wait_while(node, lambda: not peer.connected, seconds)


class LastingAnswer[ReplyT: Message]:
    """A handler's work on one request. If the link breaks, it goes on, and answers the repeated request."""

    def __init__(self) -> None:
        self._request: Request[ReplyT] | None = None
        self._work: asyncio.Task[ReplyT] | None = None

    async def to(self, request: Request[ReplyT], node: Node, work: Callable[[], Coroutine[Any, Any, ReplyT]]) -> ReplyT:
        """The reply that `work` makes. Another request ends the work that an earlier one has left behind."""
        if request != self._request:
            self.close()
        task = self._work
        self._work = None
        if task is None:
            task = node.spawn(work())
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError as end:
            if LINK_LOST in end.args:
                self.close()
                self._request, self._work = request, task
            else:
                task.cancel()
            raise

    def close(self) -> None:
        """End the work for a request that is not repeated any more."""
        if self._work is not None:
            self._work.cancel()
        self._work = None
