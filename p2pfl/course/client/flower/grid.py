"""Flower's `Grid` over p2pfl's links, and the calls of a ServerApp and a ClientApp. This module imports flwr.

Records travel as Flower's protocol buffers. Ids of nodes, runs and messages are set by the receiver, never by a peer.
"""

import asyncio
import logging
import secrets
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Any, NamedTuple

from flwr.app import Context, Error, Message, Metadata, RecordDict
from flwr.common.constant import SUPERLINK_NODE_ID, ErrorCode
from flwr.common.serde import recorddict_from_proto, recorddict_to_proto
from flwr.proto.recorddict_pb2 import RecordDict as ProtoRecordDict
from flwr.serverapp import Grid
from flwr.supercore.run import Run, RunNotRunningException
from flwr.supercore.task_identity import TaskIdentity
from google.protobuf.message import DecodeError  # type: ignore[import-untyped]  # its stubs are another package

from p2pfl.compute.daemons import Daemons
from p2pfl.course.client.flower.roles import AppServer, Deliver, Delivered, Handled, as_bytes, as_tensors
from p2pfl.course.client.flower.rounds import AppRounds, values_of
from p2pfl.errors import ComputeError, CourseError, LinkError, P2pflError, RemoteProtocolError
from p2pfl.node.events import CourseEnded, Event, UpdateMissing
from p2pfl.text import one_line

__all__ = ["ClientRunner", "LinkGrid", "node_id", "serve"]

log = logging.getLogger("p2pfl.app")
_MAX_REASON = 2000  # characters of a peer


def node_id(seat: int) -> int:
    """Flower's id of the node in a seat. The server has seat 0."""
    return SUPERLINK_NODE_ID + seat


class _Sent(NamedTuple):
    """A message whose reply has not been pulled yet."""

    metadata: Metadata
    round: int
    reply: Future[Delivered]


class LinkGrid(Grid):
    """The grid of a ServerApp. Make it on the node's event loop, and use it on other threads."""

    def __init__(self, server: AppServer, run_id: int) -> None:
        self.rounds = AppRounds(self._emit)
        self._server, self._loop = server, asyncio.get_running_loop()
        self._run = Run.create_empty(run_id)
        self._sent: dict[str, _Sent] = {}
        self._lock = threading.RLock()  # older ServerApps have a thread for each client
        self._closed = False

    def set_run(self, run: Run) -> None:
        self._run = run

    @property
    def run(self) -> Run:
        return self._run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> Iterable[int]:
        return [node_id(seat) for seat in self._submit(self._server.seats).result()]

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        ids: list[str] = []
        last: tuple[RecordDict, bytes] | None = None
        for message in messages:
            metadata, content = message.metadata, message.content
            if last is None or last[0] is not content or not isinstance(messages, Sequence):  # a generator may edit it
                last = content, _packed(content)
            metadata.__dict__["_message_id"] = secrets.token_hex(16)  # as Flower's own grids do; it has no setter
            kind, group, packed = metadata.message_type, metadata.group_id, as_tensors(last[1])
            with self._lock:
                size = len(messages) if isinstance(messages, Sequence) else 1
                round = self.rounds.sending(metadata, values_of(content), size, first=not ids)
                request = Deliver(metadata.message_id, kind, group, round - 1, float(metadata.ttl), packed)
                reply = self._submit(self._server.ask, metadata.dst_node_id - node_id(0), request)
                self._sent[metadata.message_id] = _Sent(metadata, round, reply)
            ids.append(metadata.message_id)
        return ids

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> Iterable[Message]:
        """Both arguments mean the same. Without either, it gives all replies that have come."""
        wanted = message_ids if reply_to_message_ids is None else reply_to_message_ids
        with self._lock:
            self._check_open()
            known = [each for each in dict.fromkeys(self._sent if wanted is None else wanted) if each in self._sent]
            return [self._reply(self._sent.pop(each)) for each in known if self._sent[each].reply.done()]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        ids = list(self.push_messages(messages))
        wait([self._sent[each].reply for each in ids], timeout)
        with self._lock:
            replies = self.pull_messages(ids)
            for late in [self._sent.pop(each) for each in ids if each in self._sent]:
                late.reply.cancel()
                self._missing(late, TimeoutError())
        return replies

    def close(self) -> None:
        """End all waits. Later calls raise the exception by which Flower stops a ServerApp."""
        with self._lock:
            self._closed = True
            for sent in self._sent.values():
                sent.reply.cancel()

    def _check_open(self) -> None:
        if self._closed:
            raise RunNotRunningException

    def _submit[ResultT](
        self, work: Callable[..., Coroutine[Any, Any, ResultT]], *arguments: object
    ) -> Future[ResultT]:
        with self._lock:
            self._check_open()
            return asyncio.run_coroutine_threadsafe(work(*arguments), self._loop)

    def _emit(self, event: Event) -> None:
        self._loop.call_soon_threadsafe(self._server.node.emit, event)

    def _missing(self, sent: _Sent, error: Exception) -> None:
        seat, node = sent.metadata.dst_node_id - node_id(0), self._server.node
        self.rounds.failed(str(error) or "no answer in time")

        def report() -> None:
            member = node.members.at(seat) or node.members.last_at(seat)
            name = node.peer(member.id).name if member else f"seat {seat}"
            node.emit(UpdateMissing.because(sent.round, name, error))

        self._loop.call_soon_threadsafe(report)

    def _reply(self, sent: _Sent) -> Message:
        found: Any
        try:
            delivered = sent.reply.result()
            if delivered.code is None:
                found = _unpacked(as_bytes(delivered.content))
                self.rounds.received(sent.metadata.dst_node_id, sent.metadata.message_type, values_of(found))
            else:
                found = Error(delivered.code, one_line(delivered.reason[:_MAX_REASON]))
                self._missing(sent, ComputeError(found.reason))
        except (P2pflError, TimeoutError) as error:
            away = isinstance(error, LinkError) and not isinstance(error, RemoteProtocolError)
            code = ErrorCode.NODE_UNAVAILABLE if away else ErrorCode.UNKNOWN
            found = Error(code, str(error) or "the message has expired")
            self._missing(sent, error)
        reply = Message(found, reply_to=_message(RecordDict(), sent.metadata))
        reply.metadata.__dict__["_message_id"] = secrets.token_hex(16)
        return reply


async def serve(app: Callable[..., Any], server: AppServer, run_id: int, run_config: Mapping[str, Any]) -> None:
    """Run a ServerApp to its end on a thread of its own, and tell the clients. Raises CourseError if it fails."""
    grid, thread, node = LinkGrid(server, run_id), Daemons(1), server.node
    context = Context(run_id, node_id(0), {}, RecordDict(), dict(run_config))
    _identify(run_id, 0)

    def call() -> str:
        try:
            app(grid, context)
        except (Exception, SystemExit) as error:  # the user's own code may raise anything
            if not (isinstance(error, SystemExit) and not error.code):
                log.exception("the ServerApp failed")
                return f"the ServerApp failed: {type(error).__name__}: {error}"
        grid.rounds.close()
        return grid.rounds.failure and f"no client has answered any message; the last error: {grid.rounds.failure}"

    try:
        failure = await asyncio.get_running_loop().run_in_executor(thread, call)
    finally:
        grid.close()
        thread.shutdown(wait=False)
    await server.end(grid.rounds.round, failed=bool(failure))
    if failure:
        raise CourseError(failure)
    node.emit(CourseEnded(grid.rounds.round, "the ServerApp has ended"))


class ClientRunner:
    """Runs a ClientApp for the client in one seat. See `Answer`."""

    def __init__(self, app: Callable[..., Any], run_id: int, seat: int, context: Mapping[str, Any]) -> None:
        """`context`: its `run_config` and `node_config`."""
        self._app, self._run_id, self._seat, self._context = app, run_id, seat, context

    def identify(self) -> None:
        """Tell Flower that this process is this client."""
        _identify(self._run_id, self._seat)

    def __call__(self, request: Deliver, state: bytes) -> Handled:
        """Raises RemoteProtocolError for a message that cannot be read. If the app fails, its state stays as it was."""
        run, own = self._run_id, node_id(self._seat)
        try:
            metadata = Metadata(
                run, request.id, node_id(0), own, "", request.group, time.time(), request.ttl_seconds, request.kind
            )
        except ValueError as error:
            raise RemoteProtocolError(f"{request.kind[:50]!r} is no type of a Flower message") from error
        message = _message(_unpacked(as_bytes(request.content)), metadata)
        settings = {name: dict(values) for name, values in self._context.items()}
        context = Context(run, own, settings["node_config"], _unpacked(state), settings["run_config"])
        try:
            reply = self._app(message, context)
            if not isinstance(reply, Message):
                raise TypeError(f"the ClientApp returned a {type(reply).__name__}; return a Message")
            if reply.has_error():
                found = Delivered(as_tensors(b""), reply.error.code, (reply.error.reason or "")[:_MAX_REASON])
            else:
                found = Delivered(as_tensors(_packed(reply.content)))
            return Handled(found, _packed(context.state))
        except (Exception, SystemExit) as error:  # as above
            log.exception("the ClientApp of seat %d failed", self._seat)
            reason = f"the ClientApp raised {type(error).__name__}; the log of that node has the details"
            return Handled(Delivered(as_tensors(b""), ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason), state)


def _identify(run_id: int, seat: int) -> None:
    """Flower takes the sender of a new message from the state of the process."""
    TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, run_id, node_id(seat)


def _message(content: RecordDict, metadata: Metadata) -> Message:
    return Message(content=content, metadata=metadata)  # type: ignore[call-overload, no-any-return]  # as Flower does


def _packed(records: RecordDict) -> bytes:
    return bytes(recorddict_to_proto(records).SerializeToString())


def _unpacked(content: bytes) -> RecordDict:
    try:
        return recorddict_from_proto(ProtoRecordDict.FromString(content))
    except (DecodeError, ValueError, TypeError) as error:
        raise RemoteProtocolError("the records of a Flower message cannot be read") from error
