"""Decides whom a member dials: the listed hosts, and the members that it has known, until they are long gone."""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial

import msgspec

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.errors import JournalError, LinkClosed
from p2pfl.host.known_addresses import addresses_to_keep, dial_remembered, keep_addresses
from p2pfl.host.own_port import announce_as_listed
from p2pfl.journal.disk import Disk
from p2pfl.node.node import Node
from p2pfl.node.waits.polling import next_poll

__all__ = ["ABSENCE_SECONDS", "MemberDialling", "stored_addresses"]

log = logging.getLogger("p2pfl.events")

ABSENCE_SECONDS = 600.0
"""A host without a vote is dialled for so long. One that returns later dials the group itself."""
_LOOK_SECONDS = 10.0  # also the longest delay until a member that has lost its majority dials all again
_FILE = "addresses.json"


class MemberDialling:
    """All the dialling that a group adds to its node."""

    def __init__(self, node: Node, listed: Collection[str], disk: Disk | None, stored: Mapping[str, str]) -> None:
        """`disk`: keeps the addresses of the members over a restart. `stored`: those that it has now."""
        self.consensus: ConsensusDriver | None = None
        """Set once this node has a seat."""
        self._node = node
        self._listed = listed
        self._disk = disk
        self._stored = stored
        self._remembered = {address: owner for address, owner in stored.items() if owner != node.id}
        self._missed_since: dict[str, float] = {}  # by address or id, on the event loop's clock
        self._given_up: set[str] = set()

    @asynccontextmanager
    async def running(self, others_want: Collection[str]) -> AsyncIterator[None]:
        """Dial during the block. `others_want`: the addresses and peers that the node dials for other reasons."""
        node = self._node
        node.call_peers_by_address()
        node.gossip.choose_informants()
        for address in self._listed:
            node.dialler.want_address(address)
        dial_remembered(node, self._remembered)
        works = [partial(self._give_up_absent, others_want), partial(announce_as_listed, node, self._listed)]
        if self._disk is not None:
            works.append(partial(keep_addresses, node, self._stored, self._to_remember, self._store))
        tasks = [asyncio.create_task(_until_stopped(work)) for work in works]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            node.dialler.release(self._dialled().keys() - others_want)
            node.dialler.suspend(())

    def _dialled(self) -> dict[str, str]:
        """The addresses and the members that this group wants, each with the id that is expected there, if any."""
        node = self._node
        owners = {address: self._remembered.get(address, "") for address in (*self._listed, *self._remembered)}
        owners |= {address: peer for address, peer in node.dialler.answered.items() if address in owners}
        return owners | {member.id: member.id for member in node.members if member.id != node.id}

    async def _give_up_absent(self, others_want: Collection[str]) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            still_dialled = (since for key, since in self._missed_since.items() if key not in self._given_up)
            await next_poll(self._node, _LOOK_SECONDS, min(still_dialled, default=math.inf) + ABSENCE_SECONDS)
            missed = self._spare().difference(others_want)
            self._missed_since = {key: self._missed_since.get(key, clock()) for key in missed}
            absent = {key for key, since in self._missed_since.items() if clock() - since >= ABSENCE_SECONDS}
            if absent != self._given_up:
                self._given_up = absent
                self._node.dialler.suspend(absent)
                self._node.notify_change()  # the consensus then wants the members again that are no longer given up

    def _spare(self) -> set[str]:
        """Those of `_dialled` that are neither linked nor vote. Without a leader, none can be spared."""
        consensus = self.consensus
        if consensus is None or consensus.leadership is None or consensus.lacks_quorum:
            return set()
        present = self._present(consensus)
        return {key for key, owner in self._dialled().items() if owner not in present}

    def _present(self, consensus: ConsensusDriver) -> set[str]:
        """The ids of the voters and of the linked members."""
        voters = {peer for peer, seat in consensus.seats.items() if seat in consensus.voters}
        return voters | {peer.id for peer in consensus.members()}

    def _to_remember(self, former: Mapping[str, str]) -> dict[str, str]:
        if self.consensus is None:
            return dict(former)
        node = self._node
        present = self._present(self.consensus)
        members = [member for member in node.members if member.id in present]
        dropped = {*self._given_up, node.id}
        kept = {address: owner for address, owner in former.items() if dropped.isdisjoint((address, owner))}
        own = [address for address in self._listed if address in node.dialler.own]
        own = own or [address for address in self._listed if former.get(address) == node.id]  # until it is found again
        others = addresses_to_keep(node, members, kept, replaces=True)
        return dict(sorted((others | dict.fromkeys(own, node.id)).items()))

    async def remember_own(self) -> None:
        """Store a new own address at once. On a host with several members, a restart finds its index only by that."""
        current = self._to_remember(self._stored)
        new = current.items() - self._stored.items()
        if any(owner == self._node.id for _, owner in new):
            with suppress(JournalError):  # `keep_addresses` tries again, and warns
                await self._store(current)

    async def _store(self, addresses: dict[str, str]) -> None:
        if self._disk is not None:
            await self._disk.write(_FILE, msgspec.json.encode(addresses))


async def _until_stopped(work: Callable[[], Awaitable[None]]) -> None:
    with suppress(LinkClosed):
        await work()


def stored_addresses(disk: Disk | None) -> dict[str, str]:
    """The id of the member at each address, with this one's own in the list.

    A member that cannot read them still has the listed hosts, and the others dial it.
    """
    try:
        content = None if disk is None else disk.read(_FILE)
        return {} if content is None else msgspec.json.decode(content, type=dict[str, str])
    except (JournalError, msgspec.DecodeError) as error:
        log.warning("%s in the group's folder cannot be read, so only peers are dialled: %s", _FILE, error)
        return {}
