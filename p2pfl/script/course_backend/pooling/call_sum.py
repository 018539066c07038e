"""The adder's side of the sum of a pooled call.

A masked sum survives the loss of a site, and the next adder can finish it; see consensus/held_sums.py.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, cast

from p2pfl.consensus.held_sums import (
    FinishableSum,
)
from p2pfl.errors import (
    AggregationAborted,
    P2pflError,
    RemoteError,
    RemoteProtocolError,
    RequestOutdated,
)
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.node.waits.pace import REJOIN_SECONDS, hang_up
from p2pfl.peer_protocol.calls.step_messages import MemberKeys
from p2pfl.peer_protocol.calls.tree_sum import TreeSum
from p2pfl.script.course_backend.pooling.sum_messages import (
    BeginCall,
    FetchValue,
    PlainValue,
    for_call,
    tree_sum_of,
)
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import CallOutcome, PooledCall, RevealedSum
from p2pfl.script.course_backend.run.record import digest_of
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.encoding import WordSource
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.protocols.enlisting import session_nonce
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import AdvertisedKeys
from p2pfl.sums.trees.plain import plain_result
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.wire.message import Message, Request, handled_by

__all__ = ["CallSum", "own_handler"]


class CallSum:
    """One attempt of the adder at a call. Its sums raise AggregationAborted, RemoteProtocolError and SumOverflow."""

    def __init__(self, meeting: ScriptMeeting, blank: CallOutcome, *, is_remade: bool = False) -> None:
        """`blank`: the outcome without its sites and its content. For `is_remade`, see `BeginCall`."""
        self.refusal = ""
        """The last reason that a site has given for not answering."""
        self._meeting = meeting
        self._node = meeting.node
        self._blank = blank
        self._is_remade = is_remade

    async def plain(self, members: Collection[Peer]) -> CallOutcome:
        place = self._blank.place
        call = self._blank.call
        addends: dict[Peer, TreeAddend] = {}

        async def take(peer: Peer, value: PlainValue) -> None:
            if len(value.content) != call.layout.nbytes or not 0 < value.weight < math.inf:
                raise RemoteProtocolError("its pytree does not fit the layout, or its weight is not positive")
            addends[peer] = TreeAddend(value.content, value.weight)

        await self.ask(dict.fromkeys(members, FetchValue(place, call)), take)
        _require_sites(len(members), len(addends))
        in_order = [addends[peer] for peer in members]
        content = plain_result(call.layout, in_order, digest_of(place).encode(), is_mean=call.operation == "average")
        return self._outcome(call, members, content.tobytes())

    async def masked(self, members: Collection[Peer], fewest: int) -> CallOutcome:
        """`fewest`: with fewer survivors, nothing is revealed."""
        request = BeginCall(session_nonce(signer_of(self._node)), self._blank.place, self._blank.call, self._is_remade)
        tree_sum, session = self._session(request, members)
        exchange = exchange_of(self._node)
        session.needs_whole_list = exchange is not None and exchange.needs_whole_list([each.id for each in members])
        enlisted = []

        async def take(peer: Peer, keys: MemberKeys) -> None:
            session.aggregator.enlist(peer.id, AdvertisedKeys(peer.id, keys.keys, keys.signature))
            enlisted.append(peer)

        await self.ask(dict.fromkeys(members, request), take)
        _require_sites(len(members), len(enlisted))  # the rule for waiting decides about the others
        session.check_size = lambda count: _require_sites(fewest, count)
        return self._decoded(request.call, tree_sum, session, await session.total())

    async def finished(self, held: RevealedSum, holders: list[Peer]) -> CallOutcome:
        """Finish a sum that these sites have begun to reveal."""
        members = {each: self._node.peer(each) for each in held.ids if each != self._node.id}
        request = BeginCall(held.session, self._blank.place, held.call)
        tree_sum, session = self._session(request, [Peer(self._node, self._node.id), *members.values()])
        await session.take_over(holders)
        return self._decoded(held.call, tree_sum, session, await session.unmasked())

    def _session(self, request: BeginCall, members: Collection[Peer]) -> tuple[TreeSum, FinishableSum]:
        tree_sum = tree_sum_of(self._meeting.home.facts.run, request)
        aggregator = Aggregator(tree_sum.session, tree_sum.encoding.words, signer_of(self._node).verifies)
        return tree_sum, FinishableSum(self._node, aggregator, members, self.ask)

    def _decoded(self, call: PooledCall, tree_sum: TreeSum, session: FinishableSum, total: WordSource) -> CallOutcome:
        ranges = tree_sum.encoding.ranges(session.aggregator.roster.ranges)
        content = tree_sum.encoding.result(total, None, ranges)
        return self._outcome(call, session.of(session.aggregator.survivors), content.tobytes())

    def _outcome(self, call: PooledCall, members: Collection[Peer], content: bytes) -> CallOutcome:
        ids = {self._meeting.seat_of(peer): peer.id for peer in members}
        seats = tuple(seat for seat in self._meeting.course.sites if seat in ids)
        if len(seats) < len(members):
            raise AggregationAborted("a site of the sum has no seat")
        return replace(self._blank, call=call, seats=seats, ids=tuple(ids[seat] for seat in seats), content=content)

    async def ask[ReplyT: Message](
        self, requests: Mapping[Peer, Request[ReplyT]], take: Callable[[Peer, ReplyT], Awaitable[None]]
    ) -> None:
        """See AskMembers. No request needs work by a script, so a site gets only the time to mend its link."""
        node = self._node
        others = {peer: for_call(request) for peer, request in requests.items() if peer.id != node.id}
        rejoin_seconds = self._meeting.course.shape.settings.rejoin_seconds
        replies = Replies(node, others, rejoin_seconds)
        with suppress(TimeoutError):
            async with asyncio.timeout(max(rejoin_seconds, REJOIN_SECONDS)), replies:
                for own in requests.keys() - others.keys():
                    request = for_call(requests[own])
                    with self._noting_refusal():
                        await take(own, await own_handler(node, request)(request, own))
                async for peer, reply in replies:
                    with self._noting_refusal():
                        await take(peer, reply)
        hang_up(replies.waiting, "it has not answered within a pooled call", "silent")
        for error in replies.failed.values():
            if isinstance(error, RemoteError):
                self.refusal = str(error)

    @contextmanager
    def _noting_refusal(self) -> Iterator[None]:
        try:
            yield
        except (P2pflError, ValueError) as error:
            self.refusal = str(error)


def own_handler(node: Node, message: Message) -> Callable[..., Any]:
    """The handler for a message to the adder's own script, which is treated like any other."""
    for role in node.roles:
        role_type: type = type(role)
        for name, kind in handled_by(role_type):
            if kind is type(message):
                return cast("Callable[..., Any]", getattr(role, name))
    raise RequestOutdated("this node has no script")


def _require_sites(needed: int, count: int) -> None:
    if count < needed:
        raise AggregationAborted(f"only {count} of {needed} sites have answered")
