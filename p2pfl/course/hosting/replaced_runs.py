"""Makes a node leave a run that would never end, because its server has begun another one or has lost its key."""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from p2pfl.errors import PeersLost, RunReplaced
from p2pfl.host.interruption import interrupted_by
from p2pfl.journal.journal import Journal
from p2pfl.node.events import PeerUnreached
from p2pfl.node.node import Node

__all__ = ["following"]

log = logging.getLogger("p2pfl.app")
_STRANGER_SECONDS = 15.0  # a wrong node that has the server's address for a moment shall not end its clients
_RETURN_SECONDS = 20.0  # for a hub that has lost its folder to find this run, or for one that has finished it to say so


@runtime_checkable
class _Served(Protocol):
    """A role that serves one server only, whose seat is `server`."""

    server: int


def following(
    node: Node, run: str, journal: Journal, roles: Iterable[object], author: str = ""
) -> AbstractAsyncContextManager[None]:
    """Raise RunReplaced in the block when the server of these roles takes part in another run than `run`.

    Raises PeersLost if the server is lost, and a node with another identity has its address. Roles without a server
    follow the hub of the run until they have committed a round. A node that has the result follows nobody.
    `author`: the id that stands for the hub in a run without grants.
    """
    server = next((role.server for role in roles if isinstance(role, _Served)), None)
    follower = _Follower(node, run, journal, server, author)
    return interrupted_by(follower.replaced, follower.displaced)


@dataclass(slots=True, eq=False)
class _Follower:
    node: Node
    run: str
    journal: Journal
    seat: int | None  # of the server
    author: str
    leader: str = ""  # the id of the node that is followed
    address: str = ""  # its address, if the user has given it

    async def replaced(self) -> RunReplaced | None:
        """Wait until the leader, or the node that has its address after its goodbye, has a seat in another run."""
        while True:
            looked = self.node.changes
            self._find_leader()
            present = self.node.dialler.answered.get(self.address, self.leader)
            known = self.node.members.get(present)
            if known is not None and known.seat is not None and known.run not in ("", self.run):
                break
            await self.node.change(looked)
        if await self._depends():
            anew = "" if present == self.leader else f", with the new identity {present[:10]}"
            return RunReplaced(f"the server has begun another run and left this one{anew}")
        if self.seat is None:
            await asyncio.sleep(_RETURN_SECONDS)
            if (known := self.node.members.get(present)) is not None and known.run not in ("", self.run):
                log.warning("the hub has begun another run; this one goes on without it; to join, use --fresh")
        return None

    async def displaced(self) -> PeersLost | None:
        """Wait until another identity has answered at the leader's address for a while."""
        clock, since = asyncio.get_running_loop().time, None
        with self.node.events() as events:
            async for event in events:
                if not self.leader or self.node.peer(self.leader).connected:
                    since = None
                elif isinstance(event, PeerUnreached) and event.address == self.address:
                    stranger = event.expected == self.leader
                    since = (since or clock()) if stranger else None
                    if since is not None and clock() - since >= _STRANGER_SECONDS and await self._depends():
                        return PeersLost(
                            f"the server {self.leader[:10]} is gone, and a node with another identity answers at "
                            f"{self.address}; if the server has lost its key, start this command again to join its "
                            "new run"
                        )
        return None

    def _find_leader(self) -> None:
        members, answered = self.node.members, self.node.dialler.answered
        if self.seat is not None and (member := members.at(self.seat)) is not None and member.run == self.run:
            if member.id != self.leader:
                self.leader, self.address = member.id, ""
        elif not self.leader:
            hub = self.author if (grant := members.own.grant) is None else grant.registrar
            self.leader = hub if hub in answered.values() else ""
        self.address = next((address for address, peer in answered.items() if peer == self.leader), self.address)

    async def _depends(self) -> bool:
        """Whether this node cannot finish its run without the leader."""
        last = await asyncio.to_thread(self.journal.last)
        return last is None or (self.seat is not None and not last.final)
