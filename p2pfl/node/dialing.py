"""Keeps links to the wanted peers: dial, wait until the link is lost, pause for a random time, dial again."""

import asyncio
import math
import random
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from p2pfl.errors import ConfigError, LinkError, LinkToSelf, P2pflError, PeerUnreachable
from p2pfl.link.base import Tunnelling
from p2pfl.node.events import PeerUnreached
from p2pfl.node.run_links import InOtherRun

if TYPE_CHECKING:
    from p2pfl.link.base import Link
    from p2pfl.node.membership import Member
    from p2pfl.node.peer import Peer
    from p2pfl.node.services import Services

__all__ = ["Backoff", "Dialler"]

_REPORT_EVERY = 10  # of the quick redials that fail
_HEAD_START_SECONDS = 0.5  # of each address over the next one
_FIRST_DIRECT_SECONDS = 5.0  # soon, because a peer that cannot dial this node may well be dialled by it


class Backoff:
    """Full-jitter exponential back-off: each pause is uniform between 0 and a bound that doubles up to `most`.

    M. Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog, 2015,
    https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/
    """

    def __init__(self, first: float, most: float, rng: random.Random) -> None:
        self._first, self._most, self._rng = first, most, rng
        self._bound = first
        self._quick = 0
        self.was_reset = False
        self.quiet = False
        """Whether the last pause was one of many quick ones, whose failed dials are not reported one by one."""

    def next(self) -> float:
        """Seconds to pause before the next try."""
        pause = self._rng.uniform(0, self._bound)
        self.quiet = self._quick % _REPORT_EVERY > 0
        if self._quick:
            self._quick -= 1
        else:
            self._bound = min(self._most, 2 * self._bound)
        return pause

    def reset(self, quick: int = 0) -> None:
        """Start again with the first bound, after all went well for a while. It stays for `quick` more pauses."""
        self._bound, self._quick, self.was_reset = self._first, quick, True


class Dialler:
    """Runs one task for each wanted address or peer."""

    def __init__(self, node: Services) -> None:
        self._node = node
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._attempts: dict[asyncio.Task[None], None] = {}  # see `race`; in order, so that simulations repeat
        self._over = self._paused = False
        self._addresses: dict[str, bool] = {}  # all wanted addresses, and whether each came from a peer
        self._owners: dict[str, str] = {}
        self.answered: dict[str, str] = {}
        """The peer id that was proven at each address that the user gave, if a peer answered there."""
        self._answered_at: dict[str, set[str]] = {}  # by id, so that naming a peer needs no search of all addresses
        self.own: set[str] = set()
        """The wanted addresses that lead to this node itself."""
        self.twins: set[str] = set()
        """Those at which another process has this node's identity."""
        self.elsewhere: set[str] = set()
        """The wanted addresses at which the latest dial has found a node of other runs."""
        self.revisions = 0
        """Grows with each change after which a peer must be wanted again to be dialled."""
        self._suspended: Collection[str] = ()
        self._pauses: dict[asyncio.Timeout, None] = {}  # see `hurry`

    @cached_property
    def _rng(self) -> random.Random:
        """Made on first use: it takes two kilobytes, and only nodes that dial need it."""
        return random.Random(self._node.id)

    def want_address(self, address: str, *, heard: bool = False, owner: str = "") -> None:
        """Keep a link to the peer at an address. This node's own address is skipped, so that all hosts can share one
        list.

        `heard`: the address came from a peer, before this node was restarted, and not from the user.
        `owner`: the id of the node that was there. While that one is removed, the address is not dialled.
        """
        if owner and self._addresses.get(address, True):  # the user's own addresses are always dialled
            self._owners[address] = owner
        if address in self._node.addresses:
            self.own.add(address)
        else:
            self._addresses.setdefault(address, heard)
            self._want(address, lambda: (address,), None, heard=heard)

    def want_peer(self, member: Member) -> None:
        """Keep a link to a peer of the membership table, at its own addresses or through other nodes."""

        def addresses() -> tuple[str, ...]:
            known = self._node.members.get(member.id)
            return known.addresses if known else ()

        if member.addresses or isinstance(self._node.transport, Tunnelling):
            self._want(member.id, addresses, member.id, heard=True)

    def wants(self, address: str) -> bool:
        """Whether `want_address` has been called for this address."""
        return address in self._addresses

    def listed_address(self, peer_id: str) -> str:
        """The user's first address at which this peer has answered; empty if there is none."""
        found = self._answered_at.get(peer_id, ())
        given = [each for each in found if self.answered[each] == peer_id and self._addresses.get(each) is False]
        if len(given) > 1:
            return next(address for address in self._addresses if address in given)
        return given[0] if given else ""

    def _note_answer(self, address: str, peer_id: str) -> None:
        self.answered[address] = peer_id
        self._answered_at.setdefault(peer_id, set()).add(address)
        self._node.notify_change()  # a peer that was linked before causes no other event

    def remembered_address(self, peer_id: str) -> str:
        """An address that this peer had before this node was restarted; empty if there is none."""
        return next((address for address, owner in self._owners.items() if owner == peer_id), "")

    def hurry(self) -> None:
        """Dial all addresses again at once that have not answered yet, because their nodes may have started."""
        now = asyncio.get_running_loop().time()
        pauses, self._pauses = self._pauses, {}
        for pause in pauses:
            if not pause.expired():
                pause.reschedule(now)

    async def dial_once(self, member: Member) -> None:
        """Try once to link to a member. A failure is reported as an event."""
        self._report(await self.reach(member.id))

    async def identify(self, address: str) -> None:
        """Try once to learn who answers at one of the user's addresses, even if another peer has answered before."""
        link, _ = await self.race([address], None, heard=False)
        if link is not None:
            self._note_answer(address, link.remote)

    def _report(self, errors: dict[str, P2pflError]) -> None:
        for address, error in errors.items():
            self._node.emit(PeerUnreached.because(address, error, math.inf))

    async def reach(self, peer_id: str) -> dict[str, P2pflError]:
        """Try once to link to a peer, at its addresses and through relays. Gives the errors by address."""
        member = self._node.members.get(peer_id)
        return (await self.race([*(member.addresses if member else ()), *self._node.relay.ways(peer_id)], peer_id))[1]

    async def race(
        self, addresses: Sequence[str], expect: str | None, *, heard: bool = True
    ) -> tuple[Link | None, dict[str, P2pflError]]:
        """Dial addresses until one works. Gives the first link, which the node has accepted, and the errors so far.

        Each attempt starts when another has failed, or after a short head start: D. Schinazi, T. Pauly, "Happy Eyeballs
        Version 2", RFC 8305. Slower attempts go on, so that a direct link still replaces a relayed one.
        """
        node, links, errors = self._node, list["Link"](), dict[str, P2pflError]()

        async def attempt(address: str) -> None:
            try:
                if expect is not None:
                    node.peer(expect).check_quarantine()
                links.append(await node.relay.dial(address, expect, heard=heard))
            except (LinkError, ConfigError) as error:  # a peer may have passed on a malformed address
                errors[address] = error
            else:
                node.accept(links[-1])

        waiting, running = list(addresses), set[asyncio.Task[None]]()
        if len(waiting) == 1:  # the usual case needs no task
            await attempt(waiting.pop())
        try:
            while (waiting or running) and not links and not self._over:
                if waiting:
                    running.add(task := asyncio.create_task(attempt(waiting.pop(0))))
                    self._attempts[task] = None
                    task.add_done_callback(self._attempts.pop)
                patience = _HEAD_START_SECONDS if waiting else None
                _, running = await asyncio.wait(running, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in () if links else running:
                task.cancel()
        return next(iter(links), None), errors

    @property
    def has_addresses(self) -> bool:
        """Whether any address is wanted."""
        return bool(self._addresses)

    def pause(self, paused: bool) -> None:
        """Stop dialling for now, or dial the wanted addresses again. Links stay; wanted peers are forgotten."""
        if paused is self._paused:
            return
        self._paused = paused
        self.revisions += 1
        for task in self._tasks.values():
            task.cancel()
        self._tasks = {}
        for address, heard in self._addresses.items():
            self.want_address(address, heard=heard)

    def drop(self, peer_id: str) -> None:
        """Stop dialling a peer, until it is wanted again."""
        if (task := self._tasks.pop(peer_id, None)) is not None:
            self.revisions += 1
            task.cancel()

    @property
    def wanted(self) -> set[str]:
        """The addresses and the ids of the peers to which links are kept."""
        return {*self._addresses, *self._tasks, *self._suspended}

    def release(self, keys: Iterable[str]) -> None:
        """Want these addresses and peers no longer. Their links stay."""
        for key in keys:
            self.drop(key)
            self._addresses.pop(key, None)
            self._owners.pop(key, None)
            self.elsewhere.discard(key)

    def suspend(self, keys: Collection[str]) -> None:
        """Dial none of these addresses and peers, even if they are wanted, until a call without them."""
        resumed = [address for address in self._suspended if address in self._addresses and address not in keys]
        self._suspended = keys
        self.revisions += 1
        for key in keys:
            self.drop(key)
        for address in resumed:
            self.want_address(address, heard=self._addresses[address])

    def cancel(self) -> Collection[asyncio.Task[None]]:
        """Stop dialling. Gives the cancelled tasks."""
        self._over = True
        tasks, self._tasks = [*self._tasks.values(), *self._attempts], {}
        for task in tasks:
            task.cancel()
        return tasks

    def _want(self, key: str, addresses: Callable[[], tuple[str, ...]], peer_id: str | None, *, heard: bool) -> None:
        if key in self._suspended:
            return
        if key not in self._tasks and not self._over and not self._paused:  # handlers run on while the node stops
            self._tasks[key] = asyncio.get_running_loop().create_task(
                self._keep(addresses, peer_id, heard=heard), name=f"dial {key}"
            )

    async def _keep(self, addresses: Callable[[], tuple[str, ...]], peer_id: str | None, *, heard: bool) -> None:
        settings = self._node.settings
        backoff = Backoff(settings.backoff_first_seconds, settings.backoff_most_seconds, self._rng)
        given = peer_id is None  # the user gave the address; the peer was not known
        if peer_id is not None and self._yields(peer_id, addresses()):
            # the node with the smaller id dials first; this one dials only if that fails
            await asyncio.sleep(settings.yield_dial_seconds)
        turn = 0
        while True:
            if peer_id is not None and self._node.peer(peer_id).connected and await self._lost(peer_id, backoff, turn):
                continue
            while (owner := peer_id or self._owners.get(addresses()[0])) and self._node.peer(owner).removed:
                await self._node.change()  # the removal may be taken back
            choice = addresses() if peer_id is None else (*addresses(), *self._ways(peer_id))
            # A node that said goodbye may be replaced by another one at the same address, with another identity.
            expect = None if peer_id is None or (given and self._node.peer(peer_id).has_left) else peer_id
            link, errors = await self.race(choice, expect, heard=heard)
            if given:
                self._note_run(choice[0], is_elsewhere=isinstance(errors.get(choice[0]), InOtherRun))
            if link is None:
                if math.isinf(pause := self._failed(errors, expect, backoff, turn)):
                    return
                await (self._pause(pause) if peer_id is None else asyncio.sleep(pause))
                turn += 1
                continue
            self._report(errors)
            peer_id, turn = link.remote, 0
            if given:
                self._note_answer(choice[0], peer_id)
            if not self._node.peer(peer_id).connected:
                await asyncio.sleep(backoff.next())  # the link was rejected after all

    def _note_run(self, address: str, *, is_elsewhere: bool) -> None:
        if is_elsewhere != (address in self.elsewhere):
            self.elsewhere ^= {address}
            self._node.notify_change()

    async def _pause(self, seconds: float) -> None:
        """Sleep, unless `hurry` is called."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as pause:
                self._pauses[pause] = None
                try:
                    await asyncio.sleep(seconds)
                finally:
                    self._pauses.pop(pause, None)

    def _failed(self, errors: dict[str, P2pflError], peer_id: str | None, backoff: Backoff, turn: int) -> float:
        """Report one of the errors, each in its turn. Gives the pause; infinite for this node's own address."""
        if not errors:  # there was no address to dial
            return backoff.next()
        address, error = [*errors.items()][turn % len(errors)]
        if peer_id is None and isinstance(error, LinkToSelf):
            (self.twins if error.is_twin else self.own).add(address)
            self._node.notify_change()
            if not error.is_twin and len(self._addresses) > 1:  # as expected in a list that all hosts share
                return math.inf
            pause = math.inf
        elif peer_id is None:
            pause = backoff.next()
        else:
            pause = max(backoff.next(), self._node.peer(peer_id).quarantine_seconds)
        if not (backoff.quiet and isinstance(error, PeerUnreachable)):
            self._node.emit(PeerUnreached.because(address, error, pause))
        return pause

    def _yields(self, peer_id: str, addresses: Collection[str]) -> bool:
        """Whether the peer should dial first: the end that has no address of its own, or else the smaller id."""
        if bool(addresses) != bool(self._node.members.own.addresses):
            return not addresses
        return peer_id < self._node.id

    def _ways(self, peer_id: str) -> Collection[str]:
        """Relayed addresses of a peer. None while there is a link that need not be renewed yet."""
        peer = self._node.peer(peer_id)
        linked = peer.connected and peer.renew_at > asyncio.get_running_loop().time()
        return () if linked else self._node.relay.ways(peer_id)

    async def _lost(self, peer_id: str, backoff: Backoff, failures: int) -> bool:
        """Wait until the peer is lost, and then for a random time, because all nodes that lost it would dial at once.

        A peer that said goodbye closed its port before that, and needs time to open it again. So the pause has a
        minimum then.

        False: the peer is still linked, and it is time to renew the link, or to try a direct one instead of a relayed
        one. The old link stays in use until nothing is open on it.
        """
        loop, peer = asyncio.get_running_loop(), self._node.peer(peer_id)
        since = loop.time()
        while peer.connected:
            again_at = min(peer.renew_at, self._straight_at(peer, since, failures))
            if again_at <= loop.time():
                return False
            with suppress(TimeoutError):
                async with asyncio.timeout_at(again_at if math.isfinite(again_at) else None):
                    await peer.gone()
        settings = self._node.settings
        first = settings.quick_redials > 0 and not backoff.was_reset
        if first or loop.time() - since > min(settings.steady_seconds, settings.backoff_most_seconds):
            # only now, so that a peer that accepts links and ends them at once is not dialled all the time
            backoff.reset(0 if peer.lost_at is None else settings.quick_redials)
        least = settings.backoff_first_seconds if peer.lost_at is None else 0.0
        await asyncio.sleep(least + backoff.next())
        return True

    def _straight_at(self, peer: Peer, since: float, failures: int) -> float:
        """The time to try a direct link to a peer that was linked through a relay at `since`."""
        pause = min(_FIRST_DIRECT_SECONDS * 4.0 ** min(failures, 10), self._node.settings.direct_seconds)
        return since + pause if peer.connection().link.relay else math.inf
