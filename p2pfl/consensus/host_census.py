"""Finds out which hosts a member knows, from its own list and its own links; see sums/known_hosts.py."""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import Protocol

from p2pfl.consensus.host_list import HostList
from p2pfl.errors import JournalError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.link.base import HasAllowList
from p2pfl.node.naming import short_address
from p2pfl.sums.known_hosts import UNREACHED_SECONDS, KnownHosts
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["NEEDS_A_LIST", "HostCensus", "HostPresence"]

NEEDS_A_LIST = (
    'the policy has require = "secure-sum", but this host cannot tell peers from nodes of the leader; give every host '
    "the addresses of all in --peers, or their ids in --allow"
)
_DIAL_SECONDS = 3.0  # a sum waits so long for an address that may never answer; the dial goes on


class HostPresence(Protocol):
    """What a member has seen on its own links."""

    @property
    def left(self) -> Collection[str]:
        """The ids of those that have said that they leave."""

    def unreached_since(self, peer_id: str | None) -> float | None:
        """The time since which a host is no linked member; None if it is one. One that has never answered has no id."""


class HostCensus:
    """The listed hosts are the ids on the node's allow list, or else one id for each address."""

    def __init__(
        self,
        hosts: HostList,
        presence: HostPresence,
        journal: Journal | None,
        gone: Collection[str] = (),
    ) -> None:
        """`gone`: the ids of the hosts that the user has declared lost, or their first characters."""
        self._hosts = hosts
        self.node = hosts.node
        self._unreached_since = presence.unreached_since
        self._presence = presence
        self._journal = journal
        self._gone = gone
        self._allowing = self.node.transport if isinstance(self.node.transport, HasAllowList) else None
        self._sought: set[str] = set()  # the unknown ids for which the addresses were dialled again
        kept = None if journal is None else journal.kept(JournalEntry.LOST_HOSTS)
        # Stored, so that a restart does not wait for them again.
        self._lost = set() if kept is None else set(str(kept["hosts"]).split())

    def relist(self, addresses: Collection[str], gone: Collection[str]) -> None:
        """Replace the listed addresses, and the ids of the lost hosts."""
        self._hosts = HostList(self.node, addresses)
        self._gone = gone

    @property
    def _allowed(self) -> frozenset[str] | None:
        return None if self._allowing is None else self._allowing.allowed_ids()

    def _listed(self) -> dict[str, str | None]:
        """The id of each host, by its entry in the user's list."""
        if (allowed := self._allowed) is not None:
            present = {each for each in allowed if not each.startswith(tuple(self._gone))}
            return {each: each for each in sorted(present | {self.node.id})}
        return {address: self._hosts.proven_id_at(address) for address in self._hosts.addresses}

    @property
    def has_list(self) -> bool:
        """False if the user has only named a place to meet."""
        return len(self._listed()) > 1

    @property
    def ids(self) -> frozenset[str]:
        """See KnownHosts."""
        return frozenset(filter(None, (self.node.id, *self._listed().values())))

    @property
    def count(self) -> int:
        """See KnownHosts. A member may not list itself."""
        return max(len({owner or entry for entry, owner in self._listed().items()}), len(self.ids))

    @property
    def missing(self) -> list[str]:
        """The hosts that are out of reach, as `gone` names them."""
        entries = [entry for entry, owner in self._listed().items() if self._unreached_since(owner) is not None]
        own = set(map(short_address, self.node.addresses))  # behind some routers, a node cannot dial itself
        return sorted({entry[:10] if self._allowed else short_address(entry) for entry in entries} - own)

    async def identify(self, members: Collection[str]) -> None:
        """Look for unknown members at the listed addresses. They may have dialled first, or have a new identity."""
        unknown = set(members) - self.ids
        if not unknown or not self.has_list or self._allowed is not None:
            return
        is_short = len(members) - len(unknown) < FEWEST_MASKED
        if unknown <= self._sought and not (is_short and self.awaited):
            return
        self._sought = unknown
        vacant = [address for address, owner in self._listed().items() if self._unreached_since(owner) is not None]
        dials = [self.node.spawn(self.node.dialler.identify(address)) for address in vacant]
        with suppress(TimeoutError):
            for dial in asyncio.as_completed(dials, timeout=_DIAL_SECONDS):
                await dial

    async def known(self, unable: Collection[str] = ()) -> KnownHosts:
        """The present view. `unable`: the ids of the hosts that never add, such as a server without data."""
        listed = self._listed()
        ids = self.ids
        count = self.count
        if not self.has_list:
            return KnownHosts(ids, count, remaining=frozenset())
        await self._keep_lost({entry for entry, owner in listed.items() if self._is_lost(entry, owner)})
        unable = {*unable, *self._presence.left}
        # An address stands for a host that has not answered yet. No list has it, so it is waited for.
        able = {owner or entry for entry, owner in listed.items() if entry not in self._lost and owner not in unable}
        able.add(self.node.id)
        return KnownHosts(ids, count, frozenset(able) if len(able) < FEWEST_MASKED else None)

    @property
    def awaited(self) -> list[str]:
        """The entries of the hosts that are out of reach, and do not count as lost yet."""
        unreached = {
            entry: owner for entry, owner in self._listed().items() if self._unreached_since(owner) is not None
        }
        left = self._presence.left
        return [entry for entry, owner in unreached.items() if owner not in left and not self._is_lost(entry, owner)]

    def _is_lost(self, entry: str, owner: str | None) -> bool:
        """A host that answers is never lost, even without a seat: the leader decides on seats, and on who adds."""
        if (since := self._unreached_since(owner)) is None or (owner is not None and self.node.peer(owner).connected):
            return False
        return entry in self._lost or asyncio.get_running_loop().time() - since >= UNREACHED_SECONDS

    async def _keep_lost(self, lost: set[str]) -> None:
        if lost == self._lost:
            return
        self._lost = lost
        if self._journal is not None:
            with suppress(JournalError):  # the pledge of this sum reports the disk
                await self._journal.keep(JournalEntry.LOST_HOSTS, {"hosts": " ".join(sorted(lost))})
