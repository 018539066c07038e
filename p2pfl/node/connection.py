"""One link to a peer in use: its session, open requests and running handlers."""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Iterator
from typing import Any, NamedTuple, Protocol

import orjson

from p2pfl.errors import (
    LinkClosed,
    LinkError,
    LinkSilent,
    LinkTruncated,
    MessageError,
    MessageMismatch,
    P2pflError,
    RemoteError,
    RemoteProtocolError,
    RemoteUnready,
    UnknownRequest,
)
from p2pfl.link.base import Finishing, Link
from p2pfl.link.memory.link import MemoryLink
from p2pfl.node.dispatch import Dispatch, HandlerError
from p2pfl.node.flow.handling import Handling, begin, beyond
from p2pfl.node.flow.home import Home
from p2pfl.node.flow.streams import STREAMED, Sender
from p2pfl.node.flow.turns import Turns
from p2pfl.node.settings import NodeSettings
from p2pfl.wire.codec import Body, Incoming, MismatchError, unpack
from p2pfl.wire.message import Message
from p2pfl.wire.packet import Packet
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.session import (
    MAX_PAUSE_SECONDS,
    Asked,
    Cancelled,
    Credited,
    Failed,
    Farewell,
    Pinged,
    Ponged,
    Replied,
    Session,
)

__all__ = ["DUPLICATE", "LINK_LOST", "Connection", "Sink"]

Sink = Callable[["Message | P2pflError"], None]
"""Takes the reply to a request, or the error. Called once, unless the request was cancelled."""
LINK_LOST = "the link was lost"
"""The message of the CancelledError in a handler whose link broke, so that the peer may ask again.

A handler that is cancelled for another reason gets no message.
"""
DUPLICATE = "duplicate"
"""The reason in the goodbye of a link that is retired, because there is a newer one."""
_LINGER_SECONDS = 5.0  # the shortest time that a retired link stays open
_QUIET_BYTES = 16 * 1024  # keepalive alone needs less than this in that time; a running transfer needs more
_SILENCES_BEFORE_REST = 2  # a link whose pings are too slow has ended by then
_ANSWERED = -1  # replaces the number of a request whose reply has been sent


class _Ask(NamedTuple):
    """An open request of this node."""

    tag: str
    task: str
    replies: tuple[type[Message], ...]
    sink: Sink
    since: float
    packet: Packet


class Owner(Sender, Protocol):
    """The peer, as far as its connections need it; see Peer."""

    @property
    def label(self) -> str: ...
    @property
    def dispatch(self) -> Dispatch: ...
    def rest_ended(self) -> None: ...
    def retires(self, connection: Connection) -> None: ...
    def leaves(self, connection: Connection, reason: str) -> None: ...
    def detached(self, connection: Connection, error: LinkError) -> None: ...
    def ignore(self, tag: str, reason: str) -> None: ...
    def spawn(self, work: Coroutine[Any, Any, None]) -> object: ...


class Connection:
    """This node's end of one link. It starts handling messages in the order in which they arrive.

    A message is heavy if it has tensors, or if it is a request whose reply has some. The number of handlers that work
    on heavy messages at once is limited, because each may hold a model. Other messages are limited by the session's
    windows only: they start at once, unless a heavy message before them has not started. Handlers that wait for another
    node do not count; see `handling`. A program's own messages and p2pfl's are counted and ordered separately.
    """

    __slots__ = (
        "_asks", "_condemned", "_dispatch", "_due", "_heavy", "_heavy_most", "_home", "_linger", "_may_close_until",
        "_paused", "_peer_retires", "_pulse", "_queue", "_received", "_running", "_skipped_pongs", "ask_turns",
        "is_resting", "link", "loop", "peer", "rtt_seconds", "session", "tell_turns",
    )  # fmt: skip

    def __init__(self, peer: Owner, link: Link, settings: NodeSettings, home: Home) -> None:
        self.peer = peer
        self.link = link
        self.loop = asyncio.get_running_loop()
        self.session = Session(self.loop.time(), settings.session)
        self.rtt_seconds: float | None = None
        self.is_resting = False
        """Whether pings are skipped, because a simulated link vouches for their answers; see `MemoryLink.rest`."""
        self._skipped_pongs = 0
        self._dispatch = peer.dispatch
        self._home = home
        self._asks: dict[int, _Ask] = {}
        # messages that wait to be handled; the session limits their number
        self._queue: deque[tuple[Handling, Incoming]] = deque()
        self._running: dict[asyncio.Task[None], Handling] = {}
        self._heavy = [0, 0]  # running handlers of heavy messages, by `Handling.is_own`
        self._heavy_most = settings.heavy_handlers
        self._paused = 0  # handlers that wait for another node
        self.tell_turns = Turns(self.session, "tells_left")
        self.ask_turns = Turns(self.session, "asks_left")
        self._pulse: asyncio.TimerHandle | None = None  # the next heartbeat
        self._due = 0.0  # time of the next heartbeat
        self._received = 0  # bytes that the link had received when the last packet arrived
        self._linger: asyncio.TimerHandle | None = None  # while retired
        self._peer_retires = False  # whether the peer has also said that it uses another link
        self._may_close_until = -math.inf  # see `stand_in`
        self._condemned = False

    def start(self) -> None:
        """Start to receive."""
        self.link.start(self)
        if math.isfinite(self.session.limits.silence_seconds):
            self._due = self.loop.time()
            self._heartbeat()

    # -- sending ---------------------------------------------------------------------------------------------------

    def may_tell(self, *, is_own: bool = False) -> bool:
        """Whether the caller may send a statement now. `is_own`: whether its type is one of the program's own."""
        return self.session.tells_left + self.session.allowance(self.session.limits.tells, beyond(), is_own=is_own) > 0

    def may_ask(self, *, is_own: bool = False) -> bool:
        """Whether the caller may send a request now."""
        return self.session.asks_left + self.session.allowance(self.session.limits.asks, beyond(), is_own=is_own) > 0

    async def turn_to_tell(self, *, is_own: bool) -> bool:
        """Wait for a place for a statement, which the caller must use at once. False: use another connection."""
        return await self.tell_turns.wait(self.session.allowance(self.session.limits.tells, beyond(), is_own=is_own))

    async def turn_to_ask(self, *, is_own: bool) -> bool:
        """Wait until a request may be sent. See `turn_to_tell`."""
        return await self.ask_turns.wait(self.session.allowance(self.session.limits.asks, beyond(), is_own=is_own))

    def tell(self, body: Body) -> Packet:
        """Send a statement; check `may_tell` before. Raises MessageError if it is over the link's limits."""
        self._dispatch.release(self.peer.id, body)
        packet = self.session.tell(body)
        try:
            self.link.send(packet)
        except MessageError:
            self.session.tells_left += 1  # the peer never gets it, and returns no credit for it
            raise
        return packet

    def withdraw(self, packet: Packet) -> None:
        """Cancel a statement, unless all of it was sent."""
        if self.link.withdraw(packet):
            self.session.tells_left += 1  # the peer never gets it, and returns no credit for it
            self._make_room()

    async def drain(self, packet: Packet) -> None:
        """Wait until the send queue is short enough. Raises MessageError if the peer rejected `packet`."""
        await self.link.drain(bulk=bool(packet.buffers))
        if packet.refused is not None:
            raise packet.refused

    def ask(self, body: Body, replies: tuple[type[Message], ...], sink: Sink) -> int:
        """Send a request and return its number; check `may_ask` before.

        Raises MessageError if it is over the link's limits.
        """
        self._dispatch.release(self.peer.id, body)
        number, packet = self.session.ask(body)
        try:
            self.link.send(packet)
        except MessageError:
            self.session.withdrawn(number)
            raise
        self._asks[number] = _Ask(body.tag, body.task, replies, sink, self.loop.time(), packet)
        return number

    def cancel(self, number: int) -> None:
        """Cancel a request. The sink is not called any more. Does nothing for a request that has ended."""
        request = self._asks.pop(number, None)
        if request is None:
            return
        if self.link.withdraw(request.packet):
            self.session.withdrawn(number)
            self._make_room()
        else:
            self.link.send(self.session.cancel(number))

    def open_asks(self) -> list[tuple[str, str, float]]:
        """The tags and tasks of requests without a reply so far, and when each was sent.

        Streams are left out: their readers report.
        """
        return [(each.tag, each.task, each.since) for each in self._asks.values() if each.replies is not STREAMED]

    def held_back(self) -> Iterator[tuple[str, float]]:
        """The reasons why messages to the peer must wait, and since when."""
        if tells := self.tell_turns.waiting():
            yield f"to handle earlier messages, before it gets {tells[0]} more", tells[1]
        if asks := self.ask_turns.waiting():
            yield f"to answer earlier requests, before it gets {asks[0]} more", asks[1]

    def _make_room(self) -> None:
        self.tell_turns.go_on()
        self.ask_turns.go_on()

    def _send_away(self) -> None:
        """Make all senders that wait for room here use another connection."""
        self.tell_turns.dissolve()
        self.ask_turns.dissolve()

    # -- receiving: the methods of a Receiver ----------------------------------------------------------------------

    def admit(self, head: bytes, sizes: tuple[int, ...]) -> bool | None:
        """Whether the announced tensors were agreed; see Receiver."""
        return self._dispatch.admit(head, sizes)

    def packet_received(self, packet: Packet) -> None:
        """Handle one packet; see Receiver."""
        self._received = self.link.statistics.bytes_received
        event = self.session.receive(packet, self.loop.time())
        if type(event) is Incoming:  # nearly always; and a `match` takes longer
            self._arrived(None, event)
            return
        match event:
            case Asked(number, content):
                self._arrived(number, content)
            case Replied(number, content):
                self._replied(number, content)
            case Failed(number, reason, failure):
                self._answer(number, reason, failure)
            case Cancelled(number):
                self._cancel_handler(number)
            case Credited():
                self._make_room()
            case Pinged(answer):
                self.link.send(answer)
            case Ponged(seconds):
                self.rtt_seconds = seconds
            case Farewell(reason):
                self._farewell(reason)

    def packet_refused(self, packet: Packet, error: MessageError) -> None:
        """Tell the sender that the peer rejected its packet; see Receiver."""
        packet.refused = error
        kind, number, _ = unpack(packet)
        if kind == "tell":
            self.session.tells_left += 1
            self._make_room()
        elif kind == "reply":
            self.link.send(self.session.fail(number, f"the reply cannot be sent: {error}"))
        elif (request := self._asks.pop(number, None)) is not None:
            self.session.withdrawn(number)
            self._make_room()
            request.sink(error)

    def link_closed(self, error: LinkError) -> None:
        """Clean up after the link has ended; see Receiver."""
        if isinstance(error, LinkClosed) and self.loop.time() < self._may_close_until:
            error = LinkTruncated("the connection broke while its duplicate was being closed")
        for timer in (self._pulse, self._linger):
            if timer is not None:
                timer.cancel()
        self._cancel_answers()
        self.peer.detached(self, error)
        self._send_away()
        asks, self._asks = self._asks, {}
        for request in asks.values():
            broken = isinstance(error, RemoteProtocolError)
            request.sink(RemoteError(self.peer.label, request.tag, str(error), request.task) if broken else error)
        if isinstance(error, RemoteProtocolError) and not self._condemned:
            self.peer.strike(str(error))

    def _farewell(self, reason: str) -> None:
        if reason == DUPLICATE:
            self._peer_retires = True
            self.peer.retires(self)
        else:
            self._may_close_until = -math.inf
            self.peer.leaves(self, reason)
            self._send_away()

    def _replied(self, number: int, content: Incoming) -> None:
        try:
            reply = self._dispatch.checked(self._asks[number].replies, content)
        except RemoteProtocolError as error:
            self._answer(number, str(error), self._refuse(content, error))
        else:
            if self._dispatch.tap is not None:
                self._dispatch.tap.received(self.peer.id, content)
            self._answer(number, reply)

    def _answer(self, number: int, answer: Message | str, failure: type[RemoteError] = RemoteError) -> None:
        """Pass on the reply to a request, or the reason why it failed."""
        request = self._asks.pop(number)
        request.sink(failure(self.peer.label, request.tag, answer, request.task) if isinstance(answer, str) else answer)
        self.ask_turns.go_on()

    # -- handling --------------------------------------------------------------------------------------------------

    @property
    def handlers(self) -> Collection[asyncio.Task[None]]:
        """The running handlers of the peer's messages."""
        return self._running.keys()

    def cancel_handlers(self) -> None:
        """Cancel the running handlers and drop the waiting messages."""
        self._queue.clear()
        for task in self._running:
            task.cancel()

    def _cancel_answers(self) -> None:
        """Cancel the handlers of requests, whose replies cannot be sent any more. Statements are still handled."""
        for task, handling in self._running.items():
            if handling.number is not None:
                task.cancel(LINK_LOST)
        queue, self._queue = self._queue, deque()
        for handling, content in queue:
            if handling.number is None:
                self._launch(handling, content)

    def _arrived(self, number: int | None, content: Incoming) -> None:
        if self._condemned:
            return
        is_own = self._dispatch.is_own(content)
        if number is None and (not self._is_behind(is_own) or self._dispatch.overtakes(content)):
            try:
                done = self._home.context().run(self._dispatch.run_now, self.peer, content)
            except RemoteProtocolError as error:
                done = True
                self._refuse(content, error)
            if done:
                self._give_credit()
                return
        heavy = self._dispatch.is_heavy(content)
        excess = self.session.beyond(asked=number is not None)
        self._offer(Handling(self, number, excess, heavy=heavy, is_own=is_own), content)

    def _is_behind(self, is_own: bool) -> bool:
        return bool(self._queue) and any(handling.is_own == is_own for handling, _ in self._queue)

    def _offer(self, handling: Handling, content: Incoming) -> None:
        is_full = handling.heavy and self._heavy[handling.is_own] >= self._heavy_most
        if is_full or self._is_behind(handling.is_own):
            self._queue.append((handling, content))
        else:
            self._launch(handling, content)

    def _launch(self, handling: Handling, content: Incoming) -> None:
        self._heavy[handling.is_own] += handling.heavy
        task = self.loop.create_task(self._handle(handling, content), context=self._home.context())
        self._running[task] = handling
        task.add_done_callback(self._handled)

    def _launch_more(self) -> None:
        waiting = [*self._queue]
        self._queue.clear()
        for handling, content in waiting:
            self._offer(handling, content)

    def paused(self, handling: Handling) -> None:
        """A handler waits for another node.

        Give the peer credit meanwhile, so that nodes cannot block each other in a circle.
        """
        self._paused += 1
        if (credit := self.session.credit()) is not None:
            self.link.send(credit)
        if handling.heavy:
            self._heavy[handling.is_own] -= 1
            self._launch_more()

    def resumed(self, handling: Handling) -> None:
        """The handler continues. For a while there may be one heavy handler too many."""
        self._paused -= 1
        self._heavy[handling.is_own] += handling.heavy

    async def _handle(self, handling: Handling, content: Incoming) -> None:
        begin(handling)
        number = handling.number
        body, reason, failure = None, "", RemoteError
        if number is not None:
            # a peer that does not read its replies gets no further requests handled
            await self.link.drain(bulk=handling.heavy)
        try:
            body = await self._dispatch.run(self.peer, content, asked=number is not None)
        except RemoteProtocolError as error:
            reason, failure = str(error), self._refuse(content, error)
        except HandlerError as error:
            reason, failure = str(error), error.failure
        if number is not None:
            if body is not None and body.buffers:
                await self.link.drain()  # send large replies one after the other
            self._send_answer(number, body, reason, failure)
            handling.number = _ANSWERED
            await self.link.drain(bulk=handling.heavy)

    def _send_answer(self, number: int, body: Body | None, reason: str, failure: type[RemoteError]) -> None:
        if body is not None:
            try:
                self._dispatch.release(self.peer.id, body)
                self.link.send(self.session.reply(number, body))
                return
            except MessageError as error:
                reason = f"the reply cannot be sent: {error}"
        if failure not in (RemoteUnready, UnknownRequest, MessageMismatch):  # which only say that it is not handled
            self._dispatch.release(self.peer.id, Body("failure", orjson.dumps(reason), (), (), Reveals.FAILURE))
        self.link.send(self.session.fail(number, reason, failure))

    def _handled(self, task: asyncio.Task[None]) -> None:
        """Clean up after a handler. It may never have started: a task can be cancelled before its first step."""
        handling = self._running.pop(task)
        handling.end()
        self._heavy[handling.is_own] -= handling.heavy
        number = handling.number
        if number is None:
            self._give_credit()
        elif task.cancelled() and number != _ANSWERED:
            self.link.send(self.session.fail(number, "cancelled"))
        self._launch_more()

    def _give_credit(self) -> None:
        credit = self.session.handled()
        if credit is None and self._paused:
            credit = self.session.credit()
        if credit is not None:
            self.link.send(credit)

    def _cancel_handler(self, number: int) -> None:
        for task, running in self._running.items():
            if running.number == number:
                task.cancel()
                return
        for index, (waiting, _) in enumerate(self._queue):
            if waiting.number == number:
                del self._queue[index]
                self.link.send(self.session.fail(number, "cancelled"))
                return

    def _refuse(self, content: Incoming, error: RemoteProtocolError) -> type[RemoteError]:
        """Report a message that cannot be used; gives the error for the peer that asked.

        It counts as a violation unless an honest peer can send it.
        """
        if isinstance(error, MismatchError):
            self.peer.ignore(content.tag, str(error))
            return MessageMismatch
        self.peer.strike(str(error))
        return RemoteError

    def condemn(self, error: RemoteProtocolError) -> None:
        """End the link after too many violations, which are counted already."""
        self._condemned = True
        self.link.abort(error)

    def close_with(self, notice: Body) -> None:
        """Send a last statement and close the link. No message of the peer starts a handler any more."""
        self._condemned = True
        self.cancel_handlers()
        self._send_away()
        if self.may_tell():
            self.tell(notice)
        self.peer.spawn(self.link.close())

    # -- keepalive and the end -------------------------------------------------------------------------------------

    def _heartbeat(self) -> None:
        now, silence = self.loop.time(), self.session.limits.silence_seconds
        # A peer that has announced pauses keeps its link without answering, so it must have been heard of late.
        if isinstance(self.link, MemoryLink) and self.session.silent_seconds(now) < silence / 2:
            self.is_resting = self.link.rest(_SILENCES_BEFORE_REST * silence, self._end_rest)
            if self.is_resting:
                return
        if now - self._due > silence / 4:
            self.session.excuse(now)  # this loop was blocked, so the peer may have sent something meanwhile
        try:
            beat = self.session.heartbeat(now, self.bytes_heard - self._skipped_pongs - self._received)
        except LinkSilent as error:
            self.link.abort(error)
            return
        if beat.packet is not None:
            self.link.send(beat.packet)
        self._due = max(beat.next_at, now + silence / 100)  # a rounding error must not make this loop without a pause
        self._pulse = self.loop.call_at(self._due, self._heartbeat)

    def _end_rest(self) -> None:
        """Go on as if the peer had answered a ping in each interval of the rest."""
        now = self.loop.time()
        interval = self.session.limits.silence_seconds / 4
        self.session.excuse(now - self.session.silent_seconds(now) % interval)
        self._skipped_pongs += 1
        self.is_resting = False
        self._due = now
        self._heartbeat()
        self.peer.rest_ended()

    @property
    def bytes_heard(self) -> int:
        """All bytes that have come from the peer, with those of a packet that is still arriving.

        A pong that was skipped in a rest counts as one byte.
        """
        return self.link.statistics.bytes_received + self.link.arriving + self._skipped_pongs

    def probe(self) -> None:
        """Ask the peer for a sign of life now, before the keepalive would."""
        if self.is_resting:
            self._skipped_pongs += 1
        else:
            self.link.send(self.session.ping(self.loop.time()))

    async def end_if_half_open(self, newer: Connection) -> None:
        """End this link if the peer answers on a newer one, but not here. Its host has then failed and come back.

        The requests that are open here then fail, and are sent again. The keepalive alone would take longer, and a peer
        that has announced pauses would have an hour. The newer link is probed later than this one, so a peer that was
        only busy answers here first.
        """
        seconds = self.session.limits.silence_seconds
        if not self.link.relay:  # at a relay, a ping may wait long
            seconds /= 4  # the time after which the keepalive pings, too
        heard = self.bytes_heard
        self.probe()
        await asyncio.sleep(seconds)
        if self.bytes_heard > heard:
            return
        heard_on_newer = newer.bytes_heard
        newer.probe()
        await asyncio.sleep(seconds)
        if self.bytes_heard == heard and newer.bytes_heard > heard_on_newer:
            self.link.abort(LinkSilent("the peer answers only on a newer link", fault="silent"))

    def announce_pauses(self) -> None:
        """Ask the peer not to end this link when this node is silent."""
        self.link.send(self.session.pause(MAX_PAUSE_SECONDS))

    def say_goodbye(self, reason: str) -> None:
        """Announce that no more requests and statements will follow. Requests of the peer are still answered."""
        self.link.send(self.session.bye(reason))

    def retire(self) -> None:
        """Stop sending here, because there is a better link to the peer.

        Closes once both ends have nothing open on it.
        """
        if self._linger is None:
            self.say_goodbye(DUPLICATE)
            self._look_again()
            self._send_away()

    def resume(self) -> None:
        """Send on this connection again, because the better link was lost."""
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None

    def stand_in(self) -> None:
        """Note that the better link has broken.

        Either end may have begun to close this one as a duplicate. Such a goodbye does not mean that the peer leaves.
        """
        self._may_close_until = self.loop.time() + _LINGER_SECONDS

    def _look_again(self) -> None:
        self._linger = self.loop.call_later(_LINGER_SECONDS, self._close_if_quiet, self._moved())

    def _moved(self) -> int:
        return self.bytes_heard + self.link.statistics.bytes_sent

    def _close_if_quiet(self, moved: int) -> None:
        """Close a retired link once nothing is open on it.

        Moving bytes count as well: a goodbye overtakes the transfers in the queue, and on a slow line it waits long
        behind those in the socket. If the peer has not said goodbye on a quiet link, it knows of no other one.
        """
        flowing = self._moved() - moved > _QUIET_BYTES
        agreed = self._peer_retires or bool(self.link.relay)  # a goodbye may wait long at a relay
        if flowing or (agreed and (self._running or not self.session.idle)):
            self._look_again()
        elif agreed and isinstance(self.link, Finishing):
            self.link.finish()  # the last bytes may still be on their way
        else:
            self.peer.spawn(self.link.close())
