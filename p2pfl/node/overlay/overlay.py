"""The role that keeps a node's neighbours in an open course.

A node has about `degree` neighbours, and a reserve of other nodes from which it replaces lost ones: J. Leitão, J.
Pereira, L. Rodrigues, "HyParView: A Membership Protocol for Reliable Gossip-Based Broadcast", DSN 2007. In every other
round, it swaps a few records with a neighbour, and sometimes it gives up its oldest link. So the graph stays random: S.
Voulgaris, D. Gavidia, M. van Steen, "CYCLON: Inexpensive Membership Management for Unstructured P2P Overlays", 2005.

Deviations: rounds set the pace, so that the cost per round is the same on any network. A newcomer asks the nodes of its
contact's sample itself. A full node refuses instead of evicting a neighbour. A link is given up only when neither end
uses it, so that an exchange of models is never half done.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from random import Random

from p2pfl.errors import LinkError, RemoteError, RemoteProtocolError, RemoteUnready
from p2pfl.node.credentials.records import MAX_RECORDS, Roster
from p2pfl.node.node import Node
from p2pfl.node.overlay.events import NeighboursChanged
from p2pfl.node.overlay.messages import PeerSample, SeatShared, Shuffle, Shuffled, Unlink, Unlinked, Wish
from p2pfl.node.overlay.reserve import Reserve
from p2pfl.node.peer import Peer
from p2pfl.wire.codec import MismatchError

__all__ = ["Overlay"]

_SPARE = 2  # links above the degree that a node accepts, so that others can reach theirs
_SWAPPED = 2  # records of neighbours in a usual shuffle, and as many of the reserve
_OLDEST = 12  # turns after which a record is no longer passed on, so that those of dead nodes die out
_RENEWED = 0.05  # the share of rounds in which a node gives up a link
_YOUNG_TURNS = 6  # a newcomer gives up links more often, since its first neighbours know each other
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.25, 8.0  # between turns, while no round ends
_PATIENCE_SECONDS = 15.0  # to dial a node and get its answer
_GATHER_SECONDS = 1.0  # for further links after the first one


class Overlay:
    """Keeps about `degree` links. The course begins once `least` nodes know of each other."""

    def __init__(self, degree: int, least: int = 2, seed: int = 0) -> None:
        self.degree = degree
        self.seats: tuple[int, ...] = ()
        """The seats of the present neighbours, in ascending order."""
        self.begun = False
        """Whether this node knows that the course has begun."""
        self.forgotten: Callable[[int], None] = lambda seat: None
        """Is called with the seat of a former neighbour, once its link has ended."""
        self._least = least
        self._rng = Random(seed)
        self._reserve = Reserve(max(4 * degree, least), 2 * degree, self._rng)
        self._neighbors: dict[Peer, int] = {}  # with their seats, oldest first
        self._parting: set[Peer] = set()  # given up by this node, which has not told them yet
        self._watched: set[Peer] = set()  # present and former neighbours whose links are open
        self._waiting: set[Peer] = set()  # neighbours that were not told that the course has begun
        self._busy: set[str] = set()  # nodes with an open request of this role
        self._asked: set[str] = set()  # in this turn
        self._holds: Counter[int] = Counter()
        self._turns = 0
        self._turn_due = self._told_of_twin = False
        self._wake = asyncio.Event()
        self._node: Node | None = None

    # -- for the role that trains ----------------------------------------------------------------------------------

    async def join(self, node: Node, *, begun: bool = False) -> None:
        """Start with the node's present links as contacts. Returns once it has neighbours and the course has begun.

        `begun`: the node resumes a run. It then waits only briefly, because all others may be gone.
        """
        self._node, self.begun = node, begun
        node.members.open()
        for member in node.members:
            self._note(member.id)
        node.spawn(self._keep(node))
        node.spawn(self._greet(node))
        with node.waiting(f"{self._least} nodes, with which the course begins"):
            while not begun and not (self._neighbors and (self.begun or self._known >= self._least)):
                await node.change()
        self.begun, self._reserve.size = True, 4 * self.degree
        node.spawn(self._announce(node))
        with suppress(TimeoutError):
            async with asyncio.timeout(_GATHER_SECONDS):
                while len(self._neighbors) < self.degree and (self._busy or self._candidates() or not self._neighbors):
                    await node.change()

    def turn(self) -> None:
        """Do the upkeep of one round, in the background."""
        self._turn_due = True
        self._wake.set()

    @contextmanager
    def holding(self, seats: Collection[int]) -> Iterator[None]:
        """Keep the links to these neighbours open during the block, even if they are given up meanwhile."""
        self._holds.update(seats)
        try:
            yield
        finally:
            self._holds -= Counter(seats)
            if self._node is not None and len(self._watched) > len(self._neighbors):
                self._node.notify_change()

    def expects(self, seat: int) -> bool:
        """Whether the node in this seat counts this one as its neighbour, as far as is known here."""
        return seat in self.seats or any(peer.seat == seat for peer in self._parting)

    def seat_of(self, peer: Peer) -> int:
        """The seat of a message's sender, which may have been a neighbour until a moment ago.

        A peer that takes this node for its neighbour by mistake, as after a restart, is told. Raises
        RemoteProtocolError for a peer without a seat in this run. That is a violation only if its own record says so:
        this node forgets records, two honest nodes may claim one seat, and a restart may overtake a message.
        """
        if (seat := peer.seat) is None:
            has_restarted = peer.node.members.former_seat(peer.id) is not None
            if has_restarted or peer.node.members.get(peer.id) is None or _takes_part(peer.node, peer.id):
                raise MismatchError(f"the seat of {peer.label} is not known here")
            raise RemoteProtocolError(f"{peer.label} has no seat in this run, so it may not send this")
        if peer not in self._watched and peer.id not in self._busy:
            self._watch(peer, seat)
            self._give_up(peer)
        return seat

    # -- upkeep ----------------------------------------------------------------------------------------------------

    @property
    def _known(self) -> int:
        return 1 + len(self._neighbors) + len(self._reserve.sample)

    @property
    def _is_large(self) -> bool:
        """Whether links are ever given up. A small course needs none of that, and could fall apart by it."""
        return len(self._reserve.sample) >= self.degree

    async def _keep(self, node: Node) -> None:
        pause = _FIRST_PAUSE_SECONDS
        while True:
            self._refill(node)
            self._wake.clear()
            try:
                async with asyncio.timeout(pause):
                    await self._wake.wait()
                pause = _LONGEST_PAUSE_SECONDS if self._turn_due else _FIRST_PAUSE_SECONDS
            except TimeoutError:
                pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
                if not self.begun:
                    self._renew()
                self._take_turn(node)
            if self._turn_due:
                self._turn_due = False
                self._renew()
                self._take_turn(node)

    async def _announce(self, node: Node) -> None:
        """Tell the neighbours at once that the course has begun, because they may be waiting for that."""
        with suppress(LinkError):  # the node has stopped
            while self._waiting:
                self._waiting = {peer for peer in self._waiting if peer in self._neighbors or peer.id in self._busy}
                for peer in [peer for peer in self._neighbors if peer in self._waiting and peer.id not in self._busy]:
                    self._ask(node, peer.id)
                await node.change()

    async def _greet(self, node: Node) -> None:
        """Let the node dial its contacts until it has found one and has neighbours, and again if it loses them all.

        A contact is asked until it answers, even if the node has enough neighbours: they may all be newcomers.
        """
        met: set[str] = set()
        with suppress(LinkError):  # the node has stopped
            while True:
                looked, contacts = node.changes, node.dialler.answered.values()
                for peer in [peer for peer in node.peers if peer not in self._watched and _takes_part(node, peer.id)]:
                    if peer.id in contacts and peer.id not in met:
                        met.add(peer.id)
                        self._reserve.lose(peer.id, asyncio.get_running_loop().time())
                    if self._note(peer.id):
                        self._wake.set()
                met.update(peer.id for peer in self._neighbors if peer.id in contacts)
                node.dialler.pause(settled := bool(self._neighbors) and (bool(met) or not node.dialler.has_addresses))
                await (next(iter(self._neighbors)).gone() if settled else node.change(looked))
                await asyncio.sleep(0)  # lets `_mourn` go first

    def _take_turn(self, node: Node) -> None:
        """Swap records with a neighbour if it is time, look for a lost one, and forget all other nodes."""
        self._asked.clear()
        self._reserve.turn += 1
        idle = [peer.id for peer in self._neighbors if peer.id not in self._busy]
        if idle and (self._reserve.turn % 2 or not self.begun):
            self._ask(node, self._rng.choice(idle))
        if (lost := self._reserve.retry(asyncio.get_running_loop().time(), self._busy)) is not None:
            self._ask(node, lost)
        self._tidy(node)

    def _tidy(self, node: Node) -> None:
        node.forget_all_but({*self._reserve, *self._busy})

    def _renew(self) -> None:
        """Give up the oldest link now and then."""
        self._turns += 1
        share = 0.5 if self._turns <= _YOUNG_TURNS else _RENEWED
        is_due = self._is_large and len(self._neighbors) >= self.degree and self._rng.random() < share
        if is_due and (oldest := next((peer for peer in self._neighbors if not _carries(peer)), None)):
            self._give_up(oldest)

    def _candidates(self) -> list[str]:
        """The nodes to ask now. A node asks only so many in a turn, because all may be full."""
        asking = len(self._busy.difference(peer.id for peer in self._neighbors))
        count = min(self.degree - len(self._neighbors) - asking, 3 * self.degree - len(self._asked))
        if count <= 0:
            return []
        return self._reserve.draw(count, {*self._asked, *self._busy, *(peer.id for peer in self._watched)})

    def _refill(self, node: Node) -> None:
        for peer_id in self._candidates():
            self._ask(node, peer_id)

    def _note(self, peer_id: str, age: int = 0) -> bool:
        """Add a node to the reserve if it takes part in this run. Returns whether it is new there."""
        node = self._node
        assert node is not None, "the overlay has started"
        if not _takes_part(node, peer_id) or any(peer.id == peer_id for peer in self._neighbors):
            return False
        is_new = peer_id not in self._reserve.sample
        self._reserve.add(peer_id, age)
        return is_new

    # -- asking ----------------------------------------------------------------------------------------------------

    def _ask(self, node: Node, peer_id: str) -> None:
        self._busy.add(peer_id)
        self._asked.add(peer_id)
        node.spawn(self._shuffle(node, node.peer(peer_id)))

    async def _shuffle(self, node: Node, peer: Peer) -> None:
        """Swap records with a node. If it is no neighbour, ask it to become one."""
        wish = Wish.SAMPLE if peer in self._neighbors else Wish.LINK if self._neighbors else Wish.FIRST_LINK
        dialled = not peer.connected
        try:
            async with asyncio.timeout(_PATIENCE_SECONDS):
                if dialled:
                    await node.dialler.reach(peer.id)
                    peer = node.peer(peer.id)  # it may have come, gone and been forgotten meanwhile
                answer = await peer.ask(Shuffle(self._sample(peer, wish), wish))
            self._learn(answer.sample, peer)
            self._settle(peer, wish, answer)
        except (LinkError, RemoteError, RemoteProtocolError, TimeoutError) as error:
            if not isinstance(error, RemoteUnready):
                self._reserve.drop(peer.id)
        finally:
            self._busy.discard(peer.id)
            if len(self._neighbors) < self.degree:
                self._wake.set()
            if len(self._neighbors) < self.degree or self._waiting:
                node.notify_change()
        if peer not in self._watched and (dialled or self._neighbors) and not _carries(peer):
            await node.dismiss([peer])
        elif peer not in self._watched:  # a newcomer keeps its only contact
            self._reserve.lose(peer.id, asyncio.get_running_loop().time())

    def _settle(self, peer: Peer, wish: Wish, answer: Shuffled) -> None:
        """Act on a node's answer."""
        if wish is Wish.SAMPLE:
            crowded = self._is_large and min(len(self._neighbors), answer.sample.links) > self.degree
            if peer in self._neighbors and ((crowded and not _carries(peer)) or not answer.linked):
                self._give_up(peer)
        elif answer.linked and not self._admit(peer) and peer.seat is not None:
            self._watch(peer, peer.seat)
            self._give_up(peer)

    def _sample(self, peer: Peer, wish: Wish) -> PeerSample:
        """This node's record and a few others. A node that looks for neighbours gets more."""
        members = peer.node.members
        (self._waiting.discard if self.begun else self._waiting.add)(peer)
        count = (MAX_RECORDS - 1) // 2 if wish is Wish.FIRST_LINK or not self.begun else _SWAPPED
        others = [each.id for each in self._neighbors if each is not peer]
        known = self._reserve.draw(count, (peer.id,), _OLDEST if self.begun else math.inf)
        ids = [*self._rng.sample(others, min(count, len(others))), *known]
        records = [members.own, *(member for each in ids if (member := members.get(each)) is not None)]
        near = [member.id for member in records if members.is_near(member.id)] if peer.here else []
        return PeerSample(
            records, [self._reserve.age(member.id) for member in records], near, len(self._neighbors), self.begun
        )

    def _learn(self, sample: PeerSample, peer: Peer) -> None:
        """Add a peer's sample to the reserve. Raises RemoteProtocolError for forged records."""
        if not sample.members:  # the peer has not joined the course yet
            return
        node = peer.node
        node.members.heard(Roster(sample.members, sample.near), peer)
        for member, age in zip(sample.members, sample.ages, strict=True):
            self._note(member.id, age + (member.id != peer.id))
        if len(node.members) > 2 * self._reserve.size:
            self._tidy(node)
        if (record := node.members.get(peer.id)) is None or record.seat is None or not _takes_part(node, peer.id):
            return
        self._reserve.find(peer.id)
        if not self.begun:
            self.begun = sample.begun
            node.notify_change()
        if record.seat == node.seat and not self._told_of_twin:
            self._told_of_twin = True
            node.emit(SeatShared(peer.label, record.seat))
        elif peer.seat is None and not node.hears(record.seat):  # the node that had its seat is not here
            node.members.prefer(peer.id)

    # -- neighbours ------------------------------------------------------------------------------------------------

    def _admit(self, peer: Peer) -> bool:
        """Make a peer a neighbour. False if its seat is taken, or its link is about to end."""
        if peer in self._neighbors:
            return True
        if (seat := peer.seat) is None or seat in self.seats or not peer.connected or peer in self._watched:
            return False
        self._neighbors[peer] = seat
        self._reserve.drop(peer.id)
        self._watch(peer, seat)
        self._changed(peer.node)
        return True

    def _remove(self, peer: Peer) -> None:
        if self._neighbors.pop(peer, None) is not None:
            self._changed(peer.node)
            self._wake.set()

    def _changed(self, node: Node) -> None:
        self.seats = tuple(sorted(self._neighbors.values()))
        node.emit(NeighboursChanged(self.seats))
        node.notify_change()

    def _watch(self, peer: Peer, seat: int) -> None:
        if peer not in self._watched:
            self._watched.add(peer)
            peer.node.spawn(self._mourn(peer, seat))

    async def _mourn(self, peer: Peer, seat: int) -> None:
        """Wait for the end of a link. A neighbour that did not say goodbye may be found again."""
        await peer.gone()
        if peer in self._neighbors and peer.lost_at is not None:
            self._reserve.lose(peer.id, peer.lost_at)
        self._watched.discard(peer)
        self._parting.discard(peer)
        self._remove(peer)
        self.forgotten(seat)

    def _give_up(self, peer: Peer) -> None:
        self._parting.add(peer)
        self._remove(peer)
        self._note(peer.id)
        peer.node.spawn(self._unlink(peer))

    async def _unlink(self, peer: Peer) -> None:
        with suppress(LinkError, RemoteError, TimeoutError):
            await self._released(peer)
            self._parting.discard(peer)
            await peer.connection().link.drain()  # the request must not overtake a model
            async with asyncio.timeout(_PATIENCE_SECONDS):
                await peer.ask(Unlink())
        if peer in self._watched and peer not in self._neighbors:
            await peer.node.dismiss([peer])

    async def _released(self, peer: Peer) -> None:
        while peer.seat in self._holds and peer.connected:
            await peer.node.change()

    @Shuffle.handler
    async def shuffle(self, request: Shuffle, peer: Peer) -> Shuffled:
        if self._node is None:
            return Shuffled(PeerSample([], [], [], 0, begun=False), linked=False)
        self._learn(request.sample, peer)
        most = {Wish.SAMPLE: 0, Wish.LINK: self.degree + _SPARE, Wish.FIRST_LINK: 2 * self.degree}[request.wish]
        if len(self._neighbors) < most:
            self._admit(peer)
        if len(self._neighbors) < self.degree:
            self._wake.set()
        return Shuffled(self._sample(peer, request.wish), peer in self._neighbors)

    @Unlink.handler
    async def unlink(self, request: Unlink, peer: Peer) -> Unlinked:
        self._parting.discard(peer)
        self._remove(peer)
        peer.node.notify_change()
        await self._released(peer)
        return Unlinked()


def _takes_part(node: Node, peer_id: str) -> bool:
    """Whether another node claims a seat in this node's run."""
    member = node.members.get(peer_id)
    return member is not None and member.seat is not None and member.run == node.members.own.run and peer_id != node.id


def _carries(peer: Peer) -> bool:
    """Whether tunnels use the link to a peer. They would end with it."""
    relay = peer.node.relay
    return any(end == peer.id for end, _ in relay.ends) or any(peer in route.ends for route in relay.routes.values())
