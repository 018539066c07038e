"""Binds all hosts of a run to one site's `require = "all-sites"`, since only their refusal protects that site.

The site tells each host itself, and adds nothing until all have stored the demand. The leader has no part in that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.host_census import HostCensus
from p2pfl.errors import LinkError, PolicyError, RemoteError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.node.peer import Peer
from p2pfl.sums.known_hosts import LIST_THE_HOSTS, KnownHosts
from p2pfl.sums.minimums import ALL_SITES
from p2pfl.text import some
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["AllSitesRule", "DemandAllSites", "DemandAnswer"]

_ANSWER_SECONDS = 10.0  # for a dial and a write; a frozen host must not keep the others from being asked
_RETRY_SECONDS = 1.0


class DemandAnswer(Message, tag="group/bound", reveals=Reveals.NODE):
    """The answer to DemandAllSites. `is_late`: the sender has been in a sum of this run without the rule."""

    is_bound: bool
    is_late: bool = False


class DemandAllSites(Request[DemandAnswer], tag="group/demand", reveals=Reveals.NODE):
    """For the rest of this run, add only to sums of exactly the listed hosts."""

    has_added: bool = False
    """Whether the sender has been in a sum of this run. It is never too late then, since leaving would expose it."""


class AllSitesRule:
    """Knows whether the rule binds this member, and whom it has bound."""

    def __init__(self, census: HostCensus, journal: Journal | None, *, demands: bool) -> None:
        """`demands`: whether this site's own policy has the rule. Raises JournalError."""
        self.binds = demands or (journal is not None and journal.intact(JournalEntry.ALL_SITES) is not None)
        self.census = census
        self._journal = journal
        self._demands = demands
        self._bound: dict[str, object] = {}  # the link of each host's answer; without a folder, a restart forgets it

    @property
    def hosts(self) -> frozenset[str] | None:
        """The ids of the only members that a sum may have; None if it may have any."""
        return self.census.ids if self.binds else None

    @property
    def awaited(self) -> str:
        """Words for the hosts whose absence pauses the run; empty if there are none."""
        if not self.binds or not (missing := self.census.missing):
            return ""
        return f"{some(missing)}, since a site has {ALL_SITES} (if lost for good, restart all with gone={missing})"

    def objection(self, members: Collection[str], hosts: KnownHosts) -> str:
        """Words for what this member waits for before it adds to a sum of these; empty if there is nothing."""
        if self.binds and not hosts.are_exactly(members):
            return self.awaited or f"a sum of exactly the listed hosts, since a site has {ALL_SITES} ({LIST_THE_HOSTS})"
        if unbound := [peer.name for peer in self._unbound()]:
            return f"{some(unbound)} to accept {ALL_SITES} ({LIST_THE_HOSTS})"
        return ""

    async def accept(self, demander: Peer) -> None:
        """Follow the rule from now on, also after a restart. Raises JournalError."""
        self.binds = True
        if self._journal is not None:
            await self._journal.keep(JournalEntry.ALL_SITES, {"host": demander.id})

    async def run(self, consensus: ConsensusDriver, demand: DemandAllSites) -> None:
        """Bind each host that appears, until this is cancelled. Raises PolicyError."""
        node = self.census.node
        met: list[str] = []
        while True:
            looked = node.changes
            if self.binds and met != (members := [peer.id for peer in consensus.members()]):
                met = members
                await self.census.identify(members)
                node.notify_change()  # a leader invites only the hosts that it knows
            answers = [await self._bind(peer, demand) for peer in self._unbound() if peer in consensus.members()]
            await (node.change(looked) if all(answers) else asyncio.sleep(_RETRY_SECONDS))

    def _unbound(self) -> list[Peer]:
        if not self._demands:
            return []
        node = self.census.node
        peers = map(node.peer, sorted(self.census.ids - {node.id}))
        return [peer for peer in peers if not peer.connected or self._bound.get(peer.id) is not peer.active]

    async def _bind(self, host: Peer, demand: DemandAllSites) -> bool:
        link = host.active
        answer = DemandAnswer(is_bound=False)
        with suppress(LinkError, RemoteError, TimeoutError):
            async with asyncio.timeout(_ANSWER_SECONDS):
                answer = await host.ask(demand)
        if answer.is_late:
            raise PolicyError(
                f"the policy has {ALL_SITES}, but {host.name} has made sums of this run without this site; begin a new "
                "run with another name in run=, and start this site first",
                ("require",),
            )
        if answer.is_bound:
            self._bound[host.id] = link
        return answer.is_bound
