"""The links between children, which their services carry. All nodes are in this process."""

import asyncio
import os
from contextlib import AsyncExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.crypto.identity import Identity
from p2pfl.errors import LinkError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.trust import AllowList
from p2pfl.node.forwarding import wrapped
from p2pfl.node.node import Node
from p2pfl.studies.runners.training_links import CHILD, ChildTransport, LinkCarrier, seat_address
from p2pfl.studies.trainings.published import FetchPart, FilePart

pytestmark = pytest.mark.slow

CONTENT = os.urandom(3 << 20)


class Sender:
    @FetchPart.handler
    async def send(self, request: FetchPart, peer: object) -> FilePart:
        return FilePart(wrapped(CONTENT))


async def link_children(home: Path) -> None:
    network, identities = MemoryNetwork(), [Identity.generate(), Identity.generate()]
    keys, children = [each.peer_id for each in identities], []
    async with asyncio.timeout(60), AsyncExitStack() as held:
        for name, identity in zip("ab", identities, strict=True):
            (home / name / CHILD).mkdir(parents=True)
            service = Node(carrier := LinkCarrier(), transport=network.transport(name), listen=name, peers="a")
            job = SimpleNamespace(node=service, id="job", folder=home / name, job=SimpleNamespace(sites=("a", "b")))
            await held.enter_async_context(service)
            await held.enter_async_context(carrier.carrying(job))
            transport = ChildTransport(home / name, keys, identity, trust=AllowList(keys))
            children.append(await held.enter_async_context(Node(Sender(), transport=transport)))
            held.enter_context(closing(await transport.answer(children[-1])))
        await service.linked()
        unlisted = ChildTransport(home / "b", keys, Identity.generate(), trust=AllowList(keys))
        async with Node(transport=unlisted) as stranger:
            stranger.accept(await unlisted.dial(seat_address(0)))  # its key comes last in the handshake
            with pytest.raises(LinkError):
                await stranger.peer(keys[0]).ask(FetchPart("", "", 0))
        assert not children[0].peers
        children[1].accept(await transport.dial(seat_address(0)))
        for child in children:
            (peer,) = await child.linked()
            assert bytes((await peer.ask(FetchPart("", "", 0))).data.buffers[0]) == CONTENT
        await children[1].stop()
        await children[0].peer(keys[1]).gone()


@pytest.mark.sockets(patient=True)
def test_only_the_keys_of_the_decisions_link_and_large_messages_arrive(tmp_path: Path) -> None:
    asyncio.run(link_children(tmp_path))
