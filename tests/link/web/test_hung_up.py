"""A dialler that hangs up before its request is read is no stranger."""

import logging

import pytest
from aiohttp import ServerDisconnectedError, web
from aiohttp.test_utils import TestClient, TestServer, make_mocked_request

from p2pfl.crypto.identity import Identity
from p2pfl.link.encrypted.handshake import offered_subprotocols
from p2pfl.link.trust import Open
from p2pfl.link.web.websocket import WebSocketTransport


async def test_a_request_whose_socket_has_closed_is_not_blamed_on_a_proxy(caplog):
    request = make_mocked_request("GET", "/p2pfl/v1", {"Host": "127.0.0.1:7700"})
    request.transport.get_extra_info = lambda name, default=None: default
    transport = WebSocketTransport(Identity.from_seed(bytes(32)), trust=Open())
    links = []
    with caplog.at_level(logging.DEBUG, "p2pfl"):
        answer = await transport.handler(links.append)(request)
    assert (answer.status, links, caplog.messages) == (400, [], [])


@pytest.mark.sockets
async def test_a_dialler_that_hangs_up_during_the_upgrade_gets_no_answer(monkeypatch):
    """uvloop raises RuntimeError for each write then, and aiohttp would log a traceback for that of an answer."""

    async def prepare(self, request):
        raise RuntimeError("the handler is closed")

    monkeypatch.setattr(web.WebSocketResponse, "prepare", prepare)
    transport = WebSocketTransport(Identity.from_seed(bytes(32)), trust=Open())
    application = web.Application()
    application.router.add_get("/p2pfl/v1", transport.handler(print))
    async with TestClient(TestServer(application)) as client:
        with pytest.raises(ServerDisconnectedError):
            await client.ws_connect("/p2pfl/v1", protocols=list(offered_subprotocols()))
