"""Finds the means that lack this site in the record of a course; peer_protocol/calls/misses.py is for peers."""

from collections.abc import Iterator
from contextlib import contextmanager

from p2pfl.errors import P2pflError
from p2pfl.node.connection import Connection
from p2pfl.peer_protocol.calls.misses import MeanMissed, MissReason, last_means
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.script.course_backend.run.contributors import ContributorLog, MeanRecord, MissTally
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.site.records import RecordClient
from p2pfl.script.course_backend.site.updates import SentUpdate

__all__ = ["MissTracker"]


class MissTracker:
    """Follows the tally of one loop. Its numbers of rounds count from 1."""

    def __init__(self, meeting: ScriptMeeting, means: ContributorLog, records: RecordClient, known: int) -> None:
        """`known`: the last round whose mean the script has got before a restart."""
        self._meeting = meeting
        self._means = means
        self._records = records
        self._node = meeting.node
        self._course = meeting.course
        self._tally: MissTally | None = None
        self._tallied = 0  # The tally covers so many rounds.
        self._known = known  # The script knows what has become of its updates up to this round.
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
        seats = set(self._means.sites_beside(self._meeting.seat))
        names = {seat: self._node.members.name_of_seat(seat) for seat in self._course.sites if seat in seats}
        return MeansCounted(total, {name: total - misses.get(seat, 0) for seat, name in names.items()}, "means")

    def begin_round(self) -> None:
        self._setback = None
        self._links = [peer.active for peer in self._node.peers]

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
        is_counted = self._meeting.seat in record.seats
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
        record = await self._records.fetch_if_linked(rounds - 1)
        if record is not None and record.tally is not None:
            self._look(rounds, record.tally, "late")

    async def last_counted(self, rounds: int) -> int | None:
        """The last of so many rounds whose mean has this site, or 0. None if the server cannot be asked."""
        record = await self._records.fetch_if_linked(rounds - 1) if rounds else MeanRecord()
        if record is not None and 0 < record.last_counted < rounds:
            record = await self._records.fetch_if_linked(record.last_counted - 1)
        if record is None:
            return None
        # This site may have taken over the seat of another.
        return record.last_counted if self._node.id in record.ids else 0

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
        meeting = self._meeting
        if not self._is_told and meeting.seat not in meeting.roster.outside:
            self._is_told = True
            reason = self._setback or ("cut off" if self._was_cut_off else reason)
            self._node.emit(MeanMissed(last_means(last, count), reason))

    @property
    def _was_cut_off(self) -> bool:
        """Whether the link to a server has ended within this round, or in gossip those to all sites."""
        present = [peer.active for peer in self._node.peers]
        have_ended = [link not in present for link in self._links]
        if self._course.has_server and any(have_ended):
            return True
        return all(have_ended)
