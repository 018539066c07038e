"""The protocol of one link as a state machine: request ids, replies, cancellation, credit, keepalive, goodbye.

It does no I/O: methods return the packet to send, and `receive` returns what happened. The caller passes the time.
Every ask ends with exactly one reply or failure, even if it was cancelled; this frees its place in the window. Links
may deliver packets in another order than they were sent, because short packets overtake large ones. Nothing here
depends on the order.

    kind     id                content
    tell     running number    a message
    ask      running number    a message
    reply    id of the ask     a message
    fail     id of the ask     {"reason": ..., "cause": ...}: the cause is "" if the handler failed, or one of _CAUSES
    cancel   id of the ask     nothing: the reply is no longer needed
    credit   count             nothing: this many tells have been handled, so as many more may be sent
    ping     token             nothing; answered by pong with the same token
    bye      0                 {"reason": ...}: no more asks and tells will follow

Packets of other kinds and unknown causes are ignored.
"""

from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.errors import (
    LinkSilent,
    MessageMismatch,
    RemoteDiverged,
    RemoteError,
    RemoteProtocolError,
    RemoteSpent,
    RemoteUnready,
    UnknownRequest,
)
from p2pfl.wire.codec import Body, Incoming, pack, unpack
from p2pfl.wire.packet import Packet

__all__ = [
    "MAX_PAUSE_SECONDS", "Asked", "Cancelled", "Credited", "Failed", "Farewell", "Heartbeat", "Pinged", "Ponged",
    "Replied", "Session", "SessionLimits",
]  # fmt: skip


class Asked(NamedTuple):
    number: int
    content: Incoming


class Replied(NamedTuple):
    number: int
    content: Incoming


class Failed(NamedTuple):
    number: int
    reason: str
    failure: type[RemoteError] = RemoteError  # the error for the node that asked


class Cancelled(NamedTuple):
    number: int


class Credited(NamedTuple):
    """The peer has made room in a window: a waiting tell or ask can be sent."""


class Pinged(NamedTuple):
    answer: Packet


class Ponged(NamedTuple):
    seconds: float


class Farewell(NamedTuple):
    reason: str


class Heartbeat(NamedTuple):
    """The result of a keepalive check: a packet to send, if any, and the time of the next check."""

    packet: Packet | None
    next_at: float


Event = Incoming | Asked | Replied | Failed | Cancelled | Credited | Pinged | Ponged | Farewell | None
"""The meaning of a packet. An Incoming is the content of a tell."""


_CAUSES: dict[str, type[RemoteError]] = {
    "unready": RemoteUnready, "unknown": UnknownRequest, "mismatch": MessageMismatch, "diverged": RemoteDiverged,
    "spent": RemoteSpent,
}  # fmt: skip

MAX_PAUSE_SECONDS = 3600
"""The longest silence that a peer can announce."""

_OWN_WINDOWS = 2  # the places that a program's own messages can take: a window, and another for those of handlers
_ALL_WINDOWS = 2 * _OWN_WINDOWS
_PINGS = 32  # a peer may send this many at once, because those sent while it was blocked arrive together ...
_PINGS_PER_SECOND = 10.0  # ... and this many per second; the default of 5 s of silence needs one every 1.25 s


@dataclass(frozen=True, slots=True)
class SessionLimits:
    """Limits that both ends must use.

    Handlers may exceed the windows of tells and asks, so that they cannot block each other in a circle. So may p2pfl's
    messages; see `Session.allowance`. A peer that exceeds four times a window breaks the protocol.
    """

    tells: int = 32  # sent but not handled yet
    asks: int = 64  # sent but not answered yet
    # without any data for this time, the link is dead; after a quarter of it, a ping is sent
    silence_seconds: float = 5.0


class Session:
    """One end of the protocol. `tells_left` and `asks_left` are the free places in the windows.

    They are negative while the windows are exceeded.
    """

    __slots__ = (
        "_alive_at", "_arriving", "_cancelled", "_handled", "_has_own", "_heard_at", "_last_out", "_open_in",
        "_open_out", "_pause", "_ping_at", "_pinged_at", "_pings", "_tells_open", "asks_left", "limits",
        "tells_left",
    )  # fmt: skip

    def __init__(self, now: float, limits: SessionLimits | None = None) -> None:
        self.limits = limits or SessionLimits()
        self.tells_left = self.limits.tells
        self.asks_left = self.limits.asks
        self._last_out = 0
        self._has_own = False  # whether this end has sent a message of the program's own
        self._open_out: set[int] = set()  # this node's asks without an answer
        self._cancelled: set[int] = set()  # those of them that were cancelled
        self._open_in: set[int] = set()  # the peer's asks without an answer
        self._pings = 0.0  # number of recent pings from the peer
        self._ping_at = now
        self._tells_open = 0  # the peer's tells without credit
        self._handled = 0  # number of handled tells since the last credit
        self._heard_at = now  # time of the last packet
        self._alive_at = now  # time of the last bytes, even of an incomplete packet
        self._arriving = 0  # known bytes since the last packet
        self._pinged_at: float | None = None
        self._pause = 0  # seconds for which the peer has said that it may be silent

    @property
    def idle(self) -> bool:
        """Whether there is no open ask in either direction."""
        return not self._open_out and not self._open_in

    # -- sending ---------------------------------------------------------------------------------------------------

    def allowance(self, window: int, beyond: int, *, is_own: bool) -> int:
        """The number of messages by which a sender may exceed a window. `beyond`: see node/flow/handling.py.

        A program's own handlers may hang, so p2pfl's messages get places that its messages cannot take.
        """
        reserve = _OWN_WINDOWS * window if self._has_own and not is_own else 0
        return reserve + min(beyond, window)

    def tell(self, body: Body) -> Packet:
        """Create the packet for a tell. The window may be exceeded by the `allowance`."""
        assert self.limits.tells - self.tells_left < _ALL_WINDOWS * self.limits.tells
        self._has_own |= body.is_own
        self.tells_left -= 1
        self._last_out += 1
        return body.packet("tell", self._last_out)

    def ask(self, body: Body) -> tuple[int, Packet]:
        """Create the packet for an ask; gives its id as well. The window may be exceeded by the `allowance`."""
        assert self.limits.asks - self.asks_left < _ALL_WINDOWS * self.limits.asks
        self._has_own |= body.is_own
        self.asks_left -= 1
        self._last_out += 1
        self._open_out.add(self._last_out)
        return self._last_out, body.packet("ask", self._last_out)

    def cancel(self, number: int) -> Packet:
        """Cancel an open ask. It keeps its place in the window until the peer has answered."""
        assert number in self._open_out
        self._cancelled.add(number)
        return pack("cancel", number)

    def withdrawn(self, number: int) -> None:
        """Free the place of an ask that was cancelled before it was sent, because the peer will never answer it."""
        self._open_out.remove(number)
        self.asks_left += 1
        self._cancelled.discard(number)

    def reply(self, number: int, body: Body) -> Packet:
        self._open_in.discard(number)
        return body.packet("reply", number)

    def fail(self, number: int, reason: str, failure: type[RemoteError] = RemoteError) -> Packet:
        """Answer a peer's ask with a failure. `reason` is cut to 1,000 characters.

        `failure`: the error that the peer raises.
        """
        self._open_in.discard(number)
        cause = next((cause for cause, known in _CAUSES.items() if known is failure), "")
        return pack("fail", number, reason=_printable(reason), cause=cause)

    def handled(self) -> Packet | None:
        """Note that a tell of the peer was handled. From time to time, this gives a credit packet to send."""
        self._handled += 1
        return None if self._handled * 2 < self.limits.tells else self.credit()

    def credit(self) -> Packet | None:
        """The credit packet for all handled tells since the last one. None if there are none."""
        if not self._handled:
            return None
        granted, self._handled = self._handled, 0
        self._tells_open -= granted
        return pack("credit", granted)

    def beyond(self, *, asked: bool) -> int:
        """The number of open asks, or tells, by which the peer exceeds its window."""
        return max(0, len(self._open_in) - self.limits.asks if asked else self._tells_open - self.limits.tells)

    def bye(self, reason: str) -> Packet:
        """Announce that no more asks and tells will follow."""
        return pack("bye", 0, reason=_printable(reason))

    def pause(self, seconds: int) -> Packet:
        """Announce that this end may be silent for so long, at any time."""
        return pack("pause", seconds)

    # -- receiving -------------------------------------------------------------------------------------------------

    def receive(self, packet: Packet, now: float) -> Event:
        """Handle a packet, and give its meaning. Raises RemoteProtocolError if the protocol does not allow it now."""
        self._heard_at = self._alive_at = now
        self._arriving = 0
        kind, number, content = unpack(packet)
        match kind:
            case "tell":
                self._tells_open += 1
                if self._tells_open > _ALL_WINDOWS * self.limits.tells:
                    raise RemoteProtocolError(f"more than {_ALL_WINDOWS * self.limits.tells} tells have no credit")
                return content
            case "ask":
                if number in self._open_in:
                    raise RemoteProtocolError(f"ask {number} was repeated while it was open")
                self._open_in.add(number)
                if len(self._open_in) > _ALL_WINDOWS * self.limits.asks:
                    raise RemoteProtocolError(f"more than {_ALL_WINDOWS * self.limits.asks} asks are open")
                return Asked(number, content)
            case "reply":
                return Replied(number, content) if self._answered(number) else Credited()
            case "fail":
                failure = _CAUSES.get(_text(content, "cause"), RemoteError)
                return Failed(number, _text(content, "reason"), failure) if self._answered(number) else Credited()
            case "cancel":
                return Cancelled(number) if number in self._open_in else None
            case "credit":
                return self._credited(number)
            case _:
                return self._housekeeping(kind, number, content, now)

    def _housekeeping(self, kind: str, number: int, content: Incoming, now: float) -> Event:
        match kind:
            case "ping":
                self._count_ping(now)
                return Pinged(pack("pong", number))
            case "pong":
                sent, self._pinged_at = self._pinged_at, None
                return None if sent is None else Ponged(now - sent)
            case "pause":
                self._pause = max(self._pause, min(number, MAX_PAUSE_SECONDS))
            case "bye":
                return Farewell(_text(content, "reason"))
        return None

    def _count_ping(self, now: float) -> None:
        passed, self._ping_at = now - self._ping_at, now
        self._pings = max(0.0, self._pings - _PINGS_PER_SECOND * passed) + 1
        if self._pings > _PINGS:
            raise RemoteProtocolError("pings arrive too often")

    def _answered(self, number: int) -> bool:
        """Close an ask. False: it was cancelled, so nobody waits for the answer."""
        if number not in self._open_out:
            raise RemoteProtocolError(f"an answer to ask {number} arrived, which is not open")
        self._open_out.remove(number)
        self.asks_left += 1
        wanted = number not in self._cancelled
        self._cancelled.discard(number)
        return wanted

    def _credited(self, granted: int) -> Event:
        if self.tells_left + granted > self.limits.tells:
            raise RemoteProtocolError("credit was given for more tells than were sent")
        self.tells_left += granted
        return Credited()

    # -- keepalive -------------------------------------------------------------------------------------------------

    def silent_seconds(self, now: float) -> float:
        """The time since the last bytes of the peer."""
        return now - self._alive_at

    def excuse(self, now: float) -> None:
        """Restart the silence timer, because this node's own clock or event loop was blocked."""
        self._heard_at = self._alive_at = now
        self._pinged_at = None

    def heartbeat(self, now: float, arriving: int = 0) -> Heartbeat:
        """Check the keepalive, at the start and at each `next_at`. Raises LinkSilent if the peer sends nothing.

        `arriving`: bytes that have arrived since the last packet. While they increase, the peer is alive, although its
        answers wait behind a large packet. The peer is pinged during that time, so that it hears from this node as
        well.
        """
        silence = self.limits.silence_seconds
        if arriving > self._arriving:
            self._alive_at, self._arriving = now, arriving
        if silence <= now - self._alive_at < self._pause:
            # The peer's operating system still acknowledges bytes. If the host is gone, TCP ends the link for them.
            # They are no pings, because the peer would get too many of those at once.
            self._pinged_at = None
            return Heartbeat(self.pause(0), now + silence)
        if now - self._alive_at >= silence:
            raise LinkSilent(f"nothing was heard for {now - self._alive_at:.1f} s")
        if now - self._heard_at < silence / 4:
            return Heartbeat(None, self._heard_at + silence / 4)
        if self._pinged_at is None or self._pinged_at < self._heard_at:
            self._pinged_at = now
        elif not arriving:
            return Heartbeat(None, self._alive_at + silence)
        next_at = now + silence / 4 if arriving else self._alive_at + silence
        return Heartbeat(self.ping(now), next_at)

    def ping(self, now: float) -> Packet:
        """Ask the peer for a sign of life."""
        return pack("ping", int(now * 1000) & 0xFFFFFFFF)


def _printable(reason: str) -> str:
    """Limit the length of a text, and replace characters that UTF-8 cannot encode, such as in some file names."""
    return reason[:1000].encode(errors="replace").decode()


def _text(content: Incoming, name: str) -> str:
    value = content.fields.get(name)
    return value[:1000] if isinstance(value, str) else ""
