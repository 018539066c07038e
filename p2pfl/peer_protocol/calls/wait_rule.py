"""Decides for whom the next step of a group waits, and until when. There is no I/O here."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from p2pfl.node.waits.lateness import FIRST_SECONDS, MemberPace, allowed_seconds

__all__ = ["Activity", "MemberActivity", "deadlines"]


Activity = Literal["calls", "works", "downloads", "enters", "catches up", "is missing", "stays out"]
"""A member `calls`, or `works` towards its call, or first `downloads` the result on which that work builds.

One that has missed results `catches up`, and then `enters` until its script makes a call. One that `is missing` is
dead, is cut off or has left. One that `stays out` has nothing to add, or has been given up.
"""

_ENTERING_SECONDS = 5.0  # a step at this very moment would outdate the state that the member has just downloaded


@dataclass(frozen=True, slots=True)
class MemberActivity:
    """All that the rule knows of one member. Times are on the leader's clock."""

    activity: Activity
    since: float
    pace: MemberPace = field(default_factory=MemberPace)
    worked_seconds: float = 0.0
    """The time that a member has taken for the call that it makes."""
    grace_end: float = -math.inf
    """The end of the time in which a missing member can mend its link."""


def deadlines[MemberT](
    members: Mapping[MemberT, MemberActivity], call: str, needed: int, patience: float
) -> dict[MemberT, float]:
    """The time until which each member is waited for. `needed`: the callers without which there is no step."""
    callers = sorted((each for each in members.values() if each.activity == "calls"), key=lambda each: each.since)
    workers = sum(each.activity in ("works", "downloads") for each in members.values())
    enough = max(needed, math.ceil((len(callers) + workers) / 2))  # if most are slow, none is late
    enough_since = callers[enough - 1].since if len(callers) >= enough else math.inf
    others_seconds = max((each.worked_seconds for each in callers), default=0.0)

    def deadline(member: MemberActivity) -> float:
        match member.activity:
            case "works":
                allowed = allowed_seconds(member.pace, call, others_seconds)
                return max(enough_since, member.since) + max(allowed, patience)
            case "downloads":  # its pace says nothing about its link
                allowed = allowed_seconds(member.pace, call, others_seconds, FIRST_SECONDS)
                return max(enough_since, member.since) + max(allowed, patience)
            case "enters":
                return member.since + max(_ENTERING_SECONDS, patience)
            case "catches up" | "is missing":
                return max(member.grace_end, member.since + patience)
            case "calls" | "stays out":
                return -math.inf

    return {key: deadline(member) for key, member in members.items()}
