"""Encrypted links on virtual time, over lines with a rate and a delay. One host's connections break again and again."""

import asyncio
import math
from collections import Counter, deque
from copy import copy
from dataclasses import dataclass, replace

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import LinkError, LinkTruncated, PeerUnreachable
from p2pfl.link.base import LinkLimits
from p2pfl.link.encrypted.handshake import SecuritySettings, greet, return_greeting
from p2pfl.link.encrypted.sealed import SealedLink
from p2pfl.link.encrypted.transfers import Transfers
from p2pfl.link.trust import Open
from p2pfl.wire.codec import unpack
from p2pfl.wire.transfer import LARGE_PACKET
from p2pfl.wire.writer import FrameWriter

BYTES_PER_SECOND = 120_000  # of one connection, in each direction
DELAY_SECONDS = 0.05
_SEGMENT = 40_000  # bytes


class RoughLines:
    """`sent` counts the bytes of large messages to and from the host `rough`, by tag, also those that were lost."""

    def __init__(self, rough, lasts_seconds, monkeypatch):
        self.rough = rough
        self.lasts_seconds = lasts_seconds
        self.breaks = 0
        self.sent = Counter()
        self.hosts = {}
        self.tasks = set()
        self.writers = set()
        self.connections = []  # of the host `rough`
        advance = FrameWriter._advance

        def counted(writer, queue, *arguments):
            outgoing = queue[0]
            before = outgoing.left
            record = advance(writer, queue, *arguments)
            if writer in self.writers and outgoing.packet.size >= LARGE_PACKET:
                self.sent[unpack(outgoing.packet)[2].tag] += before - outgoing.left
            return record

        monkeypatch.setattr(FrameWriter, "_advance", counted)

    def transport(self, name):
        identity = Identity.from_seed(name.encode().ljust(32))
        return _Transport(self, name, SecuritySettings(identity=identity, trust=Open()))

    def connect(self, *names):
        near, far = _Socket(), _Socket()
        near.other = far
        far.other = near
        if self.rough in names:
            self.connections.append((near, far))
        if self.rough in names and math.isfinite(self.lasts_seconds):
            # All connections break at the same moments, as when a router restarts.
            loop = asyncio.get_running_loop()
            loop.call_later(self.lasts_seconds - loop.time() % self.lasts_seconds, self._break, near, far)
        return near, far

    def break_all(self):
        """Break the connections of the host `rough` now."""
        for near, far in self.connections:
            self._break(near, far)

    def _break(self, near, far):
        self.breaks += not near.is_over
        near.end()
        far.end()


@dataclass
class _Listener:
    lines: RoughLines
    addresses: tuple

    async def close(self):
        self.lines.hosts.pop(self.addresses[0], None)


class _Transport:
    scheme = "a host's name"
    refused = None

    def __init__(self, lines, name, security):
        self.lines = lines
        self.name = name
        self.peer_id = security.identity.peer_id
        self.signer = IdentitySigner(security.identity)
        self._security = security
        self._limits = LinkLimits()
        self._transfers = Transfers()

    def admits(self, peer_id):
        return True

    def set_cap(self, name, value):
        self._security = replace(self._security, caps={**self._security.caps, name: value})

    def for_guest(self):
        return copy(self)

    async def listen(self, address, accept):
        self.lines.hosts[address] = self, accept
        return _Listener(self.lines, (address,))

    async def dial(self, address, expect=None):
        if address not in self.lines.hosts:
            raise PeerUnreachable(f"nobody listens at {address}")
        other, accept = self.lines.hosts[address]
        near, far = self.lines.connect(self.name, address)
        answering = asyncio.create_task(other._answer(far, self.name, accept))
        self.lines.tasks.add(answering)
        answering.add_done_callback(self.lines.tasks.discard)
        return self._link(near, address, await greet(near, self._security, self._limits, expect))

    async def _answer(self, socket, name, accept):
        try:
            channel = await return_greeting(socket, self._security, self._limits, None)
        except LinkError:
            return
        accept(self._link(socket, name, channel))

    def _link(self, socket, name, channel):
        link = SealedLink(socket, channel, self._limits, transfers=self._transfers)
        if self.lines.rough in (self.name, name):
            self.lines.writers.add(link._outgoing)
        return link


class _Socket:
    """A break loses the message that is being sent, and those that are on their way."""

    def __init__(self):
        self.other = None
        self.arriving = 0
        self.is_over = False
        self._messages = deque()
        self._changed = asyncio.Event()

    async def send(self, message):
        for start in range(0, len(message), _SEGMENT):
            size = min(_SEGMENT, len(message) - start)
            await asyncio.sleep(size / BYTES_PER_SECOND)
            if self.is_over:
                raise LinkTruncated("the connection was reset")
            self.other.arriving += size  # a sign of life
        asyncio.get_running_loop().call_later(DELAY_SECONDS, self.other._put, bytes(message))

    def _put(self, message):
        self.arriving -= len(message)
        if not self.is_over:
            self._messages.append(message)
            self._changed.set()

    async def receive(self):
        while not self._messages:
            if self.is_over:
                raise LinkTruncated("the connection was reset")
            self._changed.clear()
            await self._changed.wait()
        return self._messages.popleft()

    def end(self):
        self.is_over = True
        self._changed.set()

    async def close(self, code):
        self.end()
        asyncio.get_running_loop().call_later(2 * DELAY_SECONDS, self.other.end)

    def cut(self):
        pass
