"""Links that an aiohttp server carries, as it shuts down."""

import asyncio
from types import SimpleNamespace
from typing import Any

from aiohttp import web

from p2pfl.link.web.shutdown import goodbye_at_shutdown


class Closing:
    """A link that can be closed."""

    closed = 0

    async def close(self) -> None:
        self.closed += 1


async def answer(request: web.BaseRequest) -> web.StreamResponse:
    raise AssertionError


async def test_a_link_is_closed_as_the_server_shuts_down_and_not_before() -> None:
    server = web.Server(answer)
    request: Any = SimpleNamespace(protocol=SimpleNamespace(_manager=server))
    link: Any = Closing()
    with goodbye_at_shutdown(request, link):
        server.pre_shutdown()  # then the application may end the link in good order
        await asyncio.sleep(0)
        assert link.closed == 0
        await server.shutdown(60)
        assert link.closed == 1
    with goodbye_at_shutdown(request, link):
        pass
    assert not server.connections
    await server.shutdown(60)
    assert link.closed == 1


async def test_a_connection_that_has_ended_belongs_to_no_server() -> None:
    request: Any = SimpleNamespace(protocol=SimpleNamespace(_manager=None))
    link: Any = Closing()
    with goodbye_at_shutdown(request, link):
        pass
    assert link.closed == 0
