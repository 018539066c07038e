"""Finds two hosts with one identity, such as copies of a disk image, and stops the one that started later.

Each process names itself by a random word in the handshake. If a linked peer links again with another word, it was
restarted or has a twin. So the node asks on the old link. If that answers, it signs the newcomer's word. The signature
proves to the newcomer that another process has its key, and no other peer can stop it in this way.

A word begins with the time of the start, and a process signs only later words. So twins never stop each other, even if
two peers meet them in different orders.
"""

import asyncio
import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass

from p2pfl.errors import IdentityError, P2pflError
from p2pfl.link.base import Link
from p2pfl.link.tcp.endpoints import endpoints_of
from p2pfl.node.access.contacts import RelayedNode
from p2pfl.node.connection import Connection
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.text import plain
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["HostNode", "IdentityShared", "TwinGuard"]

_PROCESS = "process"
_FIX = (
    "delete the copied key file (.p2pfl/identity.key, or that of --identity) and start the node again, which creates a "
    "new identity; `p2pfl id` prints it"
)


class TwinProof(Message, reveals=Reveals.NODE):
    """I run, and am another process. The signature is empty if I did not start before that process."""

    signature: str


class DenyProcess(Request[TwinProof], reveals=Reveals.NODE):
    """A process with this word has linked with your identity. Sign that it is not you."""

    word: str


class TwinFound(Message, reveals=Reveals.NODE):
    """Another process with your identity was linked before you. I see it at `first`, and you at `second`."""

    first: str
    second: str
    signature: str


@dataclass(frozen=True, slots=True)
class IdentityShared(Trouble):
    """Two hosts have linked with one identity."""

    peer: str
    first: str
    second: str

    def __str__(self) -> str:
        return (
            f"two hosts have the same identity {self.peer[:10]}: one at {self.first}, and one at {self.second}; the "
            f"one that started later stops; there, {_FIX}"
        )


class HostNode(RelayedNode):
    """A node that notices when two processes link to it with one identity."""

    def accept(self, link: Link) -> None:
        """Accept a link. If the peer is linked as another process, ask whether that one still runs."""
        peer, word = self.peer(link.remote), link.remote_caps.get(_PROCESS)
        old = peer.active
        if old is not None and old.may_ask() and isinstance(word, str) and word != old.link.remote_caps.get(_PROCESS):
            self._compare(peer, old, link, word)
        super().accept(link)

    def _compare(self, peer: Peer, old: Connection, new: Link, word: str) -> None:
        def answered(proof: Message | P2pflError) -> None:
            if not isinstance(proof, TwinProof):
                return
            found = TwinFound(_origin(old.link), _origin(new), proof.signature)
            if peer.line_ending() is not None:
                self.emit(IdentityShared(peer.id, found.first, found.second))
            for connection in peer.connections:
                if connection.link is new and connection.may_tell():
                    connection.tell(encode(found))

        old.ask(encode(DenyProcess(word)), (TwinProof,), answered)


class TwinGuard:
    """The role of a node that may have a twin. `caps` must be part of its handshakes."""

    def __init__(self) -> None:
        self._word = f"{time.time_ns():020d}{secrets.token_hex(16)}"
        self.caps: dict[str, object] = {_PROCESS: self._word}
        self._errors: asyncio.Queue[IdentityError] = asyncio.Queue(1)

    @DenyProcess.handler
    async def deny(self, request: DenyProcess, peer: Peer) -> TwinProof:
        signer = peer.node.transport.signer
        return TwinProof("" if signer is None or request.word <= self._word else signer.sign(_denial(request.word)))

    @TwinFound.handler
    async def found(self, told: TwinFound, peer: Peer) -> None:
        node, signer = peer.node, peer.node.transport.signer
        if (
            signer is not None
            and self._errors.empty()
            and signer.verifies(node.id, _denial(self._word), told.signature)
        ):
            where = plain(f"{peer.label} sees it at {told.first[:80]}, and this host at {told.second[:80]}")
            self._errors.put_nowait(
                IdentityError(f"another host has the same identity {node.id[:10]}: {where}; {_FIX}")
            )

    async def proven(self) -> IdentityError:
        """Wait until a peer proves that this node has a twin."""
        return await self._errors.get()

    @staticmethod
    async def dialled(node: Node, peers: Collection[str]) -> IdentityError:
        """Wait until the node finds a twin at one of the addresses `peers`; if it listens, no other peer at any.

        Another peer would tell which of the twins has started later.
        """
        dialler = node.dialler
        while True:
            twins = [address for address in peers if address in dialler.twins]
            if twins and (not node.addresses or set(peers) <= dialler.twins | dialler.own):
                return IdentityError(f"the node at {twins[0]} has the same identity as this host; {_FIX}")
            await node.change()


def _denial(word: str) -> bytes:
    return b"p2pfl twin v1\0" + word.encode()


def _origin(link: Link) -> str:
    if (ends := endpoints_of(link)) is not None:
        return ends.remote.label
    return f"an address behind {f'the relay {link.relay[:10]}' if link.relay else 'a proxy'}"
