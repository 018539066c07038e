"""The messages with which the leader of a group makes a step out of its members' calls."""

from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from p2pfl.node.spread.grid import Runs, check_runs
from p2pfl.node.waits.lateness import MemberPace
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.results import LoopEnd, LoopTerms
from p2pfl.sums.absences.notices import SiteWait
from p2pfl.sums.outliers import Excess
from p2pfl.wire.arrays import UNNAMED
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import TensorSpec

__all__ = [
    "ABSENCES",
    "AskLoop",
    "BeginSum",
    "CallStatus",
    "CallVerdict",
    "CheckMembers",
    "EndCall",
    "EndReason",
    "FetchTree",
    "FirstTree",
    "GiveUpSums",
    "JudgeCall",
    "LoopAnswer",
    "MemberKeys",
    "MembersChecked",
    "Phase",
    "PlainTree",
    "RefuseTree",
    "ReportStatus",
    "RunRound",
    "Shortage",
    "SitOut",
    "StateVersion",
    "SumObjection",
    "bytes_spec",
]  # fmt: skip

FlatBytes = np.ndarray[tuple[int], np.dtype[np.uint8]]  # the wire refuses other dtypes and dimensions

Phase = Literal["catching up", "working", "away", "leaving", "ready", "unsure", "stale", "watching", "withdrawn"]
"""The state of a member's call.

Without a call, the member is `working` and is waited for, or it is `away` or `leaving`. A process that starts within a
run is `catching up` until its first call. A `ready` value can be added.
An `unsure` one is added only if the ready ones are too few, since its member has never had a result of this call. A
`stale` value builds on an outdated result or was in a sum before, and a member that is `watching` has none to add.
A member that has `withdrawn` its value as an outlier only waits for the result.
"""

Shortage = Literal["left", "weights", "policies", "consent", "folder"]
"""The reason why too few members can make a call."""

ABSENCES: tuple[Shortage, ...] = ("consent", "folder")
"""The shortages of a site without which no sum is allowed: it does not make the call, or cannot return as itself."""

EndReason = Literal["passed", "too few", "needed", "skipped"]

CallVerdict = Literal["types", "order"]
"""The leader's finding about a call; see comparison.py.

`types`: its single numbers must become doubles. `order`: the others skip this call, so this one is refused.
"""


@dataclass(frozen=True, slots=True)
class CallStatus:
    """The point that a member has reached, and its open call."""

    phase: Phase
    version: int
    """That of the state that the member knows."""
    position: Position
    follows: bool
    """Whether the member has got the newest result while it was there. Those that follow set the group's course."""
    call: CallId | None = None
    ticket: str = ""
    """A random name of this one call."""
    is_unseen: bool = False
    """Whether the group has a result of the call that the member has not been given."""
    has_ended: bool = False
    """Whether the member has left this loop in order before its restart, in the present round."""
    has_abandoned: bool = False
    """Whether it had to end the loop there instead, because too few members were left."""
    has_given: bool = False
    """Whether a leader has got its first weights for this start."""
    widened: CallId | None = field(default=None, compare=False)  # its end, as the sum begins, is not worth a report
    """The call with its single numbers as doubles, if the member would make that instead."""
    is_of_changed_model: bool = False
    """See `TreeCall.scores_changed_model`."""
    may_skip: bool = False
    """See GroupCall."""
    skipped: Position | None = None
    """See CallHistory."""
    is_endless: bool = False
    """See `CallHistory.waits_for_ever`."""

    @property
    def is_quiet(self) -> bool:
        """Whether the call has no value, and may be skipped; see quiet.py."""
        return self.may_skip and self.phase in ("watching", "withdrawn")

    @property
    def is_adding(self) -> bool:
        return self.call is not None and self.call.is_sum and self.phase in ("ready", "unsure")

    @property
    def is_joining(self) -> bool:
        return self.call is not None and self.call.operation == "join"


class StateVersion(Message, tag="group/noted", reveals=Reveals.NOTHING):
    """The answer to requests that need no other. `version`: that of the sender's state."""

    version: int
    patience: float | None = 0.0
    """From the leader; see ReportStatus."""
    stamp: int | None = None
    """From the leader: the name in the `Stamp` of that version."""


class ReportStatus(Request[StateVersion], tag="group/status", reveals=Reveals.CALL):
    """Tells the leader of each change of the sender's call."""

    term: int
    """That of the leader. Each new one gets a new report."""
    status: CallStatus
    layout: FlatBytes
    """That of the call's tree; empty if the group has a result with this layout and key."""
    fewest: int
    """The fewest members of a sum that the sender accepts."""
    sessions: list[str]
    """The sessions that the call's value has entered."""
    revealed: str
    """The last session that the sender has helped to reveal."""
    terms: LoopTerms | None = None
    """For a call of `rounds`."""
    finish: LoopEnd | None = None
    """For a call of `finish`."""
    seconds: float = 0.0
    """The time since the open call began, or else the present work."""
    timings: int = 0
    worked_seconds: float = 0.0
    pace: MemberPace = field(default_factory=MemberPace)
    """For these three, see WorkTimer."""
    patience: float | None = 0.0
    """The largest that the sender knows of; None for no limit, which JSON cannot express."""
    revealed_step: int = -1
    """That of `revealed`; see `GroupState.sums`."""
    stamp: int | None = None
    """See `GroupState.stamp_name`. After a restored backup, two states can have the same version."""
    promised: Runs = field(default_factory=list)
    """The seats of a lost sum with the call's value, which may be added only among these; see repeats.py."""

    def __post_init__(self) -> None:
        check_runs(self.promised)


class LoopAnswer(Message, tag="group/looping", reveals=Reveals.NODE):
    """The answer to AskLoop."""

    wants_rounds: bool


class AskLoop(Request[LoopAnswer], tag="group/loop", reveals=Reveals.NODE):
    """The sender has left the loop in this stage early, and asks whether the receiver wants further rounds."""

    stage: int


@dataclass(frozen=True, slots=True)
class SumObjection:
    """The reason why a member does not add to a sum of certain members yet."""

    awaited: str
    """Words for what it waits for."""
    callers: list[str] = field(default_factory=list)
    """The ids of the hosts that make the call and were never invited. It does not go on without them."""
    lacks_hosts: bool = False
    """Whether too few of the members are hosts that it knows."""


class MembersChecked(Message, tag="group/checked", reveals=Reveals.NOTHING):
    """The answer to CheckMembers. `threshold`: the least that the sender accepts for such a list."""

    threshold: int
    objection: SumObjection | None


class CheckMembers(Request[MembersChecked], tag="group/check", reveals=Reveals.NOTHING, task="check who is in the sum"):
    """Only these seats are left in a session. An objection now costs an attempt, and a later one the whole sum."""

    session: str
    seats: Runs

    def __post_init__(self) -> None:
        check_runs(self.seats)


class MemberKeys(Message, tag="group/keys", reveals=Reveals.NOTHING):
    """The answer to BeginSum: signed keys for the session; empty if the call has ended, or its member objects."""

    keys: bytes
    signature: str
    threshold: int = 0
    objection: SumObjection | None = None
    """For these two, see MembersChecked."""


class BeginSum(Request[MemberKeys], tag="group/begin", reveals=Reveals.NOTHING, task="join the sum"):
    """Put the value of this call into a new session; sums/masked/messages.py has the further stages."""

    session: str
    ticket: str
    version: int
    is_sliced: bool = False
    """Whether the members add the sum by slices."""
    seats: Runs = field(default_factory=list)
    """Those of all members that are invited."""

    def __post_init__(self) -> None:
        check_runs(self.seats)


class PlainTree(Message, tag="group/plain", reveals=Reveals.UPDATE):
    """The answer to FetchTree, in a group without masks."""

    content: FlatBytes
    weight: float


class FirstTree(Message, tag="group/first", reveals=Reveals.FIRST_MODEL):
    """The answer to FetchTree for a call of `start_from`."""

    content: FlatBytes


class FetchTree(Request[PlainTree | FirstTree], tag="group/fetch", reveals=Reveals.NOTHING, task="send its values"):
    """Asks for the value of this call, without a mask."""

    ticket: str


class EndCall(Request[StateVersion], tag="group/end", reveals=Reveals.NOTHING):
    """This call enters no step.

    `passed`: the others are elsewhere; take the stored result. `too few`: too few members can still make this call.
    `needed`: the receiver has withdrawn, and the others are too few without it.
    `skipped`: weights of 0 hold this call of a round up; see quiet.py.
    """

    ticket: str
    reason: EndReason
    shortage: Shortage = "left"
    wait: SiteWait | None = None
    """The sites whose absence the others do not accept, if that is the shortage."""


class JudgeCall(Request[StateVersion], tag="group/judge", reveals=Reveals.CALL):
    """The members' calls differ."""

    ticket: str
    verdict: CallVerdict


class SitOut(Request[StateVersion], tag="group/sit-out", reveals=Reveals.CALL):
    """The value of this call without masks is an outlier, and is left out."""

    ticket: str
    excess: Excess


class RunRound(Request[StateVersion], tag="group/round", reveals=Reveals.NOTHING):
    """The answer to a call of `join`: the round with which to go on; None if the loop is over."""

    ticket: str
    round: int | None


class RefuseTree(Request[StateVersion], tag="group/refuse", reveals=Reveals.CALL):
    """This call differs from that of the others, which has this identity and layout."""

    ticket: str
    call: CallId
    layout: FlatBytes


class GiveUpSums(Request[StateVersion], tag="group/lost", reveals=Reveals.NOTHING):
    """The values of these calls without masks cannot be added. A masked sum is given up by a commit; see LostSum."""

    sessions: list[str]
    """The tickets of the calls."""
    reason: str
    is_invalid: bool = True


def bytes_spec(size: int) -> TensorSpec:
    """So many FlatBytes, for `Node.expect`."""
    return TensorSpec(UNNAMED, "u8", (size,))
