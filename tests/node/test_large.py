"""Messages that are larger than a link takes without asking, between nodes over sockets."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from p2pfl.crypto.identity import Identity
from p2pfl.errors import ConfigError, MessageError, RemoteError
from p2pfl.link.base import LinkLimits
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.trust import Open
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import Tensors, TensorSpec

pytestmark = pytest.mark.sockets

AT_ONCE, IN_ALL = 100_000, 1_600_000
LIMITS = LinkLimits(max_under_way=AT_ONCE, max_under_way_in_all=IN_ALL, high_water=AT_ONCE)
FITS, NEVER_FITS = IN_ALL // 2, IN_ALL // 2 + 1  # bytes of tensors that were not agreed
FIX = r"call node\.agree\(schema\) on the receiving node, or send several messages"


class Trained(Message):
    params: Tensors


class Train(Request[Trained]):
    params: Tensors
    reply_bytes: int = 0


class News(Message):
    params: Tensors


class Pong(Message):
    pass


class Ping(Request[Pong]):
    pass


class Word(Message):
    text: str


class Trainer:
    heard = 0
    words = 0

    @Ping.handler
    async def answer(self, ask: Ping, peer: Peer) -> Pong:
        await peer.tell(Word("still here"))
        return Pong()

    @Word.handler
    def listen(self, word: Word, peer: Peer) -> None:
        self.words += 1

    @Train.handler
    async def train(self, ask: Train, peer: Peer) -> Trained:
        return Trained(model(ask.reply_bytes))

    @News.handler
    async def hear(self, news: News, peer: Peer) -> None:
        self.heard += 1


def model(size: int) -> Tensors:
    return Tensors((TensorSpec("w", "u8", (size,)),), (memoryview(bytes(size)),))


def node(*roles: object, **options: str | tuple[str, ...]) -> Node:
    transport = WebSocketTransport(Identity.generate(), trust=Open(), limits=LIMITS)
    return Node(*roles, transport=transport, **options)  # type: ignore[arg-type]  # all are str or tuples of them


@pytest.mark.parametrize("has_agreed", [False, True])
async def test_a_network_in_memory_refuses_the_same_sizes(has_agreed: bool) -> None:
    network = MemoryNetwork(limits=LIMITS)
    trainer = Node(role := Trainer(), transport=network.transport(), listen="trainer")
    async with trainer, Node(transport=network.transport(), peers="trainer") as server:
        [peer] = await server.linked()
        if has_agreed:
            trainer.agree(model(IN_ALL).schema)
        most = AT_ONCE if has_agreed else FITS
        refusal = f"at most {most} bytes of tensors in such a message, not {most + 1}; {FIX}"
        with pytest.raises(MessageError, match=refusal):
            await peer.ask(Train(model(most + 1)))
        with pytest.raises(MessageError, match=refusal):
            await peer.tell(News(model(most + 1)))
        with pytest.raises(RemoteError, match=f"not {NEVER_FITS}"):
            await peer.ask(Train(model(1), NEVER_FITS))
        await peer.ask(Train(model(IN_ALL if has_agreed else most)))
        assert role.heard == 0


@pytest.fixture
async def linked() -> AsyncIterator[tuple[Peer, Node]]:
    """A trainer as another node sees it, and the trainer."""
    async with node(Trainer(), listen="127.0.0.1:0") as trainer, node(peers=trainer.addresses) as server:
        [peer] = await server.linked()
        yield peer, trainer
        assert trainer.violations == server.violations == 0
        assert peer.connected


async def test_large_requests_and_replies_need_no_agreement(linked: tuple[Peer, Node]) -> None:
    peer, _ = linked
    for _ in range(4):
        assert (await peer.ask(Train(model(FITS), FITS))).params.nbytes == FITS


async def test_a_request_that_can_never_fit_is_an_error_at_the_sender(linked: tuple[Peer, Node]) -> None:
    peer, trainer = linked
    for _ in range(4):
        with pytest.raises(
            MessageError, match=f"at most {FITS} bytes of tensors in such a message, not {NEVER_FITS}; {FIX}"
        ):
            await peer.ask(Train(model(NEVER_FITS)))
    async with peer.node.ask_all([peer], Train(model(NEVER_FITS))) as replies:
        assert [reply async for reply in replies] == []
    assert isinstance(replies.failed[peer], MessageError)
    trainer.agree(model(NEVER_FITS).schema)
    assert (await peer.ask(Train(model(NEVER_FITS)))).params.nbytes == 0


async def test_a_host_says_at_once_that_it_can_never_receive_what_is_to_be_agreed(linked: tuple[Peer, Node]) -> None:
    _, trainer = linked
    most = IN_ALL - IN_ALL // 8
    with pytest.raises(ConfigError, match=r"takes .* GiB, and this host accepts at most .*; use a smaller"):
        trainer.agree(model(5).schema, model(most + 1).schema)
    assert not trainer.dispatch.schemas
    trainer.agree(model(most).schema)


async def test_small_tensors_of_other_shapes_pass_after_an_agreement(linked: tuple[Peer, Node]) -> None:
    peer, trainer = linked
    trainer.agree(model(FITS).schema)
    assert (await peer.ask(Train(model(AT_ONCE), 5))).params.nbytes == 5
    with pytest.raises(
        MessageError, match=f"at most {AT_ONCE} bytes of tensors in such a message, not {AT_ONCE + 1}; {FIX}"
    ):
        await peer.ask(Train(model(AT_ONCE + 1)))


@pytest.mark.slow
async def test_a_statement_that_can_never_fit_is_an_error_at_the_sender(linked: tuple[Peer, Node]) -> None:
    peer, _ = linked
    with pytest.raises(MessageError, match=FIX):
        await peer.tell(News(model(IN_ALL)))
    for _ in range(40):  # more than may be told without credit
        with pytest.raises(MessageError, match=FIX):
            await peer.node.tell_all([peer], News(model(IN_ALL)))
    assert await peer.node.tell_all([peer], News(model(FITS))) == []


async def test_a_reply_that_can_never_fit_is_told_to_both(linked: tuple[Peer, Node]) -> None:
    peer, _ = linked
    with pytest.raises(RemoteError, match=f"the reply cannot be sent: .* {FIX}"):
        await peer.ask(Train(model(5), NEVER_FITS))


async def test_a_node_answers_and_talks_while_a_model_of_its_own_waits_to_leave(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    room = [float(AT_ONCE)]
    monkeypatch.setattr(WebSocketTransport, "_room", lambda self, wanted: room[0])
    server_role = Trainer()
    async with node(Trainer(), listen="127.0.0.1:0") as trainer, node(server_role, peers=trainer.addresses) as server:
        [peer] = await server.linked()
        training = asyncio.create_task(peer.ask(Train(model(5), FITS)))
        async with asyncio.timeout(20):
            for _ in range(20):
                await peer.ask(Ping())
        assert server_role.words == 20
        assert not training.done()
        room[0] = float(IN_ALL)
        server.transport._transfers.let_others_go_on()  # type: ignore[attr-defined]  # it is a WebSocketTransport
        assert (await training).params.nbytes == FITS
