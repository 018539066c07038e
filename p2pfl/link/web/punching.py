"""Connects two hosts behind NAT by TCP simultaneous open (hole punching).

Both connect to each other from the port of their link to a common peer. A router that keeps one outside port for each
inside port then takes the other host's packets for answers. Neither host listens.
"""

import asyncio
import random
import socket
from contextlib import ExitStack, suppress

from p2pfl.errors import LinkTruncated, PeerUnreachable
from p2pfl.link.address import Address
from p2pfl.link.base import CloseCode, error_of_close
from p2pfl.link.tcp.congestion import ask_for_bbr
from p2pfl.link.tcp.sockets import NodeSocket
from p2pfl.link.web.binary import CLOSE_SECONDS, MAX_MESSAGE, tune
from p2pfl.system.forks import keep_from_children

__all__ = ["PunchedSocket", "punch"]

_PAUSE_SECONDS = 0.05  # at most, after a refusal; random, so that the packets of both ends cross at some time
_LENGTH = 4  # bytes before each message


async def punch(local: Address, remote: Address, seconds: float) -> PunchedSocket:
    """Connect from `local` to `remote`, while the other end does the reverse. Raises PeerUnreachable."""
    pauses = random.Random()
    try:
        async with asyncio.timeout(seconds):
            while True:
                with suppress(OSError):  # some routers refuse, until the host behind them has sent its own packet
                    return await _connect(local, remote)
                await asyncio.sleep(pauses.uniform(0, _PAUSE_SECONDS))
    except TimeoutError as error:
        raise PeerUnreachable(f"the routers let no connection to {remote.label} through") from error


async def _connect(local: Address, remote: Address) -> PunchedSocket:
    with ExitStack() as on_failure:
        connection = on_failure.enter_context(NodeSocket(socket.AF_INET6 if ":" in local.host else socket.AF_INET))
        connection.setblocking(False)
        tune(connection)
        connection.bind((local.host, local.port))
        await asyncio.get_running_loop().sock_connect(connection, (remote.host, remote.port))
        on_failure.pop_all()
    return PunchedSocket(*await asyncio.open_connection(sock=connection, limit=MAX_MESSAGE))


class PunchedSocket:
    """A MessageSocket over plain TCP: each message follows its length."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.arriving = 0
        self._reader = reader
        self._writer = writer
        if (connection := writer.get_extra_info("socket")) is not None:
            keep_from_children(connection)
        ask_for_bbr(writer.transport)

    async def send(self, message: bytes | bytearray) -> None:
        """See MessageSocket."""
        if not self._writer.is_closing():
            self._writer.write(len(message).to_bytes(_LENGTH) + message)
            with suppress(OSError):
                await self._writer.drain()
                return
        raise error_of_close(None)

    async def receive(self) -> bytes:
        """See MessageSocket."""
        parts = []
        try:
            size = int.from_bytes(await self._reader.readexactly(_LENGTH))
            if size > MAX_MESSAGE:  # no violation, because anybody on the way can change a length
                raise LinkTruncated(f"a message of {size} bytes was announced; at most {MAX_MESSAGE} are allowed")
            while self.arriving < size:
                if not (part := await self._reader.read(size - self.arriving)):
                    raise error_of_close(None)
                parts.append(part)
                self.arriving += len(part)
        except (OSError, EOFError) as error:
            raise error_of_close(None) from error
        self.arriving = 0
        return b"".join(parts)

    async def close(self, code: CloseCode) -> None:
        """See MessageSocket. The code is not sent."""
        self._writer.close()
        try:
            with suppress(OSError):  # TimeoutError is a subclass
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self._writer.wait_closed()
        finally:
            self.cut()

    def cut(self) -> None:
        """See MessageSocket."""
        with suppress(AttributeError):  # see BinarySocket.cut
            self._writer.transport.abort()
