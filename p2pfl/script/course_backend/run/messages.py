"""The messages that the nodes of a script have in addition to those of their course."""

from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import lru_cache
from typing import Literal

import numpy as np

from p2pfl.errors import ImpossibleValue
from p2pfl.node.waits.lateness import MemberPace
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.step_messages import Shortage
from p2pfl.remedy import Wording
from p2pfl.sums.absences.notices import SiteWait
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.numbers import widened
from p2pfl.text import joined
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "MOST_NUMBERS",
    "AnswerCall",
    "AskOutcome",
    "CallOutcome",
    "KnownOutcome",
    "LastingAbsence",
    "LoopExit",
    "LoopVerdict",
    "NewsTaken",
    "PlaceTold",
    "PooledCall",
    "RevealedSum",
    "RunNews",
    "ScriptPlace",
    "ScriptSeated",
    "ScriptStage",
    "SeatScript",
    "Verdict",
]  # fmt: skip

MOST_NUMBERS = 262_144
"""Of a pooled pytree, and so many leaves. The adder stores a result as JSON, and keeps dozens in memory."""
_BEYOND_CALLS = 1 << 32  # more than any script makes in a round
_AFTER_LOSS = _BEYOND_CALLS << 16  # more passes than any algorithm makes under one round's number


class ScriptStage(IntEnum):
    """The parts of a script."""

    BEFORE = 0
    LOOP = 1
    AFTER = 2
    LEFT = 3


@dataclass(frozen=True, slots=True, order=True)
class ScriptPlace:
    """The progress of a script. Calls at equal places are pooled.

    A round has two *halves*, one before its mean and one after it.
    """

    stage: ScriptStage = ScriptStage.BEFORE
    round: int = -1
    is_after_mean: bool = False
    calls: int = 0

    @property
    def is_in_round(self) -> bool:
        """The calls after a lost first mean are in a round too, although its number is -1; see `after_loss`."""
        return self.round >= 0 or self.is_after_mean

    @property
    def half(self) -> ScriptPlace:
        """The start of this half of a round, or of this stage."""
        return replace(self, calls=0)

    @property
    def beyond(self) -> ScriptPlace:
        """The place after all calls of this half. An algorithm that repeats a round's number goes on from there."""
        passes = self.calls // _BEYOND_CALLS
        return replace(self, calls=(passes + 1) * _BEYOND_CALLS)

    @property
    def after_loss(self) -> ScriptPlace:
        """The place of the calls after the next round's mean, if that is lost. They come before its repetition."""
        return replace(self, is_after_mean=True, calls=_AFTER_LOSS)

    @property
    def is_after_loss(self) -> bool:
        return self.calls >= _AFTER_LOSS


@lru_cache(maxsize=8)  # Each report repeats its call, which may have thousands of leaves.
def _parsed(leaves: str) -> TreeLayout:
    return TreeLayout.parse(np.frombuffer(leaves.encode(), np.uint8))


@dataclass(frozen=True, slots=True)
class PooledCall:
    """A call of `group.average` or `group.sum`, without its values."""

    operation: Literal["average", "sum"]
    name: str
    leaves: str
    """See `TreeLayout.encoded`."""
    curves: tuple[tuple[int, str], ...] = ()
    """See `NumberNames`."""

    def __post_init__(self) -> None:
        layout = self.layout
        is_sound = all(min(leaf.shape, default=0) >= 0 for leaf in layout.leaves)
        if max(len(layout.leaves), layout.numel) > MOST_NUMBERS or not is_sound:
            raise ImpossibleValue(f"a pooled pytree has at most {MOST_NUMBERS:,} numbers")

    @property
    def layout(self) -> TreeLayout:
        return _parsed(self.leaves)

    @property
    def widened(self) -> PooledCall:
        """Calls are pooled if they are equal in this, whatever the types of their single numbers."""
        return self.with_layout(widened(self.layout))

    def with_layout(self, layout: TreeLayout) -> PooledCall:
        return replace(self, leaves=layout.encoded.tobytes().decode())

    def identity(self, place: ScriptPlace) -> CallId:
        """The call as the group's sums and paces know it."""
        position = Position(int(place.stage), place.round)
        return CallId(self.operation, self.widened.layout.digest, self.name, position)

    def __str__(self) -> str:
        return f"group.{self.operation}" + f" with name={self.name!r}" * bool(self.name)


@dataclass(frozen=True, slots=True)
class LastingAbsence:
    """Sites without which the others make no masked sum, and for which it is useless to wait."""

    wait: SiteWait
    has_folder: bool = True
    """False if one of them is missing, and cannot come back as itself."""

    def words(self, folder: str) -> str:
        """The sites, the reason and the ways on. `folder`: the reader's own; see `SiteWait.words`."""
        wait = self.wait.safe()
        if self.has_folder:
            return wait.words(folder)
        return (
            f"{joined(sorted(wait.awaited.values()))}, and a site without a folder cannot come back as itself; give "
            "each site folder=, or let it consent to being left out with may_be_left_out=True"
        )


@dataclass(frozen=True, slots=True)
class CallOutcome:
    """The result of the call that most sites have made at a place. Without `seats`, it has only a `failure`."""

    place: ScriptPlace
    call: PooledCall
    seats: tuple[int, ...] = ()
    ids: tuple[str, ...] = ()
    content: bytes = b""
    failure: str = ""
    idle: tuple[int, ...] = ()
    """The seats with the weight 0 in the call or in its deferred round, and newcomers that have not consented."""
    left: tuple[int, ...] = ()
    """The seats whose scripts have left the loop. In gossip, their nodes still pass models on."""
    expected: tuple[int, ...] = ()
    """The seats that should have made it: all, or those of a round that has only some."""
    cause: Literal["too few", "lost", "overflow", "calls differ", "empty"] = "too few"
    """The kind of the `failure`. An `empty` call raises no error: its result is one without contributors."""
    absence: LastingAbsence | None = None
    """Stands for the `failure`, if the sum would show a site that is not in it."""
    is_provisional: bool = False
    """Whether the call follows an unfinished loop. Its result is not stored, since the run may get another model."""
    is_of_changed_model: bool = False
    """See `PooledResult`."""

    @property
    def is_result(self) -> bool:
        return bool(self.seats) or self.cause == "empty"

    @property
    def callers(self) -> tuple[int, ...]:
        return (*self.seats, *self.idle)

    @property
    def absent(self) -> set[int]:
        return set(self.expected).difference(self.callers)


class ScriptSeated(Message, reveals=Reveals.COURSE):
    """The answer to SeatScript. Only the hub gives a `run` or a `refusal`."""

    run: str = ""
    seat: int = 0
    refusal: str = ""
    busy_with: str | None = None
    """The name of the run that the server must end first."""
    members: tuple[str, ...] = ()
    """Set if the run has finished: the id in each seat. Any node that has finished it gives this answer."""
    nodes: int = 0
    """From the hub: the `topology.n` with which the run has begun."""


class SeatScript(Request[ScriptSeated], reveals=Reveals.COURSE, task="admit this site"):
    """Give me a seat in the course with these settings. `run`: its name in my script; None if I only aggregate."""

    settings: dict[str, str]
    run: str | None
    name: str
    seat: int | None
    former: int | None = None
    """My seat in my last run, which I prefer."""
    resumes: str = ""
    """The id of the run in which I have `seat` already. I then only ask the server to be in that run."""
    wording: Wording = "command"
    """The way in which a refusal must name settings for my user."""


class RunNews(Message, reveals=Reveals.NOTHING):
    """The facts of a run that become known after its start; see ScriptFacts."""

    run: str
    rounds: int | None
    end: int | None
    patience: float | None = 0.0
    """The largest that the sender has heard of. None stands for infinity, which JSON lacks."""
    is_over: bool = False
    """Whether the sender's course has ended."""
    is_closed: bool = False
    """Whether the sender stops before the end, since all scripts have left."""
    name: str | None = None
    """That of the run, if the sender is a server that keeps several and can return to another one."""
    has_left: bool = False
    """Whether the sender has done its part to the end. It may have been started again since."""
    members: tuple[str, ...] = ()
    """From the hub of gossip, once the loop has begun: see ScriptFacts."""
    seat: int = 0
    """The sender's, for a hub whose folder comes from a backup that lacks it."""
    size: int = 0
    outside: tuple[int, ...] = ()
    names: tuple[tuple[int, str], ...] = ()
    """These three come from the hub; see ScriptFacts."""
    may_be_left_out: bool = False
    """The sender's setting. It counts only without masks, where no consent is signed."""


@dataclass(frozen=True, slots=True)
class LoopExit:
    """A script has left its loop early: by `break`, by an error, or since too few sites were left in it."""

    place: ScriptPlace
    rounds: int
    """The rounds in the model with which it has left."""
    company: tuple[int, ...]
    """The seats that have seen the same numbers in that round, and so may leave at the same line."""
    is_meant: bool = False
    """Whether the script has gone on afterwards. Until then, an error may be on its way out of the group."""
    is_settled: bool = False
    """Whether it is known that this exit does not end the run."""
    is_forced: bool = False
    """Whether too few sites were left."""


@dataclass(frozen=True, slots=True)
class RevealedSum:
    """A masked sum that a site has helped to reveal. Any later adder must finish this one, and begin no other."""

    session: str
    call: PooledCall
    ids: tuple[str, ...]


class PlaceTold(Message, tag="script/place", reveals=Reveals.CALL):
    """All that the adder knows of a script."""

    run: str
    place: ScriptPlace
    adder: str = ""
    """The id of the node that the sender obeys."""
    rounds: int | None = None
    """Those of the course, once the script has reached its loop."""
    fewest: int = 1
    """The sites of the smallest sum that it enters."""
    pace: MemberPace = field(default_factory=MemberPace)
    worked_seconds: float = 0.0
    """For these two, see WorkTimer."""

    call: PooledCall | None = None
    """The call that it waits in."""
    ticket: int = 0
    """Counts the calls of this process."""
    adds: bool = False
    """Whether it has a weight in that call."""
    is_of_changed_model: bool = False
    """See `TreeCall.scores_changed_model`."""
    model: bytes = b""
    """Its claim about the global model in that call; see pooling/received.py."""
    held: RevealedSum | None = None
    ends: tuple[ScriptPlace, ...] = ()
    """The places at which its last two halves of a round have ended. It has made no call from there on."""

    first_round: int | None = None
    """The first one that this process has run."""
    joins: bool = False
    """Whether it has restarted, and asks whether a call after the last mean still needs it."""
    returns_to_loss: bool = False
    """Whether it runs a round only to reach the calls after that round's lost mean, whose place is an earlier one."""
    awaits_model: bool = False
    abstains: bool = False
    """Whether it has passed the weight 0 to the `round.average` that it is in."""
    deferred_round: int | None = None
    """The round that it repeats until it has a weight; see site/deferrals.py. No call of that round waits for it."""
    exit: LoopExit | None = None
    has_final_model: bool = False

    def is_past(self, place: ScriptPlace) -> bool:
        """Whether it will not come to a call at this place."""
        return self.place > place and not (self.returns_to_loss and place.is_after_loss)


Verdict = Literal["repeat", "repeat lost", "go on", "alone", "quiet", "keep count"] | Shortage | LastingAbsence
"""A script that joins must `repeat` the last round, or can `go on`. One that has left its loop has done so `alone`.

With `repeat lost`, it must run the present round without an update, since the others are in a call after its lost mean.

A script that waits for a mean is told if too many sites are `quiet` for one.

A script whose loop has no count is told to `keep count` if the run has one that it cannot lose now.

A shortage ends the loop of a script that waits for a mean, and a lasting absence does so with an error.
"""


class LoopVerdict(Message, reveals=Reveals.NOTHING):
    """The adder's decision for the receiver's script, as long as that is at this place."""

    place: ScriptPlace
    verdict: Verdict


class NewsTaken(Message, reveals=Reveals.NOTHING):
    """The answer to a request whose sender must know that it has arrived."""


class AnswerCall(Request[NewsTaken], reveals=Reveals.POOLED, task="take the result of a call"):
    """The outcome of the call that the receiver makes at this place. Its content travels apart."""

    place: ScriptPlace
    outcome: CallOutcome
    content: Tensors


class KnownOutcome(Message, reveals=Reveals.POOLED):
    """The answer to AskOutcome."""

    outcome: CallOutcome | None
    content: Tensors


class AskOutcome(Request[KnownOutcome], reveals=Reveals.CALL, task="pass on the result of a call"):
    """Has the receiver got a result of this call from an earlier adder?"""

    place: ScriptPlace
    call: PooledCall
