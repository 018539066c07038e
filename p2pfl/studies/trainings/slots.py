"""Leases a slot for a training at each of its sites.

A job takes its slots in the order of the sites' ids, so two jobs do not wait for each other. A restart can break that
order, and a site may stay away. So a lease lasts only while all sites confirm theirs.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from p2pfl.errors import LinkError, PeersLost, RemoteError
from p2pfl.host.interruption import interrupted_by
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["LEASE_SECONDS", "SlotLeases"]

LEASE_SECONDS = 120.0
_POLL_SECONDS = 0.5


class LeaseState(Message, tag="studies/lease-state", reveals=Reveals.NOTHING):
    """Whether the job has a slot here, or needs none any more."""

    is_held: bool


class CheckLease(Request[LeaseState], tag="studies/check-lease", reveals=Reveals.NOTHING):
    """Tell me whether this job has a slot."""

    job: str


class SlotLeases:
    """The role that owns a site's slots. `has_finished`: whether this site has done its part of a job."""

    def __init__(self, node: Node, slots: int, has_finished: Callable[[str], bool]) -> None:
        self._node, self._slots, self._has_finished = node, slots, has_finished
        self.held: set[str] = set()

    @CheckLease.handler
    async def check(self, request: CheckLease, peer: Peer) -> LeaseState:
        return LeaseState(request.job in self.held or self._has_finished(request.job))

    async def lease(self, job: str, sites: Iterable[str], work: Callable[[], Awaitable[None]]) -> None:
        """Do the work once all sites have a slot. If the lease expires, it is cancelled, and later called again.

        It may also give up the lease, by raising PeersLost.
        """
        node = self._node
        others = [node.peer(site) for site in sites if site != node.id]
        earlier = [peer for peer in others if peer.id < node.id]
        while True:
            is_due = all(peer.connected for peer in others) and await _all_hold(job, earlier)
            if is_due and len(self.held) < self._slots:
                self.held.add(job)
                try:
                    with suppress(PeersLost):
                        async with interrupted_by(partial(_expiry, job, others, complete := asyncio.Event())):
                            await complete.wait()
                            return await work()
                finally:
                    self.held.remove(job)
                    node.notify_change()
                await asyncio.sleep(2 * _POLL_SECONDS)  # other jobs come first
            await asyncio.sleep(_POLL_SECONDS)


async def _expiry(job: str, others: list[Peer], complete: asyncio.Event) -> PeersLost:
    with suppress(TimeoutError):
        async with asyncio.timeout(LEASE_SECONDS) as lease:
            while True:
                if await _all_hold(job, others):
                    complete.set()
                    lease.reschedule(asyncio.get_running_loop().time() + LEASE_SECONDS)
                    await asyncio.sleep(LEASE_SECONDS / 10)
                await asyncio.sleep(_POLL_SECONDS)
    return PeersLost("the lease has expired")


async def _all_hold(job: str, peers: list[Peer]) -> bool:
    try:
        return all([(await peer.ask(CheckLease(job))).is_held for peer in peers])
    except LinkError, RemoteError:
        return False
