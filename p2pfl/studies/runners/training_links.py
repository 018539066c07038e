"""Carries the links between the child processes of a job, so that these open no port.

    child <- Unix socket -> service <- LinkBytes -> service <- Unix socket -> child

Each socket begins with the seat of the far end. The children then shake hands, so the services see only sizes.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.crypto.identity import Identity
from p2pfl.errors import LinkError, PeerUnreachable, RemoteError
from p2pfl.link.encrypted.sealed import SealedLink
from p2pfl.link.tcp.sockets import start_unix_server
from p2pfl.link.web.punching import PunchedSocket
from p2pfl.link.web.websocket import Accept, WebSocketTransport
from p2pfl.node.forwarding import wrapped
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.studies.sites.control import socket_address
from p2pfl.studies.trainings.plan import CHILD
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

if TYPE_CHECKING:
    from p2pfl.studies.jobs.runner import SiteJob

__all__ = ["CHILD", "ChildTransport", "LinkCarrier", "seat_address"]

"""The folder of the child process, in that of its job."""
_CHUNK = 1 << 20  # bytes
_Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def seat_address(seat: int) -> str:
    """The address at which a child dials another. It is never resolved."""
    return f"seat-{seat}.invalid:1"


async def _connect(folder: Path, seat: int) -> _Stream:
    with socket_address(folder) as address:
        reader, writer = await asyncio.open_unix_connection(address, limit=_CHUNK)
    writer.write(seat.to_bytes(2))
    return reader, writer


async def _listen(folder: Path, take: Callable[[int, _Stream], Awaitable[None]]) -> asyncio.Server:
    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await take(int.from_bytes(await reader.readexactly(2)), (reader, writer))
        except OSError, EOFError, LinkError:  # the dialling child reports it, and tries again
            writer.close()

    with socket_address(folder) as address:
        return await start_unix_server(accept, address, limit=_CHUNK)


@dataclass(slots=True)
class _SeatListener:
    """The `Listener` of a child."""

    addresses: tuple[str, ...]
    server: asyncio.Server

    async def close(self) -> None:
        self.server.close()


class ChildTransport(WebSocketTransport):
    """Links a child to those with these `keys`, by seat, and to nothing else. `folder`: that of the job."""

    def __init__(
        self, folder: Path, keys: Sequence[str], identity: Identity, addresses: Sequence[str] = (), **settings: Any
    ) -> None:
        """`addresses`: those that stand for the seats, in place of each `seat_address`."""
        super().__init__(identity, **settings)
        self._folder, self._keys = folder, keys
        self._seats = {address: seat for seat, address in enumerate(addresses or map(seat_address, range(len(keys))))}

    async def dial(self, address: str, expect: str | None = None) -> SealedLink:
        """See Transport."""
        try:
            stream = await _connect(self._folder, seat := self._seats[address])
            return await self.dial_over(PunchedSocket(*stream), "", self._keys[seat])
        except (KeyError, OSError, LinkError) as error:
            raise PeerUnreachable(f"that site's training does not answer yet ({error})") from error

    async def dial_heard(self, address: str, expect: str | None, *, near: bool) -> SealedLink:
        """Refuse any address that a peer has passed on."""
        raise PeerUnreachable("the training of a job dials only through its service")

    async def answer(self, node: Node) -> asyncio.Server:
        """Give the node the links that others dial, until the result is closed."""
        return (await self.listen("", node.accept)).server

    async def listen(self, address: str, accept: Accept) -> _SeatListener:  # type: ignore[override]  # it has no port
        """Take the links that the service passes on."""

        async def take(seat: int, stream: _Stream) -> None:
            accept(await self.answer_over(PunchedSocket(*stream), "", self._keys[seat]))

        return _SeatListener((address,), await _listen(self._folder / CHILD, take))


class LinkState(Message, tag="studies/link-state", reveals=Reveals.NOTHING):
    """Whether the child has got the bytes."""

    is_open: bool


class LinkBytes(Request[LinkState], tag="studies/link-bytes", reveals=Reveals.NOTHING):
    """Pass these bytes to your child; none end the link. The children record what they send."""

    job: str
    link: int
    opens: bool
    data: Tensors


class LinkCarrier:
    """The service's role. It reads more from a child only when the last bytes have arrived, which limits its memory."""

    def __init__(self) -> None:
        self._jobs: dict[str, SiteJob] = {}
        self._writers: dict[tuple[str, str, int], asyncio.StreamWriter] = {}  # by job, site and link

    @asynccontextmanager
    async def carrying(self, local: SiteJob) -> AsyncIterator[None]:
        """Open new links for a job during the block. Each ends with either child, after its last bytes."""
        with closing(await _listen(local.folder, partial(self._dial, local))):
            self._jobs[local.id] = local
            try:
                yield
            finally:
                del self._jobs[local.id]

    async def _dial(self, local: SiteJob, seat: int, stream: _Stream) -> None:
        self._carry(local, local.job.sites[seat], secrets.randbits(50), stream, opens=True)

    @LinkBytes.handler
    async def deliver(self, sent: LinkBytes, peer: Peer) -> LinkState:
        key, local = (sent.job, peer.id, sent.link), self._jobs.get(sent.job)
        with suppress(OSError):  # the child is starting, or has ended
            if sent.opens and local is not None and peer.id in local.job.sites and key not in self._writers:
                stream = await _connect(local.folder / CHILD, local.job.sites.index(peer.id))
                self._carry(local, peer.id, sent.link, stream, opens=False)
            if (writer := self._writers.get(key)) is not None and not writer.is_closing():
                if sent.data.nbytes:
                    writer.write(bytes(sent.data.buffers[0]))
                    await writer.drain()
                    return LinkState(is_open=True)
                writer.close()
        return LinkState(is_open=False)

    def _carry(self, local: SiteJob, site: str, link: int, stream: _Stream, *, opens: bool) -> None:
        reader, writer = stream

        async def forward(opens: bool) -> None:
            with closing(writer), suppress(LinkError, RemoteError):
                while True:
                    data = b""
                    with suppress(OSError):
                        data = await reader.read(_CHUNK)
                    state = await local.node.peer(site).ask(LinkBytes(local.id, link, opens, wrapped(data)))
                    if not (data and state.is_open):
                        break
                    opens = False
            self._writers.pop((local.id, site, link), None)

        self._writers[local.id, site, link] = writer
        local.node.spawn(forward(opens))
