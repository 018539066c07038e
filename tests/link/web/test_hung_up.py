"""A dialler that hangs up before its request is read is no stranger."""

import logging

from aiohttp.test_utils import make_mocked_request

from p2pfl.crypto.identity import Identity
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
