"""Handlers run in contexts of their own, and a node is used in the event loop in which it lives."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any

import pytest

from p2pfl.errors import UserError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from tests.node.kit import Echo, Note, Ping, Pong, linked, make, steps, until

request_id: ContextVar[str] = ContextVar("request_id", default="none")


class Tracing:
    """Notes the variable as each handler finds it, and changes it."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def _trace(self, n: int) -> None:
        self.seen.append(request_id.get())
        request_id.set(f"message {n}")

    @Ping.handler
    async def ping(self, ask: Ping, peer: Peer) -> Pong:
        self._trace(ask.n)
        await asyncio.sleep(0)
        assert request_id.get() == f"message {ask.n}"
        return Pong(ask.n)


class PromptTracing(Tracing):
    @Note.handler
    def note(self, note: Note, peer: Peer) -> None:
        self._trace(note.n)


class PatientTracing(Tracing):
    @Note.handler
    async def note(self, note: Note, peer: Peer) -> None:
        self._trace(note.n)


@pytest.mark.parametrize("role", [PromptTracing, PatientTracing])
async def test_each_handler_sees_the_context_in_which_the_node_was_entered(role: type[Tracing]) -> None:
    far = role()
    network = MemoryNetwork()
    request_id.set("application")
    async with make(network, "b", far):
        request_id.set("later")
        async with make(network, "a", peers=["b"]) as a:
            await until(lambda: a.peers)
            for n in range(5):
                await a.peer("b").tell(Note(n))
                await a.peer("b").ask(Ping(n))
    assert far.seen == ["application"] * 10
    assert request_id.get() == "later"


def elsewhere(work: Callable[[], Coroutine[Any, Any, object]]) -> Callable[[], object]:
    async def call() -> object:
        async with asyncio.timeout(5):
            return await work()

    return lambda: asyncio.run(call())


async def _read(node: Node) -> None:
    async with node.ask_all(node.peers, Ping(1)) as replies:
        async for _ in replies:
            pass


async def test_calls_from_another_thread_say_how_to_make_them() -> None:
    async with linked(far=(Echo(),)) as (a, _):
        peer, stream = a.peer("b"), a.events()
        calls: list[Callable[[], Coroutine[Any, Any, object]]] = [
            lambda: peer.ask(Ping(1)),
            lambda: peer.tell(Note(1)),
            lambda: peer.gone(),
            lambda: a.tell_all([peer], Note(1)),
            lambda: _read(a),
            lambda: a.linked(2),
            lambda: a.meet([3]),
            lambda: a.change(),
            lambda: a.run(),
            lambda: a.stop(),
            lambda: anext(stream),
        ]
        for call in calls:
            with pytest.raises(UserError, match=r"asyncio\.run_coroutine_threadsafe"):
                await asyncio.to_thread(elsewhere(call))
        await steps()
        assert (await peer.ask(Ping(1))).n == 2
