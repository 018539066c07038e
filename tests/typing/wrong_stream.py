"""A stream is yielded by its handler, read from `peer.stream`, and has parts of one type."""

from collections.abc import AsyncIterator

from p2pfl import Message, Node, Peer, Request, Stream


class Row(Message):
    cells: list[str]


class Count(Message):
    value: int


class Rows(Request[Stream[Row]]):
    table: str


class Size(Request[Count]):
    table: str


class Once:
    @Rows.handler  # E: arg-type
    async def rows(self, ask: Rows, peer: Peer) -> Row:
        return Row([])


class Numbers:
    @Rows.handler  # E: arg-type
    async def rows(self, ask: Rows, peer: Peer) -> AsyncIterator[Count]:
        yield Count(1)


class Sizes:
    @Size.handler  # E: arg-type
    async def size(self, ask: Size, peer: Peer) -> AsyncIterator[Count]:
        yield Count(1)


class Reader:
    async def run(self, node: Node) -> None:
        peer = node.peers[0]
        await peer.ask(Rows("patients"))  # E: type-var
        node.ask_all(node.peers, Rows("patients"))  # E: type-var
        peer.stream(Size("patients"))  # E: arg-type
        async for _ in peer.stream(Rows("patients")):  # E: attr-defined
            pass
        async with peer.stream(Rows("patients")) as rows:
            async for row in rows:
                print(row.value)  # E: attr-defined
