"""The network within a member's process. The other end of each link is in another process; see router.py."""

import asyncio
import hashlib
from collections import deque
from collections.abc import Callable
from itertools import count

from p2pfl.errors import LinkError, LinkTruncated, PeerUnreachable
from p2pfl.link.memory.link import MemoryLink, is_keepalive
from p2pfl.link.memory.network import MemoryNetwork, MemoryTransport
from p2pfl.script.simulation.letters import (
    BULK_BYTES,
    REST_SECONDS,
    BulkComing,
    BulkPassed,
    LinkEnding,
    LinkKey,
    LinkLetter,
    LinkOpening,
    PacketCopy,
)
from p2pfl.wire.packet import Packet

__all__ = ["PipedNetwork"]


class PipedNetwork(MemoryNetwork):
    """Posts what its nodes send, and takes the letters that arrive for them."""

    def __init__(self, seed: int, index: int, start: int, post: Callable[[LinkLetter], None]) -> None:
        super().__init__(seed=seed)
        self.post = post
        self.hosts: frozenset[str] = frozenset()
        self.ends: dict[LinkKey, _PipedLink] = {}
        self._keys = ((index, start, number) for number in count())
        self._dialling: dict[LinkKey, tuple[MemoryTransport, asyncio.Future[MemoryLink]]] = {}
        self._starts = count(start << 16)  # peers keep a member's latest record, so each process begins later

    async def dial_outside(self, dialler: MemoryTransport, name: str) -> MemoryLink:
        if name not in self.hosts:
            return await super().dial_outside(dialler, name)
        key = next(self._keys)
        answer: asyncio.Future[MemoryLink] = asyncio.get_running_loop().create_future()
        self._dialling[key] = dialler, answer
        self.post(LinkOpening(key, dialler.peer_id, dialler.caps, name))
        try:
            return await answer
        except asyncio.CancelledError:
            self.ends.pop(key, None)
            self.post(LinkEnding(key, LinkTruncated("the dial was cancelled")))
            raise
        finally:
            del self._dialling[key]

    def receive(self, letter: LinkLetter) -> None:
        """Take a letter at the time of its arrival. Those for a link that has ended are dropped."""
        if (end := self.ends.get(letter.link)) is not None:
            end.receive(letter)
        elif letter.link in self._dialling:
            self._end_dial(letter)
        elif isinstance(letter, LinkOpening) and letter.address is not None:
            self._answer(letter, letter.address)

    def _answer(self, dial: LinkOpening, address: str) -> None:
        if (door := self.doors.get(address)) is None:
            self.post(LinkEnding(dial.link, PeerUnreachable(address)))
            return
        self.post(LinkOpening(dial.link, door.transport.peer_id, door.transport.caps))
        door.admit(_PipedLink(self, door.transport, dial))

    def _end_dial(self, letter: LinkLetter) -> None:
        dialler, answer = self._dialling[letter.link]
        if answer.done():
            return
        if isinstance(letter, LinkOpening):
            answer.set_result(_PipedLink(self, dialler, letter))
        elif isinstance(letter, LinkEnding):
            answer.set_exception(PeerUnreachable("nobody listens there"))


class _PipedLink(MemoryLink):
    """One end of a link. A packet cannot be withdrawn, as on a socket once it has left."""

    def __init__(self, network: PipedNetwork, near: MemoryTransport, opening: LinkOpening) -> None:
        far = MemoryTransport(network, opening.peer_id, opening.caps)
        channel_id = hashlib.sha256(repr(opening.link).encode()).digest()
        super().__init__(near, far, channel_id, initiator=opening.address is None)
        self.peer = self  # each end decides alone whether it rests
        self._piped = network
        self._key = opening.link
        self._coming: deque[tuple[float, BulkComing]] = deque()  # each with the time of its first byte
        network.ends[self._key] = self
        network.links.setdefault(self.local, {})[self] = None

    def receive(self, letter: LinkLetter) -> None:
        if not (isinstance(letter, PacketCopy) and letter.is_keepalive):
            self._note_use()
        match letter:
            case PacketCopy():
                if letter.size > BULK_BYTES:
                    self._coming.popleft()
                self._context.run(self._take, Packet(letter.head, tuple(map(memoryview, letter.buffers))), letter.size)
            case BulkComing():
                self._coming.append((self._loop.time(), letter))
            case BulkPassed():
                self._queued -= letter.size
                if self._wake is not None:
                    self._wake.set()
            case LinkEnding():
                self._context.run(self._take, letter.error, 0)

    @property
    def arriving(self) -> int:
        if self._error is not None or not self._coming:
            return 0
        began, bulk = self._coming[0]
        seconds = self._loop.time() - began
        return int(max(bulk.size * seconds / (bulk.due - began), seconds)) if bulk.due > began else 0

    def _put(self, item: Packet | LinkError, size: int) -> None:
        if not (is_idle := is_keepalive(item)):
            self._note_use()
        if size > BULK_BYTES:
            self._queued += size
        if isinstance(item, Packet):
            self._piped.post(PacketCopy(self._key, item.head, [*map(bytes, item.buffers)], size, is_idle))
        else:
            self._piped.post(LinkEnding(self._key, item))

    def _note_use(self) -> None:
        self._used_at = self._loop.time()
        self.end_rest()

    def _is_calm(self, idle_seconds: float) -> bool:
        """It rests sooner than a link within a process, since each ping and each poll until then wakes a process."""
        return not (self._queued or self._coming) and super()._is_calm(min(idle_seconds, REST_SECONDS))

    def _end(self, error: LinkError) -> None:
        self._piped.ends.pop(self._key, None)
        super()._end(error)
