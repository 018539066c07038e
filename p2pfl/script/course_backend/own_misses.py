"""Finds the means that lack this site in the record of a course; peer_protocol/calls/misses.py is for peers."""

from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.errors import P2pflError
from p2pfl.node.connection import Connection
from p2pfl.peer_protocol.calls.misses import MeanMissed, MissReason, last_means
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.script.course_backend.means import MeanRecord, MissTally
from p2pfl.script.course_backend.seat import ScriptSeat
from p2pfl.script.course_backend.updates import SentUpdate

__all__ = ["OwnMisses"]


class OwnMisses:
    """Follows the tally of one loop. Its numbers of rounds count from 1."""

    def __init__(self, seat: ScriptSeat) -> None:
        self._seat = seat
        self._course = seat.course
        self._tally: MissTally | None = None
        self._tallied = 0  # The tally covers so many rounds.
        self._known = seat.results.last_mean  # The script knows what has become of its updates up to this round.
        self._is_told = False  # This holds until the site is counted again.
        self._has_had_weight = False
        self._setback: MissReason | None = "not running"  # This is None if only the links can give a reason.
        self._links: list[Connection | None] = []  # The present round has begun with these.

    def counts(self) -> MeansCounted | None:
        """See `LoopBackend.counts`."""
        if self._tally is None:
            return None
        total = self._tally.total
        misses = dict(self._tally.misses)
        seats = set(self._seat.means.sites_beside(self._seat.meeting.seat))
        names = {seat: self._seat.node.members.name_of_seat(seat) for seat in self._course.sites if seat in seats}
        return MeansCounted(total, {name: total - misses.get(seat, 0) for seat, name in names.items()}, "means")

    def begin_round(self) -> None:
        self._setback = None
        self._links = [peer.active for peer in self._seat.node.peers]

    @contextmanager
    def averaging(self, round: int, weight: float) -> Iterator[None]:
        """The block of `round.average`. A script that passes no weight, or gets an error, knows of that miss."""
        self._has_had_weight |= weight > 0
        if not weight:
            self._known = max(self._known, round)
        self._setback = "cancelled"  # This stays only if the block is.
        try:
            yield
        except P2pflError:
            self._known = max(self._known, round)
            self._setback = None
            raise
        self._setback = None

    async def note_mean(self, round: int, record: MeanRecord, sent: SentUpdate, rounds: int) -> None:
        """Take the record of a round that the script has trained. `rounds`: those of the model that it gets."""
        reason: MissReason = "failed" if sent.is_taken else "late"
        is_counted = self._seat.meeting.seat in record.seats
        if sent.is_taken and not sent.weight:  # The update was empty, and the script knows why.
            self._known = max(self._known, round)
        if is_counted:
            self._is_told = False
        if rounds > round:  # This comes first, so that one warning names all missed rounds.
            await self.catch_up(rounds)
        if record.tally is not None:
            self._look(round, record.tally, reason)
        elif record.seats and not (is_counted or self._course.drops_updates) and round > self._known:
            self._tell(round, 1, reason)  # Without a tally, the site knows only of the rounds that it was drawn for.

    async def catch_up(self, rounds: int) -> None:
        """Get the tally for a model with so many rounds, if the script has skipped some of them."""
        if rounds <= self._tallied or not self._course.has_tally:
            return
        record = await self._fetch(rounds)
        if record is not None and record.tally is not None:
            self._look(rounds, record.tally, "late")

    async def last_counted(self, rounds: int) -> int | None:
        """The last of so many rounds whose mean has this site, or 0. None if the server cannot be asked."""
        record = await self._fetch(rounds) if rounds else MeanRecord()
        if record is not None and 0 < record.last_counted < rounds:
            record = await self._fetch(record.last_counted)
        if record is None:
            return None
        # This site may have taken over the seat of another.
        return record.last_counted if self._seat.node.id in record.ids else 0

    async def _fetch(self, round: int) -> MeanRecord | None:
        seat = self._seat
        # After a run that this site has seen to its end, the server may be gone.
        if seat.home.facts.has_left:
            return None
        # It waits for no server that is away. The site has just got a model, so that is rare.
        record = await seat.result_of(seat.means.fetch(round - 1), unless=self._is_server_away)
        if record is None and seat.missed.has_server_finished:
            record = await seat.result_of(seat.missed.fetch_record(round - 1), unless=self._is_server_unlinked)
        return record

    def _is_server_unlinked(self) -> bool:
        return self._course.has_server and not (self._seat.is_server or self._seat.meeting.hub.connected)

    def _is_server_away(self) -> bool:
        return self._is_server_unlinked() or self._seat.missed.has_server_finished

    def _look(self, rounds: int, tally: MissTally, reason: MissReason) -> None:
        if rounds < self._tallied:  # The script has got a later model, or a restart repeats this round.
            return
        if tally.streak < rounds - self._tallied:  # One of the new means has this site.
            self._is_told = False
        missed = min(tally.streak, rounds - self._known)
        is_spectator = self._setback != "not running" and not self._has_had_weight
        if missed > 0 and not is_spectator:
            self._tell(rounds, missed, reason)
        self._tally = tally
        self._tallied = rounds
        self._known = max(self._known, rounds)

    def _tell(self, last: int, count: int, reason: MissReason) -> None:
        meeting = self._seat.meeting
        if not self._is_told and meeting.seat not in meeting.roll.outside:
            self._is_told = True
            reason = self._setback or ("cut off" if self._was_cut_off else reason)
            self._seat.node.emit(MeanMissed(last_means(last, count), reason))

    @property
    def _was_cut_off(self) -> bool:
        """Whether the link to a server has ended within this round, or in gossip those to all sites."""
        present = [peer.active for peer in self._seat.node.peers]
        have_ended = [link not in present for link in self._links]
        if self._course.has_server and any(have_ended):
            return True
        return all(have_ended)
