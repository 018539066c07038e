"""Nodes whose programs have different versions, and messages with long text, over sockets."""

import asyncio

import pytest

from p2pfl.errors import MessageError, MessageMismatch, RemoteError, UnknownRequest
from p2pfl.node.events import MessageIgnored
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import Tensors, TensorSpec
from tests.node.kit import Log

pytestmark = [pytest.mark.slow, pytest.mark.sockets]
MODEL = Tensors((TensorSpec("w", "u8", (2_000_000,)),), (memoryview(bytes(2_000_000)),))


class Answer(Message):
    text: str


class Query(Request[Answer]):
    text: str


class NewerAnswer(Message, tag="Answer"):
    text: str
    score: float = 0.5


class NewerQuery(Request[NewerAnswer], tag="Query"):
    text: str
    language: str | None = None
    hints: Tensors | None = None


class OtherQuery(Request[Answer], tag="Query"):
    text: int


class Summarize(Request[Answer]):
    text: str


class News(Message):
    params: Tensors


class Library:
    """The older program."""

    @Query.handler
    async def answer(self, ask: Query, peer: Peer) -> Answer:
        if not ask.text:
            raise ValueError("an empty question")
        return Answer(ask.text.upper())


@pytest.mark.smoke
async def test_an_older_program_serves_a_newer_one() -> None:
    async with Node(Library(), listen="127.0.0.1:0") as old, Node(peers=old.addresses) as new:
        [peer] = await new.linked()
        log = Log(old)
        for _ in range(5):
            await peer.tell(News(MODEL))
            assert await peer.ask(NewerQuery("a", "en", MODEL)) == NewerAnswer("A", 0.5)
            with pytest.raises(UnknownRequest, match="nothing here handles 'Summarize'"):
                await peer.ask(Summarize("a"))
            with pytest.raises(MessageMismatch, match=r"Query: Expected `str`, got `int` - at `\$\.text`"):
                await peer.ask(OtherQuery(1))
            with pytest.raises(RemoteError, match="an empty question") as failed:
                await peer.ask(Query(""))
            assert type(failed.value) is RemoteError
        assert sorted(event.message for event in log.of(MessageIgnored)) == ["News", "Query"]
        assert old.violations == 0
        assert peer.connected


async def test_long_text_goes_there_and_back() -> None:
    """Also where the tensors of a course were agreed."""
    text = "straße " * 1_000_000
    async with Node(Library(), listen="127.0.0.1:0") as library, Node(peers=library.addresses) as reader:
        [peer] = await reader.linked()
        for _ in range(2):
            replies = [asyncio.create_task(peer.ask(Query(text))) for _ in range(4)]
            assert {(await reply).text == text.upper() for reply in replies} == {True}
            library.agree(MODEL.schema)
            reader.agree(MODEL.schema)
        with pytest.raises(MessageError, match=r"Query\.text: str has 70000000 bytes, over the limit of 67108864"):
            await peer.ask(Query("a" * 70_000_000))
        assert (await peer.ask(Query("b"))).text == "B"
        assert library.violations == reader.violations == 0
