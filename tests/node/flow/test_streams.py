"""Streamed replies: parts in order, back-pressure, and each way in which a stream can end."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any, cast

import pytest

from p2pfl.errors import LinkClosed, LinkError, LinkTruncated, MessageError, MessageMismatch, RemoteError, UserError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import Waiting
from p2pfl.node.flow.streams import WINDOW
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.settings import NodeSettings
from p2pfl.wire.message import Message, Request, Stream
from p2pfl.wire.tensor import Tensors, TensorSpec
from tests.node.kit import QUIET, Echo, Log, Ping, Pong, Stranger, linked, make, steps, until


class Row(Message):
    n: int


class Rest(Message):
    count: int


class Rows(Request[Stream[Row | Rest]]):
    count: int
    then: str = ""


class Weights(Message):
    n: int
    params: Tensors


class Layers(Request[Stream[Weights | Row]]):
    sizes: list[int]  # of tensors; 0: a row in place of them
    then: str = ""


class Everything(Request[Stream[Row]]):
    pass


class Page(Message):
    text: str
    picture: bytes


class Copies(Request[Stream[Page]]):
    text: str


class Table:
    """Counts what it has made, and what was ended."""

    def __init__(self) -> None:
        self.made = self.ended = 0

    @Rows.handler
    async def rows(self, ask: Rows, peer: Peer) -> AsyncIterator[Row | Rest]:
        try:
            for n in range(ask.count):
                self.made += 1
                yield Row(n)
            match ask.then:
                case "fail":
                    raise ValueError("the table is torn")
                case "type":
                    yield cast("Row", Pong(1))
                case "unsendable":
                    yield Row(1 << 70)
                case "wait":
                    await asyncio.Event().wait()
                case "rest":
                    yield Rest(5)
        finally:
            self.ended += 1

    @Layers.handler
    async def layers(self, ask: Layers, peer: Peer) -> AsyncIterator[Weights | Row]:
        for n, size in enumerate(ask.sizes):
            self.made += 1
            tensors = Tensors((TensorSpec("w", "u8", (size,)),), (memoryview(bytes(size)),))
            yield Weights(n, tensors) if size else Row(n)
        if ask.then == "wait":
            await asyncio.Event().wait()


async def test_parts_come_in_order() -> None:
    table = Table()
    async with linked(far=(table,)) as (a, _):
        async with a.peer("b").stream(Rows(100, "rest")) as rows:
            assert [row async for row in rows] == [*map(Row, range(100)), Rest(5)]
        assert table.ended == 1
        async with a.peer("b").stream(Rows(0)) as rows:
            assert [row async for row in rows] == []


async def test_a_reader_gets_what_arrives_while_it_waits_to_confirm(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow:
        @Everything.handler
        async def rows(self, ask: Everything, peer: Peer) -> AsyncIterator[Row]:
            for n in range(2):
                yield Row(n)
                await asyncio.sleep(0.1)

    async def congested(link: object, *, bulk: bool = True) -> None:
        await asyncio.sleep(1 if link is own else 0)

    async with linked(far=(Slow(),)) as (a, _):
        own = a.peer("b").connection().link
        monkeypatch.setattr(type(own), "drain", congested)
        async with asyncio.timeout(60), a.peer("b").stream(Everything()) as rows:
            assert [row async for row in rows] == [Row(0), Row(1)]


class Printer:
    @Copies.handler
    async def copies(self, ask: Copies, peer: Peer) -> AsyncIterator[Page]:
        for _ in range(3):
            yield Page(ask.text, ask.text.encode())


@pytest.mark.parametrize("length", [10, 100_000])
async def test_requests_and_parts_have_text_of_any_length(length: int) -> None:
    text = "é" * length
    async with linked(far=(Printer(),)) as (a, _), a.peer("b").stream(Copies(text)) as copies:
        assert [page async for page in copies] == [Page(text, text.encode())] * 3


async def test_a_slow_reader_holds_the_handler_back() -> None:
    table = Table()
    async with linked(far=(table,)) as (a, _), a.peer("b").stream(Rows(1000)) as rows:
        read = 0
        async for _part in rows:
            await asyncio.sleep(1)
            assert table.made <= read + WINDOW
            read += 1
            if read == 100:
                break
        assert table.made >= 100


async def test_large_parts_are_not_made_ahead() -> None:
    table = Table()
    async with linked(far=(table,)) as (a, _), a.peer("b").stream(Layers([3 << 20] * 5)) as layers:
        assert (await anext(aiter(layers))).n == 0
        await steps(100)
        assert table.made == 2  # the second goes beyond the bound
        assert [layer.n async for layer in layers] == [1, 2, 3, 4]


@pytest.mark.parametrize("count", [1, WINDOW, 1000])
async def test_leaving_the_block_ends_the_handler(count: int) -> None:
    """Whether it waits for something of its own, or for the reader."""
    table = Table()
    async with linked(far=(table,)) as (a, b):
        async with a.peer("b").stream(Rows(count, "wait")) as rows:
            async for row in rows:
                assert row == Row(0)
                await steps()
                assert table.ended == 0
                break
        await steps()
        assert table.ended == 1
        assert b.dispatch.failures == b.violations == a.violations == 0
        with pytest.raises(UserError, match="stream is closed"):
            await anext(aiter(rows))


async def test_cancelling_the_reader_ends_the_handler() -> None:
    table = Table()
    async with linked(far=(table,)) as (a, _):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5), a.peer("b").stream(Rows(3, "wait")) as rows:
                async for _part in rows:
                    pass
        await steps()
        assert table.ended == 1


@pytest.mark.parametrize(
    ("then", "reason"),
    [
        ("fail", "ValueError: the table is torn"),
        ("type", "the handler yielded a Pong"),
        ("unsendable", r"Row\.n"),
    ],
)
async def test_a_failing_handler_is_told_after_the_parts_before(then: str, reason: str) -> None:
    table = Table()
    async with linked(far=(table,)) as (a, b):
        found = []
        with pytest.raises(RemoteError, match=f"b failed at Rows: .*{reason}"):
            async with a.peer("b").stream(Rows(40, then)) as rows:
                async for row in rows:
                    found.append(row)
        assert found == [*map(Row, range(40))]
        assert (table.ended, b.dispatch.failures) == (1, 1)


async def test_a_lost_link_ends_both_sides() -> None:
    network, table = MemoryNetwork(), Table()
    async with linked(far=(table,), network=network) as (a, _):
        found = []
        with pytest.raises(LinkTruncated, match="was cut"):
            async with a.peer("b").stream(Rows(3, "wait")) as rows:
                async for row in rows:
                    found.append(row)
                    if len(found) == 1:
                        await steps()
                        network.cut("a", "b")
        assert found == [*map(Row, range(3))]  # what had come was read all the same
        await steps()
        assert table.ended == 1


async def test_parts_that_are_lost_with_another_link_end_the_stream() -> None:
    """The request goes over one link; then another takes its place, and breaks. The first lives on."""
    network = MemoryNetwork()
    async with make(network, "hub", settings=QUIET) as hub:
        first = await Stranger.dial(network, "s", "hub")
        await until(lambda: hub.peer("s").connected)
        async with hub.peer("s").stream(Everything()) as rows:
            await until(lambda: first.heads("ask"))
            second = await Stranger.dial(network, "s", "hub")
            await steps()
            second.link.abort(LinkTruncated("gone"))
            with pytest.raises(LinkError, match="gone"):
                await anext(aiter(rows))


async def test_what_has_come_in_whole_is_read_after_the_link_has_ended() -> None:
    network = MemoryNetwork()
    async with linked(far=(Table(),), network=network) as (a, _), a.peer("b").stream(Rows(5)) as rows:
        await steps(100)
        network.cut("a", "b")
        await steps()
        assert [row async for row in rows] == [*map(Row, range(5))]


async def test_a_node_that_stops_ends_its_streams_at_once() -> None:
    table = Table()
    async with linked(far=(table,)) as (a, b), a.peer("b").stream(Rows(3, "wait")) as rows:
        assert await anext(aiter(rows)) == Row(0)
        await steps()
        before = asyncio.get_running_loop().time()
        async with asyncio.TaskGroup() as group:
            group.create_task(b.stop())
            with pytest.raises(LinkClosed, match="b is stopping, which ends the stream of Rows"):
                async for _part in rows:
                    pass
        assert asyncio.get_running_loop().time() - before < 0.5
        assert table.ended == 1


@pytest.mark.slow
async def test_many_streams_at_once_keep_no_request_waiting() -> None:
    table = Table()
    async with linked(far=(table, Echo())) as (a, _):
        peer = a.peer("b")

        async def read(count: int) -> list[Message]:
            async with peer.stream(Rows(count)) as rows:
                return [row async for row in rows]

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(read(count)) for count in range(50)]
        assert [len(task.result()) for task in tasks] == [*range(50)]


async def test_streams_without_end_keep_no_request_waiting() -> None:
    """Each may have tensors, which only a few handlers may hold at once."""
    async with linked(far=(Table(), Echo())) as (a, _), AsyncExitStack() as stack:
        peer = a.peer("b")
        for _number in range(20):
            rows = await stack.enter_async_context(peer.stream(Layers([1], "wait")))
            assert (await anext(aiter(rows))).n == 0
        async with asyncio.timeout(1):
            assert await peer.ask(Ping(1)) == Pong(2)


async def test_misuse_is_told_with_what_to_write() -> None:
    async with linked(far=(Table(), Echo())) as (a, _):
        peer = a.peer("b")
        with pytest.raises(MessageError, match=r"Ping has a single reply; write await peer\.ask\(Ping"):
            peer.stream(cast("Any", Ping(1)))
        with pytest.raises(MessageError, match=r"Rows is answered by a stream; write async with peer\.stream\(Rows"):
            await peer.ask(cast("Any", Rows(1)))
        with pytest.raises(MessageError, match=r"Rows is answered by a stream"):
            a.ask_all([peer], cast("Any", Rows(1)))
        with pytest.raises(UserError, match=r"write `async with peer\.stream\(request\) as parts:`"):
            async for _part in cast("Any", peer.stream(Rows(1))):
                pass
        reading = peer.stream(Rows(1, "wait"))
        async with reading as rows:
            assert await anext(aiter(rows)) == Row(0)
            waits = asyncio.ensure_future(anext(aiter(rows)))  # noqa: TID251 - two loops are the mistake
            await steps()
            with pytest.raises(UserError, match="two loops read one stream"):
                await anext(aiter(rows))
            waits.cancel()
        with pytest.raises(UserError, match="read only once"):
            await reading.__aenter__()
        with pytest.raises(LinkClosed, match="nobody is not linked"):
            await a.peer("nobody").stream(Rows(1)).__aenter__()


async def test_a_request_that_nobody_handles() -> None:
    async with linked() as (a, _):
        with pytest.raises(RemoteError, match="Everything"):
            async with a.peer("b").stream(Everything()) as rows:
                await anext(aiter(rows))


async def test_waiting_for_a_part_is_told() -> None:
    async with linked(far=(Table(),), settings=NodeSettings(report_seconds=10)) as (a, _):
        log = Log(a)
        async with a.peer("b").stream(Rows(0, "wait")) as rows:
            await asyncio.sleep(100)  # busy with something else
            assert not log.of(Waiting)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(25):
                    await anext(aiter(rows))
        assert {event.what for event in log.of(Waiting)} == {"the next part of Rows from b"}


@pytest.mark.slow
@pytest.mark.sockets
async def test_short_parts_do_not_overtake_large_ones() -> None:
    table = Table()
    async with Node(table, listen="127.0.0.1:0") as hub, Node(peers=hub.addresses) as node:
        [peer] = await node.linked()
        async with peer.stream(Layers([3_000_000, 0, 500_000, 0, 0, 1] * 3)) as layers:
            assert [layer.n async for layer in layers] == [*range(18)]
        with pytest.raises(RemoteError, match="torn"):
            async with peer.stream(Rows(50, "fail")) as rows:
                async for _part in rows:
                    pass
        async with peer.stream(Rows(50, "wait")) as rows:
            await anext(aiter(rows))
        async with asyncio.timeout(10):
            while table.ended < 2:  # noqa: ASYNC110 - the handler is at the other end
                await asyncio.sleep(0.01)


# -- peers that break the protocol -------------------------------------------------------------------------------------


async def reader(hub: Node, other: Stranger, request: Request[Stream[Row]]) -> tuple[Any, Stream[Row], dict[str, Any]]:
    """A stream that a stranger is to make, and the fields of the request."""
    reading = hub.peer("s").stream(request)
    rows = await reading.__aenter__()
    await until(lambda: other.heads("ask"))
    return reading, rows, other.heads("ask")[0][3]


def part(stream: object, number: object, fields: object = None, tag: object = "Row") -> dict[str, object]:
    return {"stream": stream, "number": number, "tag": tag, "part": {"n": 1} if fields is None else fields}


@pytest.mark.parametrize(
    "wrong",
    [
        {"number": WINDOW},  # it was not given leave
        {"number": -1},
        {"number": 0},  # the second time
        {"number": "1"},
    ],
)
async def test_parts_that_do_not_belong_are_violations(wrong: dict[str, Any]) -> None:
    network = MemoryNetwork()
    async with make(network, "hub", settings=QUIET) as hub:
        other = await Stranger.dial(network, "s", "hub")
        await until(lambda: hub.peer("s").connected)
        reading, rows, fields = await reader(hub, other, Everything())
        stream = fields["stream number"]
        other.send("tell", 1, "stream/part", part(stream, 0))
        assert await anext(aiter(rows)) == Row(1)
        other.send("tell", 2, "stream/part", part(stream, **wrong))
        await until(lambda: hub.violations)
        await reading.__aexit__(None, None, None)
        other.send("tell", 3, "stream/part", part(stream, 1))  # it may have been under way
        await steps()
        assert hub.violations == 1


@pytest.mark.parametrize("wrong", [{"fields": {"n": "text"}}, {"tag": "Pong"}])
async def test_a_part_of_another_version_ends_the_stream(wrong: dict[str, Any]) -> None:
    network = MemoryNetwork()
    async with make(network, "hub", settings=QUIET) as hub:
        other = await Stranger.dial(network, "s", "hub")
        await until(lambda: hub.peer("s").connected)
        reading, rows, fields = await reader(hub, other, Everything())
        other.send("tell", 1, "stream/part", part(fields["stream number"], 0, **wrong))
        with pytest.raises(MessageMismatch, match="s failed at Everything"):
            await anext(aiter(rows))
        await reading.__aexit__(None, None, None)
        assert hub.violations == 0


async def test_a_request_for_a_stream_has_a_number_of_its_own() -> None:
    network, table = MemoryNetwork(), Table()
    async with make(network, "hub", table, settings=QUIET) as hub:
        other = await Stranger.dial(network, "s", "hub")
        for number, fields in enumerate(({"stream number": "1"}, {"stream number": 1}, {"stream number": 1})):
            other.send("ask", number, "Rows", {"count": 1, "then": "wait", **fields})
        await until(lambda: len(other.heads("fail")) == 2)
        assert (hub.violations, table.made) == (1, 1)
        other.send("tell", 4, "stream/taken", {"stream": 9, "parts": 1})  # of a stream that has ended
        await steps()
        assert hub.violations == 1
        await other.link.close()
