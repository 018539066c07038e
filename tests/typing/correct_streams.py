"""Streams, and replies of several types. Nothing here is a type error."""

from collections.abc import AsyncIterator

from p2pfl import Message, Node, Peer, Request, Stream


class Row(Message):
    cells: list[str]


class Rows(Request[Stream[Row]]):
    table: str


class Yes(Message):
    weight: float


class No(Message):
    reason: str


class Vote(Request[Yes | No]):
    motion: str


class Follow(Request[Stream[Yes | No]]):
    motion: str


class Office:
    def __init__(self) -> None:
        self.motions: set[str] = set()

    @Rows.handler
    async def rows(self, ask: Rows, peer: Peer) -> AsyncIterator[Row]:
        for motion in self.motions:
            yield Row([ask.table, motion])

    @Vote.handler
    async def vote(self, ask: Vote, peer: Peer) -> Yes | No:
        return Yes(1.0) if ask.motion in self.motions else No("it was never moved")

    @Follow.handler
    async def follow(self, ask: Follow, peer: Peer) -> AsyncIterator[Yes | No]:
        yield await self.vote(Vote(ask.motion), peer)


class Clerk:
    async def run(self, node: Node) -> None:
        [office] = await node.linked()
        async with office.stream(Rows("motions")) as rows:
            async for row in rows:
                print(", ".join(row.cells))
        print(describe(await office.ask(Vote("lunch"))))
        async with office.stream(Follow("lunch")) as votes:
            print([describe(vote) async for vote in votes])
        async with node.ask_all(node.peers, Vote("lunch")) as replies:
            async for _, vote in replies:
                print(describe(vote))


def describe(vote: Yes | No) -> str:
    match vote:
        case Yes(weight):
            return f"yes, {weight:.1f}"
        case No(reason):
            return f"no: {reason.lower()}"
