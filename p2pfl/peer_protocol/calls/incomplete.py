"""Tells the members whom the result of a pooled call lacks; `AbsenceWatch` then warns.

A result names only those whose values are in it. Only the leader knows which of the others have made the
call with the weight 0, so it says who is missing. That is no part of the state, since no voter could check it.
The same holds for whether a site has scored a model that it has changed after its loop.
"""

from collections.abc import Mapping

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.results import StepResult
from p2pfl.peer_protocol.calls.step_messages import ReportStatus
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

__all__ = ["MissingCallers", "SeatsMissing"]


class SeatsMissing(Message, tag="group/missing", reveals=Reveals.CALL):
    """The result with this version lacks the members in these seats."""

    version: int
    seats: tuple[int, ...]
    is_of_changed_model: bool = False
    """See `PooledResult`."""


class MissingCallers:
    """The role that brings `SeatsMissing` from the leader to the members."""

    def __init__(self, node: Node, consensus: ConsensusDriver) -> None:
        self._node = node
        self._consensus = consensus
        self._news = SeatsMissing(0, ())  # the latest

    def announce(self, result: StepResult, reports: Mapping[str, ReportStatus]) -> None:
        """Say who is missing in a result. Call it before the vote, so that the news arrives before the result."""
        watching = {
            peer_id
            for peer_id, report in reports.items()
            if report.status.phase == "watching"
            and report.status.call is not None
            and report.status.call.position == result.call.position
        }
        expected = {seat for peer_id, seat in self._consensus.seats.items() if peer_id not in watching}
        changers = (peer_id for peer_id, report in reports.items() if report.status.is_of_changed_model)
        is_changed = any(self._consensus.seats.get(peer_id) in result.seats for peer_id in changers)
        self._news = SeatsMissing(result.version, tuple(sorted(expected.difference(result.seats))), is_changed)
        if self._news.seats or is_changed:  # in a task, since a frozen member must not hold up the vote
            self._node.spawn(self._node.tell_all(self._consensus.members(), self._news))

    @SeatsMissing.handler
    def hear(self, news: SeatsMissing, peer: Peer) -> None:
        leadership = self._consensus.leadership
        if leadership is not None and leadership.seat == self._consensus.seats.get(peer.id):
            self._news = news

    def is_of_changed_model(self, result: StepResult) -> bool:
        """Whether the leader has said that of this result; see `PooledResult`."""
        return self._news.version == result.version and self._news.is_of_changed_model

    def missing_in(self, result: StepResult) -> set[str]:
        """The ids of the members that a result lacks."""
        if self._news.version != result.version:
            return set()
        seats = set(self._news.seats).difference(result.seats)  # the next leader may have made another sum
        return {peer_id for peer_id, seat in self._consensus.seats.items() if seat in seats}
