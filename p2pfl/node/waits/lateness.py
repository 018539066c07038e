"""The rule that tells a slow member from a hung one, for groups and courses alike. There is no I/O here.

A *call* is a kind of work that the others wait for: in a group, all that a script does up to one of its calls; in a
course, one kind of request. docs/explanation/waiting.md states the rule for users.
"""

from dataclasses import dataclass, field, replace
from statistics import median_low

__all__ = ["FIRST_SECONDS", "LEAST_SECONDS", "PATIENT_SECONDS", "CallPace", "MemberPace", "allowed_seconds"]

FIRST_SECONDS = 3600.0
"""The least time for a call that a member has never made, which may include downloads and compiling."""
PATIENT_SECONDS = 300.0
"""The least time for its second such call, since one timing says little."""
LEAST_SECONDS = 60.0
"""The least time for any call. A checkpoint or a busy disk may take that long, however short the rounds are."""

_MARGIN = 10  # a shared device can slow a member down several times
_RARE_MARGIN = 2  # work that is rare, such as a long evaluation, need only fit again
_RECENT = 20  # timings
_WITH_THE_FIRST = 5  # timings; after so many, the first one with its downloads and compiling is dropped
_NOTABLE_FACTOR = 1.5  # well within the margins, so a pace that is stored late still leaves enough time
_UNUSUAL_FACTOR = _MARGIN / _RARE_MARGIN  # over the median; a shorter time fits again without being remembered
_MAX_UNUSUAL = 16  # timings; enough for two kinds of rare work, one of them ten times as frequent
_SAVED_EVERY = 5  # timings, after an unusual one; otherwise frequent restarts would keep a stall recent for ever
_MAX_CALLS = 64  # a name with a counter in it would make new calls for ever


@dataclass(frozen=True, slots=True)
class CallPace:
    """The times that one member has taken for one call."""

    count: int = 0
    recent: tuple[float, ...] = ()
    longest: float = 0.0
    """Of the times that may well come again, apart from the first."""
    unusual: tuple[tuple[int, float], ...] = ()
    """The latest times that were far above the usual ones, each after its `count`."""
    made_at: int = 0
    """The member's `timings` before the last of these."""

    def after(self, seconds: float, made_at: int = 0) -> CallPace:
        """The pace with one more timing."""
        recent = (*self.recent, seconds)[-_RECENT:]
        if self.count == _WITH_THE_FIRST:
            recent = recent[1:]
        unusual = self.unusual
        if seconds > max(LEAST_SECONDS, _UNUSUAL_FACTOR * median_low(recent)):
            unusual = (*unusual, (self.count, seconds))[-_MAX_UNUSUAL:]
        lasting = min(max(self.longest, seconds), LEAST_SECONDS) if self.count else 0.0  # too short to be a burden
        return CallPace(self.count + 1, recent, max(lasting, _expected(unusual, self.count)), unusual, made_at)

    @property
    def summary(self) -> CallPace:
        """Only the longest of the recent times, unless that would hide the age of a stall."""
        return self if self.unusual else replace(self, recent=(max(self.recent, default=0.0),))


def _expected(unusual: tuple[tuple[int, float], ...], now: int) -> float:
    """The longest unusual time that is recent, or has come twice and has not stayed away for twice that interval."""
    longest = 0.0
    for count, seconds in unusual:
        similar = (at for at, each in unusual if at < count and _RARE_MARGIN * each >= seconds)
        interval = count - max(similar, default=count)
        if now - count <= max(_RECENT, 2 * interval):
            longest = max(longest, seconds)
    return longest


@dataclass(frozen=True, slots=True)
class MemberPace:
    """The times that one member has taken, by call. msgspec can encode it."""

    calls: dict[str, CallPace] = field(default_factory=dict)

    def after(self, call: str, seconds: float) -> MemberPace:
        """The pace with one more timing. A late answer counts like any other: it shows that the member is only slow."""
        calls = dict(self.calls)
        calls[call] = calls.pop(call, CallPace()).after(seconds, self.timings)
        return MemberPace(dict(list(calls.items())[-_MAX_CALLS:]))

    @property
    def timings(self) -> int:
        """The number of timings of all calls."""
        return max((each.made_at + 1 for each in self.calls.values()), default=0)

    @property
    def summary(self) -> MemberPace:
        """A short pace that allows the same times."""
        return MemberPace({call: each.summary for call, each in self.calls.items()})

    def is_like(self, earlier: MemberPace) -> bool:
        """Whether the allowed times have changed too little to be worth a write to the disk."""
        if any(each.unusual for each in self.calls.values()) and self.timings >= earlier.timings + _SAVED_EVERY:
            return False
        factors = (allowed_seconds(self, call, 0.0) / allowed_seconds(earlier, call, 0.0) for call in self.calls)
        return all(1 / _NOTABLE_FACTOR < factor < _NOTABLE_FACTOR for factor in factors)

    @property
    def longest(self) -> float:
        """The longest time for any call that is still made, unlike those of an earlier loop."""
        oldest = self.timings - _MAX_CALLS
        made = (each for each in self.calls.values() if each.made_at >= oldest)
        return max((max((each.longest, *each.recent)) for each in made), default=0.0)


def allowed_seconds(pace: MemberPace, call: str, others_seconds: float, least_seconds: float = LEAST_SECONDS) -> float:
    """The time that a member has left for a call, once enough others have made it within `others_seconds`.

    >>> allowed_seconds(MemberPace(), "train", others_seconds=70)
    3600.0
    >>> allowed_seconds(MemberPace().after("train", 100).after("train", 90), "train", others_seconds=10)
    1000
    """
    known = pace.calls.get(call, CallPace())
    if known.count == 0:
        least_seconds = max(least_seconds, FIRST_SECONDS)
    elif known.count == 1:
        least_seconds = max(least_seconds, PATIENT_SECONDS)
    rare_seconds = max(known.longest, pace.longest)
    return max(least_seconds, _MARGIN * max((others_seconds, *known.recent)), _RARE_MARGIN * rare_seconds)
