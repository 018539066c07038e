"""Decides how long a peer is waited for, by its pace and by its record.

A peer holds up the others in one of three ways:

- It is *late*: it answers pings, but not the request. lateness.py says how long it has. If it misses that, it is on
  probation, and gets little more than a usual round. A late answer ends the probation, and becomes its pace.
- It is *cut off*: it has no link.
- It is *frozen*: it has a link, but nothing is heard from it.

The last two use up the peer's credit, which grows back slowly. So a peer that comes and goes costs the others a small
share of their time, however often it does so.

A peer that is given up twice without an answer in between may simply be slow. So its time doubles until it answers.
"""

import asyncio
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.errors import ImpossibleValue, LinkFault, LinkSilent
from p2pfl.node.events import Event
from p2pfl.node.peer import Peer
from p2pfl.node.waits.lateness import (
    FIRST_SECONDS,
    LEAST_SECONDS,
    PATIENT_SECONDS,
    CallPace,
    MemberPace,
    allowed_seconds,
)

__all__ = ["LOOK_SECONDS", "REJOIN_SECONDS", "Pace", "PaceSummary", "PeerPaceChanged", "hang_up"]

REJOIN_SECONDS = 30.0
"""The default of `course.rejoin_seconds`. It is only an upper limit, whereas any other value is always waited out."""
LOOK_SECONDS = 0.25
"""The time between two calls of `Pace.hang_up_if_frozen` for a peer."""

_RECENT = 20  # rounds that are remembered
_ROUNDS_FOR_AN_OUTLIER = 8
_ROUNDS_WITH_THE_FIRST = 5  # then the first one, with its downloads and compiling, is no longer recent
_ROUNDS_TO_KNOW = 2  # one may be the round under way, or the start of a group
_ROUNDS_TO_KNOW_PAUSES = 3
_MAX_RECORDS = 1024
_MAX_DOUBLINGS = 6
_OVERDUE_MARGIN = 5  # over a peer's doubled time: it may have become a hundred times slower
_PROBATION_MARGIN = 2  # over a usual round
_PROBATION_LEAST_SECONDS = 2.0
_PROBATION_LASTS = 20  # times the wait that was in vain
_CREDIT_SECONDS = 5.0
_REFILL = 0.02  # seconds of credit for each second
_SHARE_OF_A_ROUND = 0.25  # that a peer without credit may still be cut off for
_PROBE_SECONDS = 0.75  # of silence, before a peer is pinged ...
_SILENT_SECONDS = 1.5  # ... and before it counts as frozen
_PAUSE_MARGIN = 1.5  # over a usual round, since a peer may train on its event loop

Punctuality = Literal["in time", "slow", "not awaited"]


@dataclass(frozen=True, slots=True)
class PeerPaceChanged(Event):
    """The node that leads has changed its mind about a peer, after it has waited `seconds` for it.

    `slow`: the others wait for it. `not awaited`: they have gone on without it. `in time`: it keeps up again.
    """

    peer: str
    seat: int | None
    pace: Punctuality
    seconds: float

    def __str__(self) -> str:
        if self.pace == "in time":
            return f"{self.peer} keeps up again"
        if self.pace == "slow":
            return f"{self.peer} is slower than the others"
        return f"{self.peer} is no longer waited for, after {self.seconds:.0f} s"


@dataclass(frozen=True, slots=True)
class PaceSummary:
    """What another leader, or this node after a restart, must know of a peer."""

    pace: MemberPace = field(default_factory=MemberPace)
    owed: str = ""
    """The call for which the peer was given up, until it has answered one."""

    def __post_init__(self) -> None:
        calls = self.pace.calls.values()
        times = (time for each in calls for time in (each.longest, *each.recent, *dict(each.unusual).values()))
        if not all(0 <= time < math.inf for time in times):
            raise ImpossibleValue("the times of a pace must be finite, and not negative")

    def updated(self, pace: MemberPace, owed: str) -> PaceSummary:
        """A summary with only the longest recent time of each call; this very one, if that gives similar limits."""
        return self if owed == self.owed and pace.is_like(self.pace) else PaceSummary(pace.summary, owed)


class _RecentRounds:
    """The longest wait in each of the recent rounds."""

    def __init__(self) -> None:
        self._seconds: dict[int, float] = {}
        self._first: int | None = None

    def __len__(self) -> int:
        return len(self._seconds)

    def note(self, round: int, seconds: float) -> None:
        if self._first is None:
            self._first = round
        self._seconds[round] = max(seconds, self._seconds.get(round, 0.0))
        if len(self._seconds) > _RECENT:
            del self._seconds[next(iter(self._seconds))]

    @property
    def longest(self) -> float:
        outdated = self._first if len(self._seconds) > _ROUNDS_WITH_THE_FIRST else None
        return max((seconds for round, seconds in self._seconds.items() if round != outdated), default=0.0)

    @property
    def usual(self) -> float:
        """The longest but for one outlier, such as a first round. A median fails if long and short steps alternate."""
        if len(self._seconds) < _ROUNDS_FOR_AN_OUTLIER:
            return self.longest
        return sorted(self._seconds.values())[-2]


@dataclass(slots=True)
class _Record:
    """All that is remembered of one peer. Times are on the event loop's clock."""

    answers: _RecentRounds = field(default_factory=_RecentRounds)
    pace: MemberPace = field(default_factory=MemberPace)
    owed: str = ""  # see PaceSummary
    summary: PaceSummary | None = None
    has_whole_rounds: bool = False  # whether it was timed without a call
    punctuality: Punctuality = "in time"
    judged_in: int = -1  # the round in which it was last not in time
    probation_until: float = -math.inf
    credit_full_at: float = -math.inf
    lost_at: float | None = None  # its last loss of a link, and ...
    awaited_until: float = -math.inf  # ... the end of the time that it has got for that
    received: int = -1  # the bytes that had come from it at ...
    looked_at: float = -math.inf  # ... the last look
    silent_seconds: float = 0.0
    misses: int = 0  # since its last answer

    @property
    def is_on_probation(self) -> bool:
        return bool(self.owed) or self.probation_until > _now()

    @property
    def leniency(self) -> float:
        return 2.0 ** min(self.misses, _MAX_DOUBLINGS)


class Pace:
    """The recent rounds and the peers' records, as one node knows them. It outlasts the node's terms as the leader."""

    def __init__(
        self, rejoin_seconds: float = REJOIN_SECONDS, deadline_seconds: float = 0.0, *, is_patient: bool = False
    ) -> None:
        """`rejoin_seconds`, `deadline_seconds`: as in a course.

        `is_patient`: whether a peer with a clean record has time for a restart, so that the result does not change.
        """
        self.patience = 0.0
        """The least time for a linked peer's answer, as a group's user has set it. It may be infinite."""
        self.nested_waits = 1
        """Multiplies a linked peer's time. It is above 1 for edge servers, which first wait for their own clients."""
        self._rejoin_seconds = rejoin_seconds
        self._deadline_seconds = deadline_seconds
        self._full_credit = REJOIN_SECONDS if is_patient else _CREDIT_SECONDS
        least_seconds = PATIENT_SECONDS if is_patient else LEAST_SECONDS
        self._least_seconds = max(least_seconds, 2 * rejoin_seconds, deadline_seconds)
        self._rounds = _RecentRounds()
        self._records: dict[str, _Record] = {}

    @property
    def uses_credit(self) -> bool:
        """Whether a peer's record decides how long it may be cut off."""
        return self._rejoin_seconds == REJOIN_SECONDS

    # -- what has happened -------------------------------------------------------------------------------------------

    def note(self, round: int, seconds: float) -> None:
        """Record the length of a round, or of one of its stages."""
        self._rounds.note(round, seconds)

    def answered(self, peer: Peer, round: int, seconds: float, call: str = "") -> None:
        """Record that a peer has answered, so long after the request. Without a `call`, that is a whole round."""
        self.returned(peer)
        peer.node.dismissed.pop(peer.id, None)
        record = self._record(peer.id)
        record.misses = 0
        if call == record.owed:
            record.owed = ""
        if self._full_credit - self._credit(record) > _CREDIT_SECONDS:  # a long absence is not the length of a round
            return
        self._rounds.note(round, seconds)
        record.answers.note(round, seconds)
        if call:
            record.pace = record.pace.after(call, seconds)
        else:
            record.has_whole_rounds = True

    def answered_late(self, peer: Peer, round: int, seconds: float, call: str) -> None:
        """Record the answer of a peer that was given up. It was only slow, so its record is clean again."""
        record = self._record(peer.id)
        record.owed = ""
        record.probation_until = record.credit_full_at = -math.inf
        self.answered(peer, round, seconds, call)

    def overdue(self, peer: Peer, call: str) -> float:
        """Keep a peer that was given up on probation until it answers. Returns how long its request stays open."""
        record = self._record(peer.id)
        record.misses += bool(record.owed)
        record.owed = call
        return _OVERDUE_MARGIN * self.time_for(peer, 0.0, call, is_needed=True)

    def summaries(self) -> dict[str, PaceSummary]:
        """The peers' paces, by id. They change rarely."""
        for record in self._records.values():
            if record.pace.calls or record.owed:
                record.summary = (record.summary or PaceSummary()).updated(record.pace, record.owed)
        return {peer_id: record.summary for peer_id, record in self._records.items() if record.summary is not None}

    def adopt(self, summaries: Mapping[str, PaceSummary]) -> None:
        """Take over the paces that the leader has measured, or this node before its restart."""
        for peer_id, summary in summaries.items():
            record = self._record(peer_id)
            if record.owed and not summary.owed:
                record.probation_until = -math.inf
            record.summary = summary
            record.pace = summary.pace
            record.owed = summary.owed

    def returned(self, peer: Peer) -> None:
        """Give a peer that is linked again the credit back that it has not needed."""
        record = self._records.get(peer.id)
        if record is not None and (unused := record.awaited_until - _now()) > 0:
            record.credit_full_at -= unused / _REFILL
            record.awaited_until = -math.inf

    def missed(self, peer: Peer, seconds: float, *, is_needed: bool) -> None:
        """Record that a late peer was waited for so long in vain. `is_needed`: see `time_for`."""
        record = self._record(peer.id)
        if is_needed or not record.is_on_probation:  # probation must end, since the peer may only be slower now
            record.probation_until = _now() + _PROBATION_LASTS * seconds
            record.misses += 1
        record.credit_full_at = _now() + self._full_credit / _REFILL

    def missed_elsewhere(self, peer: Peer, round: int) -> None:
        """Record that the leader has given up a late peer, so that this node would not wait for it all over again."""
        seconds = self._allowed_by_rounds(_ROUNDS_TO_KNOW)
        self.missed(peer, seconds, is_needed=False)
        self.judge(peer, round, "not awaited", seconds)

    def judge(self, peer: Peer, round: int, punctuality: Punctuality, seconds: float) -> None:
        """Tell the node's observers of a change. A peer is in time only if it is so in all stages of a round."""
        record = self._record(peer.id)
        if punctuality != "in time":
            record.judged_in = round
        elif round <= record.judged_in + 1:
            return
        if punctuality != record.punctuality:
            record.punctuality = punctuality
            peer.node.emit(PeerPaceChanged(peer.name, peer.seat, punctuality, seconds))

    # -- limits ------------------------------------------------------------------------------------------------------

    def limit(self, *, is_known: bool = True) -> float:
        """The seconds after which work counts as hung. `is_known`: whether such work has been seen to end."""
        if len(self._rounds) < _ROUNDS_TO_KNOW:
            return self._allowed_by_rounds(timings=0)
        return self._allowed_by_rounds(timings=_ROUNDS_TO_KNOW if is_known else 1)

    def limit_within(self, lengths: Iterable[float]) -> float:
        """`limit`, for a part of a round that is not timed by itself. `lengths`: those of recent whole rounds."""
        longest = max(lengths, default=None)
        by_length = FIRST_SECONDS if longest is None else self._allowed_by_rounds(_ROUNDS_TO_KNOW, longest)
        return max(self.limit(), by_length)

    def time_for(self, peer: Peer, others_seconds: float, call: str = "", *, is_needed: bool) -> float:
        """The seconds that a linked peer has left for a call, once half have answered within `others_seconds`.

        `is_needed`: whether the others are too few without it. Then probation would help nobody.
        """
        record = self._records.get(peer.id) or _Record()
        known = record.pace.calls.get(call, CallPace())
        if record.is_on_probation and not is_needed:
            usual = max(self._rounds.usual, record.answers.usual, others_seconds, *known.recent[-1:])
            return max(self.patience, _PROBATION_LEAST_SECONDS, _PROBATION_MARGIN * usual)
        # A new leader that was told no paces has seen whole rounds, and no call is longer than its round.
        has_only_rounds = record.has_whole_rounds and record.summary is None and known.count < _ROUNDS_TO_KNOW
        if has_only_rounds or not call:
            seconds = self._allowed_by_rounds(_ROUNDS_TO_KNOW, max(record.answers.longest, others_seconds))
            seconds = max(seconds, self.limit(is_known=len(record.answers) >= _ROUNDS_TO_KNOW))
        else:
            seconds = allowed_seconds(record.pace, call, others_seconds, self._least_seconds)
        return self.nested_waits * max(self.patience, record.leniency * seconds)

    def _allowed_by_rounds(self, timings: int, others_seconds: float = 0.0) -> float:
        """`allowed_seconds` for work whose pace is that of the recent rounds, and which was timed so often."""
        rounds = MemberPace({"round": CallPace(timings, (self._rounds.longest,))})
        return allowed_seconds(rounds, "round", others_seconds, self._least_seconds)

    def awaited_until(self, peer: Peer) -> float:
        """The time until which a peer that is cut off is waited for. That is charged to its credit; see `returned`."""
        if peer.lost_at is None:
            return -math.inf
        if not self.uses_credit:
            return peer.lost_at + self._rejoin_seconds
        record = self._record(peer.id)
        if record.lost_at != peer.lost_at:
            credit = self._credit(record)
            seconds = min(self._rejoin_seconds, credit + _SHARE_OF_A_ROUND * self._rounds.usual)
            record.lost_at = peer.lost_at
            record.awaited_until = peer.lost_at + seconds
            self._charge(record, credit)
        return record.awaited_until

    def hang_up_if_frozen(self, peer: Peer) -> None:
        """End the link to a peer that has been silent for too long. Call it regularly while the peer is waited for."""
        connection = peer.active
        if connection is None or math.isinf(connection.session.limits.silence_seconds):
            return
        record = self._record(peer.id)
        received = connection.bytes_heard
        seconds = min(_now() - record.looked_at, 2 * LOOK_SECONDS)  # while this loop is blocked, it hears nobody
        record.looked_at = _now()
        if received != record.received:
            record.received = received
            record.silent_seconds = 0.0
            return
        if record.silent_seconds < _PROBE_SECONDS <= record.silent_seconds + seconds:
            connection.probe()
        record.silent_seconds += seconds
        excused = max(_SILENT_SECONDS + 2 * (connection.rtt_seconds or 0.0), self._pause_seconds(record))
        if record.silent_seconds <= excused:
            return
        is_adaptive = self.uses_credit and not self._deadline_seconds
        if (self._credit(record) <= seconds) if is_adaptive else (record.silent_seconds > self.limit()):
            record.misses += 1
            hang_up([peer], f"nothing was heard for {record.silent_seconds:.1f} s", "silent")
        if is_adaptive:
            self._charge(record, seconds)

    def is_silent(self, peer: Peer) -> bool:
        """Whether a peer did not even answer pings, when `hang_up_if_frozen` last looked."""
        return self._record(peer.id).silent_seconds > _SILENT_SECONDS

    def _pause_seconds(self, record: _Record) -> float:
        """The time for which a peer may block its event loop. Unless it has announced pauses, its link ends sooner."""
        if len(record.answers) < _ROUNDS_TO_KNOW_PAUSES:
            return record.leniency * self.limit(is_known=False)
        return record.leniency * _PAUSE_MARGIN * max(self._rounds.usual, record.answers.usual)

    def _credit(self, record: _Record) -> float:
        return max(0.0, self._full_credit - _REFILL * max(0.0, record.credit_full_at - _now()))

    def _charge(self, record: _Record, seconds: float) -> None:
        record.credit_full_at = max(record.credit_full_at, _now()) + min(seconds, self._credit(record)) / _REFILL

    def _record(self, peer_id: str) -> _Record:
        """The record of a peer. Those that have not been needed for the longest time are forgotten."""
        record = self._records.pop(peer_id) if peer_id in self._records else _Record()
        self._records[peer_id] = record
        if len(self._records) > _MAX_RECORDS:
            del self._records[next(iter(self._records))]
        return record


def hang_up(
    peers: Iterable[Peer | None],
    reason: str = "it took far longer than recent rounds; see course.deadline_seconds",
    fault: LinkFault = "other",
) -> None:
    """End the links to peers that have been given up. No round waits for them until they link again."""
    for connection in [each for peer in peers if peer is not None for each in peer.connections]:
        connection.link.abort(LinkSilent(reason, fault=fault))


def _now() -> float:
    return asyncio.get_running_loop().time()
