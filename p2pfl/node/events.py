"""Typed events that a node reports, for any number of listeners, even slow ones."""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from types import TracebackType
from typing import ClassVar, Literal, Protocol, Self

from p2pfl.errors import (
    DiskFault,
    HandshakeFailed,
    LinkError,
    LinkFault,
    LinkTruncated,
    PrivacySpent,
    RemoteDiverged,
    RemoteProtocolError,
    RemoteSpent,
    TrainingDiverged,
    UserError,
)
from p2pfl.link.tcp.admission import LINES_PER_SECOND, TokenBucket
from p2pfl.link.ways import shown
from p2pfl.text import log_line, plain, with_pronoun

__all__ = [
    "AggregationFailed", "BudgetSpent", "Bystander", "Cause", "ClockWrong", "CourseEnded", "Event", "EventStream",
    "HandlerFailed", "Listening", "MessageIgnored", "Note", "Observer", "Observers", "PeerJoined", "PeerLost",
    "PeerMisbehaved", "PeerNamed", "PeerRefused", "PeerUnreached", "RoundAnswered", "RoundAsked", "RoundEnded",
    "RoundStarted", "SeatEvent", "Trouble", "UpdateMissing", "WaitKind", "Waiting", "end_of_round",
    "report_failed_handshake",
]  # fmt: skip

log = logging.getLogger("p2pfl.events")
WaitKind = Literal["end", "unfinished", "too_few", "models", "quiet", "other"]
"""The kind of a wait; see `Node.waiting`."""

_OWN_PART = 1  # the `participants` of a node that sees only its own part of a round, however many others train


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened at a node. `str(event)` is one line for people."""

    level: ClassVar[int] = logging.INFO
    """Importance, as a level of `logging`."""

    def __post_init__(self) -> None:
        """Make all text safe to print, because a peer may have written it."""
        for name in self.__dataclass_fields__:
            if isinstance(word := getattr(self, name), str):
                object.__setattr__(self, name, plain(word))


@dataclass(frozen=True, slots=True)
class Trouble(Event):
    """An event that needs attention. The node continues."""

    level = logging.WARNING


@dataclass(frozen=True, slots=True)
class Note(Event):
    """Something that the user should know, although nothing is wrong. It is shown wherever a warning would be."""

    sentence: str

    def __str__(self) -> str:
        return f"note: {self.sentence}"


@dataclass(frozen=True, slots=True)
class SeatEvent(Event):
    """An event that knows its peers only by their seats."""

    def line(self, name: Callable[[int], str]) -> str:
        """The line for people, in which each seat is called by `name`."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class Listening(Event):
    """The node accepts links at these addresses."""

    addresses: tuple[str, ...]

    def __str__(self) -> str:
        return f"listening on {', '.join(self.addresses)}"


@dataclass(frozen=True, slots=True)
class PeerJoined(Event):
    """A peer is linked, and can be sent messages from now on."""

    peer: str

    def __str__(self) -> str:
        return f"{self.peer[:10]} joined"


@dataclass(frozen=True, slots=True)
class PeerNamed(Event):
    """A peer that has joined has told its name. Only nodes that are started by a command report this."""

    peer: str
    name: str

    def __str__(self) -> str:
        return f"{self.peer[:10]} is called {self.name}"


@dataclass(frozen=True, slots=True)
class PeerLost(Event):
    """The last link to a peer ended. A node that dials this peer keeps trying."""

    peer: str
    reason: str
    fault: LinkFault = field(default="other", kw_only=True, repr=False)
    """The kind of `reason`."""

    def __str__(self) -> str:
        """An orderly end must not read like a failure, so only a broken link says that the peer is gone."""
        peer = self.peer[:10]
        if self.fault == "closed":
            return f"this node has closed its link to {peer}"
        if self.fault == "goodbye":
            return f"{peer} has left ({self.reason})"
        return f"{peer} is gone: {self.reason}"


@dataclass(frozen=True, slots=True)
class PeerUnreached(Trouble):
    """Dialling an address failed.

    The next attempt follows after `retry_seconds`; if that is infinite, there is none.
    """

    address: str
    reason: str
    retry_seconds: float
    fault: LinkFault = field(default="other", kw_only=True, repr=False)
    """The kind of `reason`."""
    expected: str = field(default="", kw_only=True, repr=False)
    """The id of the peer that was dialled, if another one has answered."""

    @classmethod
    def because(cls, address: str, error: Exception, retry_seconds: float) -> Self:
        """The event for the error of a dial."""
        fault = error.fault if isinstance(error, LinkError) else "other"
        expected = error.expected if isinstance(error, HandshakeFailed) else ""
        return cls(address, str(error), retry_seconds, fault=fault, expected=expected)

    def __str__(self) -> str:
        then = f"next try in {self.retry_seconds:.1f} s" if math.isfinite(self.retry_seconds) else "not tried again"
        return f"no link to {shown(self.address)}: {self.reason} ({then})"


@dataclass(frozen=True, slots=True)
class PeerRefused(Trouble):
    """An incoming link was rejected. A node reports a few per second, and then the number of others in `more`."""

    address: str
    reason: str
    more: int = 0

    def __str__(self) -> str:
        return f"turned {shown(self.address)} away: {self.reason}" + (f" ... and {self.more} more" if self.more else "")


def report_failed_handshake(emit: Callable[[Event], None], address: str, error: LinkError) -> None:
    """A caller that hangs up was not turned away. A healthy one does that when its script ends during a dial."""
    if isinstance(error.__cause__, LinkTruncated):
        log.debug("%s hung up during the handshake", shown(address))
    else:
        emit(PeerRefused(address, str(error)))


@dataclass(frozen=True, slots=True)
class ClockWrong(Trouble):
    """The clock of another host is ahead of this host's. A node reports each host once."""

    peer: str
    seconds: float
    refused: bool
    """The clock is so far ahead that this node rejects the peer's record, and does not know its seat and addresses."""

    def __str__(self) -> str:
        ahead = f"{self.seconds / 60:.0f} minutes" if self.seconds < 7200 else f"{self.seconds / 3600:.0f} hours"
        then = "it takes part nevertheless"
        if self.refused:
            then = "if its clock was the wrong one, start it anew; until then it cannot take part"
        return f"the clock of {self.peer[:10]} is {ahead} ahead of this host's: set both, for example by NTP; {then}"


@dataclass(frozen=True, slots=True)
class PeerMisbehaved(Trouble):
    """A peer broke the protocol. After `settings.strikes` of these it is put into quarantine."""

    peer: str
    reason: str

    def __str__(self) -> str:
        return f"{self.peer[:10]} broke the protocol: {self.reason}"


@dataclass(frozen=True, slots=True)
class MessageIgnored(Trouble):
    """A peer sent a message that this node cannot use. It may run another version of the program.

    A node reports this once for each peer and type of message.
    """

    peer: str
    message: str
    reason: str

    def __str__(self) -> str:
        return (
            f"{self.peer[:10]} sent a message that this node cannot use: {self.reason}; is its program newer or older?"
        )


@dataclass(frozen=True, slots=True)
class HandlerFailed(Trouble):
    """A handler of this node raised an error. On hosts, the peer may get only the kind of `reason`.

    The log has the traceback, unless p2pfl has raised the error on purpose and its sentence says all.
    """

    peer: str
    message: str
    reason: str
    task: str = field(default="", kw_only=True, repr=False)
    """Words for the request; empty for a user's own, which `message` names."""
    disk: DiskFault = field(default="", kw_only=True, repr=False)
    """The state of this host's disk, if that is the cause."""

    def __str__(self) -> str:
        if self.task:
            return f"this node failed to {self.task}, which {self.peer[:10]} had asked for: {self.reason}"
        return f"{self.message} of {self.peer[:10]} failed here: {self.reason}"


@dataclass(frozen=True, slots=True)
class BudgetSpent(Trouble):
    """The privacy budget of this node has made it refuse a request. Only the first refusal is reported."""

    reason: str

    def __str__(self) -> str:
        return f"this node stops training: {self.reason}"


@dataclass(frozen=True, slots=True)
class Waiting(Event):
    """The node waits for something. The event repeats until the wait is over."""

    what: str
    seconds: float
    kind: WaitKind = field(default="other", kw_only=True, repr=False)
    """See `Node.waiting`."""

    def __str__(self) -> str:
        return f"waiting for {self.what} ({self.seconds:.0f} s)"


@dataclass(frozen=True, slots=True)
class RoundStarted(Event):
    """A round of a course starts. Rounds count from 1."""

    round: int
    participants: int

    def __str__(self) -> str:
        line = f"round {self.round} has started at this node"
        if self.participants == _OWN_PART:
            return line
        return f"{line}, with {self.participants} participants"


@dataclass(frozen=True, slots=True)
class RoundEnded(Event):
    """A round is over. `metrics` are numbers by name, such as accuracy and loss."""

    round: int
    participants: int
    metrics: dict[str, float] = field(default_factory=dict)

    def __str__(self) -> str:
        shown = "  ".join(f"{plain(name)} {value:.4f}" for name, value in self.metrics.items())
        return f"{end_of_round(self)}  {shown}".rstrip()


def end_of_round(event: RoundEnded, *, is_server: bool = False) -> str:
    """The line of a round's end, without its metrics.

    It speaks only of this node, since gossip counts a neighbourhood, and the root of a hierarchy its edge servers.
    """
    line = f"round {event.round} has ended at this node"
    if event.participants != _OWN_PART:
        return f"{line}, with {event.participants} updates"
    if is_server:
        return f"{line}, with 1 update"
    return line


@dataclass(frozen=True, slots=True)
class RoundAsked(Event):
    """A client on a host has received the model of a round. Rounds count from 1."""

    round: int
    rounds: int

    def __str__(self) -> str:
        return f"training for round {self.round}" + f" of {self.rounds}" * bool(self.rounds)


@dataclass(frozen=True, slots=True)
class RoundAnswered(Event):
    """A client on a host has made its update, and sends it."""

    round: int

    def __str__(self) -> str:
        return f"sending the update of round {self.round}"


Cause = Literal["late", "lost", "failed", "unusable"]
"""The reason why an update is missing.

`failed`: the sender could not make it. `unusable`: the receiver rejected it.
"""


@dataclass(frozen=True, slots=True)
class UpdateMissing(Trouble):
    """A round continues without the update of this peer, which was late, lost, failed or unusable."""

    round: int
    peer: str
    reason: str
    cause: Cause
    is_spent: bool = field(default=False, kw_only=True, repr=False)
    """Whether the peer has refused, because its privacy budget is spent."""
    is_needed: bool = field(default=False, kw_only=True, repr=False)
    """Whether the round is tried again instead, because a masked sum without this peer would show its data."""

    @classmethod
    def because(cls, round: int, peer: str, error: Exception) -> Self:
        """The event for an error at the sender or at the receiver."""
        is_spent = isinstance(error, PrivacySpent | RemoteSpent)
        return cls(round, peer, str(error) or "no answer in time", _cause(error), is_spent=is_spent)

    def __str__(self) -> str:
        outcome = "still lacks" if self.is_needed else "goes on without"
        return f"round {self.round} {outcome} {self.peer}: {with_pronoun(self.peer, self.reason)}"


@dataclass(frozen=True, slots=True)
class AggregationFailed(Trouble):
    """The updates of a round could not be aggregated, so the round changes nothing. A leader has tried it again."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"round {self.round} aggregates nothing: {self.reason}"


@dataclass(frozen=True, slots=True)
class CourseEnded(Event):
    """The course has ended on this node, for `reason`."""

    rounds: int
    reason: str
    idle: int = field(default=0, kw_only=True, repr=False)
    """The rounds that brought nothing from other nodes, if they are more than a quarter. `reason` then warns of it."""
    is_spent: bool = field(default=False, kw_only=True, repr=False, compare=False)
    """Whether this node has led the course, and ended it because the privacy budget is spent."""

    @classmethod
    def after(cls, rounds: int, early: str, idle: int, what: str) -> Self:
        """The end of a course in which `what` happened in `idle` rounds. `early`: the reason for an early stop."""
        if 4 * idle <= rounds:
            return cls(rounds, early or f"all {rounds} rounds are done")
        return cls(rounds, f"{what} in {idle} of {rounds} rounds" + f"; {early}" * bool(early), idle=idle)

    def __str__(self) -> str:
        return f"the course ended after round {self.rounds}: {self.reason}"


def _cause(error: Exception) -> Cause:
    match error:
        case TimeoutError():
            return "late"
        case RemoteProtocolError() | ValueError() | RemoteDiverged() | TrainingDiverged():
            return "unusable"
        case LinkError():
            return "lost"
        case _:
            return "failed"


class Observer(Protocol):
    """Receives the events of a node when they happen. It must not block or raise."""

    def push(self, event: Event) -> None:
        """Receive one event."""

    def finish(self) -> None:
        """No more events will follow."""
        return


class Bystander:
    """Marks an observer that reports to nobody, so a node without others still logs its events."""

    has_left = False
    """Once this is set, the node drops it."""


_OF_LINKS = (PeerJoined, PeerNamed, PeerLost, PeerUnreached, PeerRefused, PeerMisbehaved)
"""These are emitted in the middle of a change of links. An observer's error would leave it half done."""


class Observers:
    """The observers of one node. If there are none, events are logged, so that no problem stays unseen."""

    def __init__(self) -> None:
        self.logger: Observer | None = None
        """Logs the events that nobody observes, in place of one line for each."""
        self.of_host: Observers | None = None
        """Those of the node whose guest this one is. They get its events too, except for their bystanders."""
        self._all: dict[Observer, None] = {}
        self._over = False
        self._refusals: TokenBucket | None = None  # made on first use; limits the lines that strangers can cause
        self._untold = 0  # refusals since the last one that was reported

    def add(self, observer: Observer) -> None:
        """Send all further events to this observer as well."""
        self._all[observer] = None
        if self._over:
            observer.finish()

    def discard(self, observer: Observer) -> None:
        """Send no more events to this observer."""
        self._all.pop(observer, None)

    def push(self, event: Event) -> None:
        """Send an event to all observers."""
        if isinstance(event, PeerRefused):
            if not self._may_tell():
                self._untold += 1
                return
            event, self._untold = replace(event, more=event.more + self._untold), 0
        observers = [*self._all]
        if self.of_host is not None:
            observers += [observer for observer in self.of_host._all if not isinstance(observer, Bystander)]
        if all(isinstance(observer, Bystander) for observer in observers):
            self._log(event)
        for observer in observers:
            if isinstance(observer, Bystander) and observer.has_left:
                self.discard(observer)
            elif isinstance(event, _OF_LINKS):
                try:
                    observer.push(event)
                except Exception:
                    log.exception("an observer has failed at %s", type(event).__name__)
            else:
                observer.push(event)

    def _log(self, event: Event) -> None:
        if self.logger is not None:
            self.logger.push(event)
        elif not isinstance(event, HandlerFailed):  # it is logged anyway, with its traceback
            log_line(log, event.level, event)

    def _may_tell(self) -> bool:
        """Whether another refusal may be reported now.

        Those from this host count as well, since they cost the peer nothing.
        """
        now = asyncio.get_running_loop().time()
        if self._refusals is None:
            self._refusals = TokenBucket(LINES_PER_SECOND / 2, LINES_PER_SECOND / 2, now)
        return self._refusals.take(now)

    def finish(self) -> None:
        """Tell all observers that no more events will follow."""
        self._over = True
        for observer in tuple(self._all):
            observer.finish()


class EventStream:
    """The events of a node from now on: `with node.events() as events: async for event in events: ...`.

    It ends when the node stops. A reader that is more than `size` events behind loses the oldest; `missed` counts them.
    Each loop needs a stream of its own.
    """

    def __init__(
        self, leave: Callable[[EventStream], object], size: int = 1000, check: Callable[[], None] = lambda: None
    ) -> None:
        """`check` raises an error if the caller must not read the stream."""
        self.missed = 0
        """The number of events that this reader has lost."""
        self._leave = leave
        self._check = check
        self._queue: deque[Event] = deque(maxlen=size)
        self._more: asyncio.Future[None] | None = None
        self._over = False

    def push(self, event: Event) -> None:
        """Add an event. Called by the node."""
        self.missed += len(self._queue) == self._queue.maxlen
        self._queue.append(event)
        self._wake()

    def finish(self) -> None:
        """End the stream. Called by the node."""
        self._over = True
        self._wake()

    def _wake(self) -> None:
        if self._more is not None and not self._more.done():
            self._more.set_result(None)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._leave(self)
        self.finish()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        self._check()
        if self._more is not None and not self._more.done():
            raise UserError("two loops read one event stream; open one for each: with node.events() as events")
        while not self._queue:
            if self._over:
                raise StopAsyncIteration
            self._more = asyncio.get_running_loop().create_future()
            await self._more
        return self._queue.popleft()
