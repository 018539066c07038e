"""Records how each client has answered: for the sampler, for exclusions, and as events."""

from dataclasses import replace

from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.seats import seat_of
from p2pfl.rounds.messages import Update, number
from p2pfl.rounds.server.client_sampling import ClientRecord
from p2pfl.rounds.server.cohorts import CohortDraws
from p2pfl.rounds.server.exclusion import ClientExcluded, ClientReadmitted

__all__ = ["ClientOutcomes"]


class ClientOutcomes(CohortDraws):
    """Records the answers and failures of clients, on which later draws depend."""

    def came(self, node: Node, peer: Peer, update: Update, seconds: float) -> None:
        """Record that a client has sent a usable update, `seconds` after the request."""
        self.note(seat_of(peer), update, seconds)
        self.welcome(node, peer, update.round)

    def note(self, seat: int, update: Update, seconds: float) -> None:
        """Tell the sampler of an update."""
        self.sampler.note(seat, ClientRecord(seconds, update.num_examples, number(update.loss), update.round))

    def welcome(self, node: Node, peer: Peer, round: int) -> None:
        """Record that a client has done what it was asked to do."""
        if self._attendance.came(seat_of(peer)):
            node.emit(ClientReadmitted(round + 1, peer.name))

    def missed(self, node: Node, round: int, peer: Peer, error: Exception, seconds: float) -> None:
        """Record that a client has sent nothing, or nothing usable, until `seconds` after the request."""
        seat = seat_of(peer)
        if self.sites is not None and peer.has_left and seat not in self.sites.seats:  # it has retired
            return
        if isinstance(error, TimeoutError):  # an immediate failure says nothing about speed
            self.sampler.note(seat, ClientRecord(seconds, round=round))
        missing = UpdateMissing.because(round + 1, peer.name, error)
        self._report(node, seat, missing)
        if self.founders is not None and missing.cause != "lost":  # a lost one may be back by now, and healthy
            self.founders.note_stall(peer)
        if not self.is_needed(seat) and (rounds := self._attendance.failed(seat, round)):
            node.emit(ClientExcluded(round + 1, peer.name, rounds, str(error)))

    def blame(self, node: Node, seat: int, missing: UpdateMissing, *, must_stay_out: bool) -> None:
        """`missed`, for a proven fault of any seat. `must_stay_out`: whether this one fault is enough to exclude it."""
        self._report(node, seat, missing)
        record = self._attendance.exclude if must_stay_out else self._attendance.failed
        if not self.is_needed(seat) and (rounds := record(seat, missing.round - 1)):
            node.emit(ClientExcluded(missing.round, missing.peer, rounds, missing.reason))

    def missed_own(self, node: Node, round: int, error: Exception) -> None:
        """`missed`, for the server's own client."""
        self._report(node, self.learner.seat, UpdateMissing.because(round + 1, node.name, error))
        if self.founders is not None:
            self.founders.note_stall(Peer(node, node.id))

    def _report(self, node: Node, seat: int, missing: UpdateMissing) -> None:
        """Emit a failure once, however often its round is tried."""
        missing = replace(missing, is_needed=self.is_needed(seat))
        self.missing[seat] = missing
        if self._reported.get(seat) != missing:
            self._reported[seat] = missing
            node.emit(missing)
