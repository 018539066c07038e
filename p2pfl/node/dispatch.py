"""Handles messages that arrive: finds the handler, checks and decodes the message, runs the handler, catches errors."""

import inspect
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol

from p2pfl.errors import (
    ComputeError,
    CourseError,
    JournalError,
    LinkError,
    MessageError,
    PrivacySpent,
    RemoteDiverged,
    RemoteError,
    RemoteProtocolError,
    RemoteSpent,
    RemoteUnready,
    RequestDeclined,
    RequestOutdated,
    TrainingDiverged,
    UnknownRequest,
)
from p2pfl.node.events import BudgetSpent, Event, HandlerFailed
from p2pfl.node.flow.streams import Sender, Streams
from p2pfl.text import plain
from p2pfl.wire.codec import Body, Incoming, MismatchError, announced, decode, encode
from p2pfl.wire.fields import has_tensors
from p2pfl.wire.message import (
    Message,
    ReplyTypes,
    Request,
    Vocabulary,
    answer_of,
    handlers_of,
    is_own_type,
    task_in,
    wire_tag_of,
)
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Schema, schema_bytes

__all__ = ["Dispatch", "HandlerError", "MessageTap"]

log = logging.getLogger("p2pfl.node")
_MODELS_AT_ONCE = 2  # the most models in one message; each has the agreed tensors


class HandlerError(Exception):
    """A request failed. The peer gets this reason instead of a reply, and raises `failure`."""

    def __init__(self, reason: str, failure: type[RemoteError] = RemoteError) -> None:
        super().__init__(reason)
        self.failure = failure


class MessageTap(Protocol):
    """Sees the messages of a node, with the id of the peer. It must not block, raise or change them."""

    def sending(self, peer: str, body: Body) -> None:
        """A message is about to be given to a link."""

    def received(self, peer: str, content: Incoming) -> None:
        """A message was decoded. No role has checked its values yet."""


class _Entry(NamedTuple):
    """The handlers of one message type."""

    kind: type[Message]
    handlers: tuple[tuple[int, str], ...]  # (index of the role, method name); a request has exactly one
    prompt: bool  # all handlers are ordinary functions and are called when the message arrives
    answer: ReplyTypes | None  # None for a statement
    heavy: bool  # its reply may have tensors; streams do not count, because they limit their parts themselves


@lru_cache(maxsize=1024)
def _table_of(roles: tuple[type, ...]) -> Mapping[str, _Entry]:
    """The handlers by wire tag. All nodes with roles of the same types share one table, even ten thousand of them."""
    handlers: dict[type[Message], list[tuple[int, str]]] = {}
    for kind, at, method in handlers_of(roles):
        handlers.setdefault(kind, []).append((at, method))
    entries = []
    for kind, places in handlers.items():
        answer = answer_of(kind) if issubclass(kind, Request) else None
        prompt = answer is None and not any(
            inspect.iscoroutinefunction(getattr(roles[at], method)) for at, method in places
        )
        replies = () if answer is None or answer.streamed else answer.kinds
        heavy = any(has_tensors(reply) for reply in replies)  # type: ignore[arg-type]  # a class is hashable
        entries.append(_Entry(kind, tuple(places), prompt, answer, heavy))
    Vocabulary(kind for entry in entries for kind in (entry.kind, *(entry.answer.kinds if entry.answer else ())))
    return {wire_tag_of(entry.kind): entry for entry in entries}


class Dispatch:
    """The roles of a node as one table from tags to handlers."""

    def __init__(self, emit: Callable[[Event], None]) -> None:
        self.schemas: set[Schema] = set()  # of the agreed tensors; empty: any are accepted
        self.failures = 0  # number of handlers that raised
        self.expecting = False  # more roles will be added, so messages without a handler are no violation yet
        self.tap: MessageTap | None = None
        self.barred: Collection[Reveals | None] = ()  # kinds of messages that must not leave; None: undeclared ones
        self.allows_own_types = False  # whether the program's own message types may leave, whatever they reveal
        # errors of which peers get only the kind, because their text may quote data or name files
        self.private: tuple[type[Exception], ...] = (ComputeError, JournalError, PrivacySpent)
        self.aborts: Callable[[Exception], bool] | None = None  # may end a simulation with the error of a handler
        self._roles: list[object] = []
        self._table: Mapping[str, _Entry] = {}
        self._former_tags: frozenset[str] = frozenset()  # of the messages that removed roles have handled
        self._emit = emit
        self._disk = ""  # the state of the disk at the last failure
        self._last_failure = ""
        self._spent = False  # whether BudgetSpent has been reported
        self.streams = Streams()  # streams that answer requests

    def add(self, roles: Iterable[object]) -> None:
        """Add roles: all of them, or none if there is an error.

        Raises MessageError for two handlers of one request, two types with one tag, and fields that cannot be encoded.
        """
        wanted = [*self._roles, *roles]
        self._table = _table_of(tuple(map(type, wanted)))
        self._roles = wanted

    def remove(self, roles: Collection[object]) -> None:
        """Remove roles. Their handlers that have begun go on, and statements that still come for them are dropped."""
        before = self._table
        self._roles = [role for role in self._roles if not any(role is each for each in roles)]
        self._table = _table_of(tuple(map(type, self._roles)))
        self._former_tags |= before.keys() - self._table.keys()

    def release(self, peer: str, body: Body) -> None:
        """Let a message leave this node. All messages pass here first. Raises MessageError for a barred one."""
        if body.reveals in self.barred and not (body.is_own and self.allows_own_types):
            what = "declares nothing that it reveals" if body.reveals is None else f"reveals {body.reveals.value!r}"
            raise MessageError(f"{body.tag} {what}, which the course and the policy of this site do not allow")
        if self.tap is not None:
            self.tap.sending(peer, body)

    def admit(self, head: bytes, sizes: tuple[int, ...]) -> bool | None:
        """Whether the tensors of a message were agreed, and are no larger than two models; see Receiver.

        Raises RemoteProtocolError if the sizes differ from those in the head.
        """
        schemas = list(announced(head))
        if sorted(spec.nbytes for schema in schemas for spec in schema) != sorted(sizes):
            raise RemoteProtocolError("the sizes of the buffers differ from those of the tensors in the head")
        if not self.schemas:
            return False
        most = _MODELS_AT_ONCE * max(map(schema_bytes, self.schemas))
        return True if sum(sizes) <= most and not self.schemas.isdisjoint(schemas) else None

    def checked(self, kinds: tuple[type[Message], ...], content: Incoming) -> Message:
        """Decode a message that must be one of `kinds`. Raises RemoteProtocolError."""
        for kind in kinds:
            if content.wire_tag == wire_tag_of(kind):
                return decode(kind, content)
        due = " or ".join(kind.tag for kind in kinds)
        raise MismatchError(f"{content.tag[:40]!r} arrived, but {due} was expected")

    def overtakes(self, content: Incoming) -> bool:
        """Whether a message may be handled before earlier ones have been started."""
        return self.streams.takes(content)

    def is_own(self, content: Incoming) -> bool:
        """Whether a message has a handler, and its type is one of the program's own."""
        entry = self._table.get(content.wire_tag)
        return entry is not None and is_own_type(entry.kind)

    def is_heavy(self, content: Incoming) -> bool:
        """Whether a message has tensors, or its reply may have some. Its handler may then hold a model."""
        entry = self._table.get(content.wire_tag)
        return bool(content.buffers) or (entry is not None and entry.heavy)

    def run_now(self, peer: Sender, content: Incoming) -> bool:
        """Handle a statement at once if all its handlers are ordinary functions. False: use `run`.

        A handler that fails is reported; its error is not raised.
        """
        entry = self._table.get(content.wire_tag)
        if entry is None and self.streams.takes(content):
            self.streams.receive(peer, content)
            return True
        if entry is None or not entry.prompt:
            return False
        message = decode(entry.kind, content)
        if self.tap is not None:
            self.tap.received(peer.id, content)
        wrong: RemoteProtocolError | None = None
        for role, method in entry.handlers:
            try:
                getattr(self._roles[role], method)(message, peer)
            except RemoteProtocolError as error:
                wrong = error
            except Exception as error:  # noqa: BLE001 - a failing handler must not end the node; it is logged and reported
                self._failed(entry, peer, error)
        if wrong is not None:
            raise wrong
        return True

    async def run(self, peer: Sender, content: Incoming, *, asked: bool) -> Body | None:
        """Handle one message of a peer. Gives the encoded reply to a request.

        Raises MismatchError for a message that this node cannot use, for example from another version of the program.
        Raises RemoteProtocolError for an invalid message, also if the handler says so. Raises HandlerError if a handler
        failed, or if there is none for a request.
        """
        entry = self._table.get(content.wire_tag)
        if entry is None or asked is (entry.answer is None):
            self._unhandled(entry, content, asked=asked)
            return None
        if entry.answer is not None and entry.answer.streamed:
            return await self._stream(entry, entry.answer.kinds, peer, content)
        message = decode(entry.kind, content)
        if self.tap is not None:
            self.tap.received(peer.id, content)
        if entry.answer is None:
            await self._hear(entry, message, peer)
            return None
        [(role, method)] = entry.handlers
        try:
            reply = await getattr(self._roles[role], method)(message, peer)
            if not isinstance(reply, entry.answer.kinds):
                raise MessageError(f"the handler of {entry.kind.tag} gave a {type(reply).__name__}")
            return encode(reply)
        except RemoteProtocolError:
            raise
        except Exception as error:  # a failing handler must not end the node
            raise self._failed(entry, peer, error) from error

    async def _stream(self, entry: _Entry, kinds: tuple[type[Message], ...], peer: Sender, content: Incoming) -> Body:
        """Send the parts that a handler yields. Gives the encoded end of the stream. See `run`."""
        [(role, method)] = entry.handlers
        number, content = self.streams.request(content)
        message = decode(entry.kind, content)
        source = self.streams.source(peer, number)
        try:
            failure = await source.send_all(getattr(self._roles[role], method)(message, peer), kinds)
        except RemoteProtocolError as error:
            peer.strike(str(error))
            failure = str(error)
        except Exception as error:  # noqa: BLE001 - a failing handler must not end the node; it is logged and reported
            failure = str(self._failed(entry, peer, error))
        return encode(source.end(failure))

    async def _hear(self, entry: _Entry, message: Message, peer: Sender) -> None:
        """Run all handlers of a statement, one after the other.

        Raises the first error, a RemoteProtocolError if there is one.
        """
        failures: list[RemoteProtocolError | HandlerError] = []
        roles = self._roles  # one may be removed while a handler waits
        for role, method in entry.handlers:
            try:
                handling = getattr(roles[role], method)(message, peer)
                if handling is not None:
                    await handling
            except RemoteProtocolError as error:
                failures.append(error)
            except Exception as error:  # noqa: BLE001 - as for requests; the other roles still get the message
                failures.append(self._failed(entry, peer, error))
        if failures:
            raise next((error for error in failures if isinstance(error, RemoteProtocolError)), failures[0])

    def _unhandled(self, entry: _Entry | None, content: Incoming, *, asked: bool) -> None:
        """Raise the error for a message without a handler. A statement is ignored while roles may still be added."""
        if entry is not None:
            reason = f"{content.tag} is a {'statement' if asked else 'request'} here"
        else:
            reason = f"nothing here handles {content.tag[:40]!r}"
            if self.expecting:
                if asked:
                    raise HandlerError(f"{reason} yet", RemoteUnready)
                return
            if content.wire_tag in self._former_tags and not asked:
                return
        raise HandlerError(reason, UnknownRequest) if asked else MismatchError(reason)

    def _failed(self, entry: _Entry, peer: Sender, error: Exception) -> HandlerError:
        self.failures += 1
        reason = plain(f"{type(error).__name__}: {error}")  # it may quote the peer
        if self.aborts is not None and self.aborts(error):
            return HandlerError(reason)
        if isinstance(error, PrivacySpent):
            if not self._spent:
                self._emit(BudgetSpent(str(error)))
            self._spent = True
        elif isinstance(error, RequestOutdated):
            log.debug("%s came too late: %s", entry.kind.tag, reason)
        elif isinstance(error, RequestDeclined):
            log.debug("%s was declined: %s", entry.kind.tag, reason)
        elif (ending := peer.line_ending()) is not None:
            task = task_in(entry.kind)
            what = f"this node failed to {task}" if task else f"handler of {entry.kind.tag} failed"
            is_known = _says_all(error) or reason == self._last_failure  # a round may be tried again and again
            disk = error.disk if isinstance(error, JournalError) else ""
            level = logging.DEBUG if disk and disk == self._disk else logging.ERROR  # a full disk fails each request
            self._last_failure = reason
            self._disk = disk
            log.log(level, "%s: %s%s", what, reason, ending, exc_info=None if is_known else error)
            self._emit(HandlerFailed(peer.id, entry.kind.tag, reason + ending, task=task, disk=disk))
        for_peers = isinstance(error, (CourseError, LinkError)) and not isinstance(error, PrivacySpent)
        if isinstance(error, self.private) and not for_peers:
            reason = f"{type(error).__name__}; the log of that node has the details"
        if isinstance(error, PrivacySpent):
            return HandlerError(reason, RemoteSpent)
        return HandlerError(reason, RemoteDiverged if isinstance(error, TrainingDiverged) else RemoteError)


def _says_all(error: Exception) -> bool:
    """Whether a traceback would add nothing. It does if the user's own code has caused the error."""
    if isinstance(error, JournalError):
        return error.disk == "full"
    return isinstance(error, CourseError) or (isinstance(error, ComputeError) and error.__cause__ is None)
