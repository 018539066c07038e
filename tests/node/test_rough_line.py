"""Requests over a line that breaks sooner than their transfers end."""

import asyncio

import numpy as np
import pytest

import p2pfl
from p2pfl.link.encrypted.transfers import Transfers
from p2pfl.node.settings import OF_HOSTS
from tests.link.rough_lines import RoughLines

SIZE = 8_000_000  # bytes; they need about six links, and longer than twice the time that a peer has to return


class Blob(p2pfl.Message, tag="test/blob"):
    content: np.ndarray


class SwapBlobs(p2pfl.Request[Blob], tag="test/swap-blobs"):
    content: np.ndarray
    wanted: int


class Swapper:
    @SwapBlobs.handler
    async def swap(self, request: SwapBlobs, peer: p2pfl.Peer) -> Blob:
        return Blob(np.ones(request.wanted, np.uint8))


@pytest.mark.slow
@pytest.mark.parametrize(("sent", "wanted"), [(SIZE, 0), (0, SIZE), (SIZE, SIZE)])
@pytest.mark.parametrize("can_resume", [True, False])
async def test_a_peer_is_waited_for_only_while_new_bytes_arrive(can_resume, sent, wanted, monkeypatch):
    if not can_resume:
        monkeypatch.setattr(Transfers, "offers", lambda self, peer: ())
    lines = RoughLines("site", 12, monkeypatch)
    server = p2pfl.Node(transport=lines.transport("server"), listen="server", settings=OF_HOSTS)
    site = p2pfl.Node(transport=lines.transport("site"), peers=["server"], settings=OF_HOSTS)
    site.add(Swapper())
    async with server, site, asyncio.timeout(300):
        request = SwapBlobs(np.ones(sent, np.uint8), wanted)
        async with server.ask_all(await server.linked(), request, rejoin_seconds=30) as replies:
            sizes = [reply.content.sum() async for _, reply in replies]
    assert sizes == ([wanted] if can_resume else [])
