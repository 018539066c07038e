"""The membership table: the addresses and the seat of each node. Every node has a copy and gossips it.

Each node signs its own record and raises its version. Other nodes pass records on, but cannot change or forge them. So
a node that was given one address learns all others.

A seat belongs to the node that has the hub's grant for it. Programs that pass `seat` themselves have no
hub; their nodes claim seats. The first claim counts, and a claim from the node itself counts for more than one
that others passed on. A seat that is `reserved` for a node can be claimed by no other.

In an open course among peers, the table is `open`: records are not passed on, and the overlay keeps it small.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pfl.errors import RemoteProtocolError
from p2pfl.node.credentials.records import MAX_ADDRESSES, MAX_CHARACTERS, MAX_RECORDS, Grant, Member, Roster
from p2pfl.node.events import ClockWrong
from p2pfl.node.peer import Peer

if TYPE_CHECKING:
    from p2pfl.crypto.signing import Signer

__all__ = ["MAX_CHARACTERS", "MAX_RECORDS", "Grant", "Member", "Membership", "Roster", "Spread"]

_MAX_MEMBERS = 10_000
_MAX_FROM_ONE = 2_500  # members that one peer can add, so that others have room, too

_WARN_SECONDS = 120.0  # a clock that is further ahead than this is reported
_MAX_AHEAD_SECONDS = 86_400.0
"""Records from further in the future are rejected.

A host with a wrong time zone, up to 14 hours off, can take part. Nodes sign their own records, so the high version of
one blocks no other.
"""
_RETRY_SECONDS = 10.0  # for such records, since nothing announces that this host's clock was set

Spread = Callable[[Collection[str], "Peer | None"], None]
"""Passes the records of these ids on to all peers except one."""


class Membership:
    """The membership table of one node, and the role that keeps it up to date."""

    is_shared = False
    """Whether other nodes write to this table too, so that it may change without a word to its node."""

    def __init__(self, own: Member, *, restarted: bool = True) -> None:
        """`restarted`: give the record a new version, because peers may know one from before the restart."""
        self._own_id = own.id
        self._signer: Signer | None = None
        self._table: dict[str, Member] = {}
        self._by_seat: dict[int, str] = {}
        self._sat: dict[str, int] = {}  # former seats of nodes that were restarted and have not announced a seat yet
        self._first_hand: set[str] = set()  # nodes that sent their record themselves, over a link
        self._near: set[str] = set()  # nodes on this host, whose loopback addresses are valid here
        self._clocks_told: set[str] = set()  # nodes whose wrong clocks were reported
        self._early: dict[str, dict[str, Member]] = {}  # records from the future, by their sender's id and their own
        self._heard_from: Counter[str] = Counter()  # the number of other nodes that each peer has told us about
        self._changed: Callable[[], None] = lambda: None
        self._spread: Spread = lambda ids, source: None
        self.given_up: Callable[[int], bool] = lambda seat: False
        """Whether a seat is known to stay empty. A simulated world knows this, or an operator says so."""
        self.address_of: Callable[[str], str] = lambda peer_id: ""
        """Gives the address by which people know a node; see naming.py. A node on a host enters its own function."""
        self.name_of_seat: Callable[[int], str] = lambda seat: f"seat {seat}"
        """Stands for a node whose name and address are unknown. A script's course enters its own function."""
        self.index_of: Callable[[str], int | None] = lambda peer_id: None
        """Gives `Peer.index`. A group enters its own function."""
        self.on_roster: Callable[[Roster, Peer], None] = lambda roster, peer: None
        """Gets each roster after its records are entered. The node enters its own function."""
        self.is_open = False
        """Whether the table holds only a part of all nodes; see `open`."""
        self.reserved: dict[int, str] = {}
        """The only id that may have each of these seats; see `reserve`."""
        self._enter(replace(own, version=time.time_ns()) if restarted else own)

    def bind(self, changed: Callable[[], None], spread: Spread) -> None:
        """Called by the node: `changed` is called after each change, `spread` passes records on to the peers."""
        self._changed, self._spread = changed, spread

    def authenticate(self, signer: Signer | None) -> None:
        """Called by the node: sign this node's record from now on, and accept only signed records.

        None: the transport's ids prove nothing, so records are accepted without a signature.
        """
        self._signer = signer
        self._enter(self._signed(self.own))

    def open(self) -> None:
        """Send only this node's own record from now on, and let nodes claim their seats. There is no way back."""
        self.is_open = True
        self._reseat()

    def reserve(self, holders: Mapping[int, str]) -> None:
        """Keep these seats for these ids, also while their nodes are away."""
        if not holders.items() <= self.reserved.items():
            self.reserved.update(holders)
            self._reseat()
            self._changed()

    def forget(self, peer_ids: Iterable[str]) -> None:
        """Remove the records of these nodes, and all that was noted about them."""
        for peer_id in peer_ids:
            member = self._table.pop(peer_id)
            for noted in (self._near, self._first_hand, self._clocks_told):
                noted.discard(peer_id)
            self._sat.pop(peer_id, None)
            if self._sits(member):
                del self._by_seat[member.seat]  # type: ignore[arg-type]  # a seated node has a seat

    def prefer(self, peer_id: str) -> None:
        """Give a node the seat that it claims, also if another peer has claimed it before."""
        member = self._table[peer_id]
        if member.seat is not None and member.seat != self.own.seat and self._is_with_us(member):
            self._by_seat[member.seat] = peer_id
            self._changed()

    def _signed(self, own: Member) -> Member:
        return own if self._signer is None else own.signed(self._signer)

    @property
    def own(self) -> Member:
        """This node's own record."""
        return self._table[self._own_id]

    def get(self, peer_id: str) -> Member | None:
        """The record of a node, if it is known."""
        return self._table.get(peer_id)

    def at(self, seat: int) -> Member | None:
        """The record of the node in this seat, if it is known."""
        peer_id = self._by_seat.get(seat)
        return None if peer_id is None else self._table[peer_id]

    def last_at(self, seat: int) -> Member | None:
        """The record of the node in this seat, or of the last one there if it was restarted and has no seat yet."""
        sat = (self._table[peer_id] for peer_id, former in self._sat.items() if former == seat)
        return self.at(seat) or next(sat, None)

    def former_seat(self, peer_id: str) -> int | None:
        """The last seat of a node that was restarted and has no seat yet."""
        return self._sat.get(peer_id)

    def seat_of(self, peer_id: str) -> int | None:
        """The seat of a node. A claim to a seat that belongs to another node does not count."""
        member = self._table.get(peer_id)
        seat = None if member is None else member.seat
        return seat if seat is not None and self._by_seat.get(seat) == peer_id else None

    def is_near(self, peer_id: str) -> bool:
        """Whether a node runs on this host, according to the nodes on this host."""
        return peer_id == self._own_id or peer_id in self._near

    def on_call(self, seat: int) -> bool:
        """Whether the node in this seat is started on demand, when it is dialled. It needs no link to take part."""
        return False

    def would_wake(self, seat: int) -> bool:
        """Whether the node in this seat would start if it were dialled now. It may be unavailable."""
        return self.on_call(seat)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._table.values())

    def __len__(self) -> int:
        return len(self._table)

    def learn(self, members: Iterable[Member], source: str = "") -> list[Member]:
        """Add records. Gives those to pass on: new records, and this node's own if peers know an outdated one.

        `source`: the id of the peer that sent the records. Its own record counts for more than those of others: there
        is always room for it, and it gets its seat unless another node has claimed this seat itself. Forged records are
        skipped.
        """
        return self._learn(members, source)[0]

    def _learn(self, members: Iterable[Member], source: str) -> tuple[list[Member], list[Member]]:
        """See `learn`. Gives the forged records as well."""
        new, forged, latest = list[Member](), list[Member](), _latest_version()
        for member in members:
            if member.version > latest:
                continue
            is_own = member.id == self._own_id
            if is_own and (member.version < self.own.version or member == self.own):
                continue
            if is_own or self._is_news(member, source):
                if not self._is_genuine(member):
                    forged.append(member)
                    continue
                new.append(self._signed(replace(self.own, version=member.version + 1)) if is_own else member)
                self._enter(new[-1])
            if member.id == source and self._table.get(source) == member:
                self._believe(member)
        if new:
            self._changed()
        return new, forged

    def _is_genuine(self, member: Member) -> bool:
        """Whether a record has the required signatures. Only new records are checked, so each is verified once."""
        return self._signer is None or member.is_genuine(self._signer.verifies)

    def _is_news(self, member: Member, source: str) -> bool:
        known = self._table.get(member.id)
        if known is not None:
            # preset without a signature, so it cannot be passed on
            bare = self._signer is not None and not known.signature
            return member.version > known.version or (bare and member.version == known.version)
        if member.id == source:
            return len(self._table) < _MAX_MEMBERS or self._make_room()
        if len(self._table) >= _MAX_MEMBERS or self._heard_from[source] >= _MAX_FROM_ONE:
            return False
        if not self.is_open:  # an open table is emptied again and again
            self._heard_from[source] += 1
        return True

    def _make_room(self) -> bool:
        """Remove a node that never sent its record itself. False: there is none."""
        hearsay = (peer_id for peer_id in self._table if peer_id not in self._first_hand and peer_id != self._own_id)
        forgotten = next(hearsay, None)
        if forgotten is None:
            return False
        self.forget((forgotten,))
        return True

    def _believe(self, member: Member) -> None:
        """Note that a node sent its record itself. It gets its seat from a node that did not."""
        self._first_hand.add(member.id)
        if member.seat is None or self.own.grant is not None or not self._is_with_us(member):
            return
        holder = self._by_seat.get(member.seat)
        if holder not in (member.id, self._own_id) and holder not in self._first_hand:
            self._by_seat[member.seat] = member.id
            self._changed()

    async def announce(
        self,
        *,
        addresses: tuple[str, ...] | None = None,
        seat: int | None = None,
        run: str | None = None,
        grant: Grant | None = None,
    ) -> None:
        """Change this node's own record, and send it to all peers.

        `grant`: proves this node's seat in the run. From then on, a seat belongs only to a node with a grant of that
        hub.
        """
        own = self.own
        changed = replace(
            own,
            addresses=own.addresses if addresses is None else addresses[:MAX_ADDRESSES],
            seat=own.seat if seat is None else seat,
            version=own.version + 1,
            run=own.run if run is None else run,
            grant=own.grant if seat is None and run is None else grant,
        )
        self._publish(changed)

    def leave_run(self) -> None:
        """Give up this node's seat and run, and tell all peers. The node can then take part in another run."""
        self.reserved.clear()
        self.index_of = lambda peer_id: None
        self._publish(replace(self.own, seat=None, run="", grant=None, version=self.own.version + 1))

    def move(self, addresses: tuple[str, ...]) -> None:
        """Change this node's addresses; see `announce`."""
        self._publish(replace(self.own, addresses=addresses[:MAX_ADDRESSES], version=self.own.version + 1))

    def _publish(self, own: Member) -> None:
        self._enter(self._signed(own))
        self._changed()
        self._spread((own.id,), None)

    def meet(self, peer: Peer) -> None:
        """Called by the node for each new link, before the greeting. Only a LazyMembership needs to know."""

    def greeting(self) -> Collection[str]:
        """The ids whose records a newly linked peer is sent: all that are signed, if signatures are required."""
        if self.is_open:
            return (self._own_id,)
        return tuple(peer_id for peer_id, member in self._table.items() if self._signer is None or member.signature)

    @Roster.handler
    def heard(self, roster: Roster, peer: Peer) -> None:
        """Handle the records that a peer sends, at once, because its next message may depend on the seats in them.

        Raises RemoteProtocolError for forged records, because every node checks records before it passes them on.
        """
        self._compare_clocks(roster.members, peer)
        self._keep_early(roster.members, peer)
        forged = self._take_roster(roster, peer)
        self.on_roster(roster, peer)
        if forged:
            raise RemoteProtocolError(f"the record of {forged[0].id[:10]} has a wrong signature or seat grant")

    def _take_roster(self, roster: Roster, peer: Peer) -> list[Member]:
        """Enter the records, and pass the new ones on. Gives the forged ones."""
        news, forged = self._learn(roster.members, peer.id)
        # a list, so that the order of the records does not depend on the hashes of their ids
        new = [*(member.id for member in news), *sorted(self._locate(roster, peer))]
        if self.is_open:
            new = [peer_id for peer_id in new if peer_id == self._own_id]
        if new:
            # a peer with an outdated record of this node gets the current one
            self._spread(new, None if self._own_id in new else peer)
        return forged

    def _keep_early(self, members: Iterable[Member], peer: Peer) -> None:
        """Keep a few of a peer's records from the future. The wrong clock may be ours, and none is sent twice."""
        latest = _latest_version()
        for member in members:
            if member.version <= latest:
                self._early.get(peer.id, {}).pop(member.id, None)  # its node has restarted with a better clock
                continue
            if peer.id not in self._early:
                self._early[peer.id] = {}
                peer.spawn(self._retry_early(peer))
            early = self._early[peer.id]
            if len(early) < MAX_RECORDS or member.id in (peer.id, self._own_id, *early):
                early[member.id] = member

    async def _retry_early(self, peer: Peer) -> None:
        early = self._early[peer.id]
        while early and peer.connected:  # a new link brings all records again
            latest = _latest_version()
            for member in [each for each in early.values() if each.version <= latest]:
                self._take_roster(Roster([early.pop(member.id)]), peer)
            await asyncio.sleep(_RETRY_SECONDS)
        del self._early[peer.id]

    def _locate(self, roster: Roster, peer: Peer) -> set[str]:
        """Note which nodes run on this host. Gives the new ones, so that other nodes on it learn of them as well."""
        if not peer.here:
            self._near.discard(peer.id)  # it runs on another host now
            return set()
        found = {peer_id for peer_id in (peer.id, *roster.near) if peer_id in self._table} - self._near
        self._near |= found
        if found:
            self._changed()  # their addresses can be dialled and stored now
        return found

    def _compare_clocks(self, members: Iterable[Member], peer: Peer) -> None:
        """Report each host whose clock is ahead, once. A record's version is the time at which its node started."""
        now = time.time_ns()
        for member in members:
            seconds = (member.version - now) / 1e9
            refused = seconds > _MAX_AHEAD_SECONDS
            if not refused and (seconds < _WARN_SECONDS or member.id != peer.id):
                continue
            if member.id not in self._clocks_told and peer.line_ending() is not None:
                self._clocks_told.add(member.id)
                peer.node.emit(ClockWrong(member.id, seconds, refused))

    def _enter(self, member: Member) -> None:
        known = self._table.get(member.id)
        self._table[member.id] = member
        if member.seat is not None:
            self._sat.pop(member.id, None)
        moved = known is not None and _place(known) != _place(member)
        if known is not None and moved and self._sits(known):
            assert known.seat is not None, "a seated node has a seat"
            del self._by_seat[known.seat]
            if member.seat is None:
                self._sat[member.id] = known.seat
        self._seat(member)
        if member.id == self._own_id and known is not None and _place(known)[1:] != _place(member)[1:]:
            self._reseat()

    def _reseat(self) -> None:
        self._by_seat.clear()
        for member in sorted(self._table.values(), key=self._credit, reverse=True):
            self._seat(member)

    def _seat(self, member: Member) -> None:
        if member.seat is None or not self._is_with_us(member):
            return
        holder = self._by_seat.setdefault(member.seat, member.id)
        if holder != member.id and self._supersedes(member, self._table[holder]):
            self._by_seat[member.seat] = member.id

    def _supersedes(self, member: Member, holder: Member) -> bool:
        """Whether the hub gave the seat of `holder` to `member` later. A claimed seat is never taken over."""
        if self.is_open or self.own.grant is None or member.grant is None or holder.grant is None:
            return False
        return member.grant.number > holder.grant.number

    def _is_with_us(self, member: Member) -> bool:
        """Whether a node is in this node's run, with a seat from the same hub if there is one.

        Without a hub, a node that names no run belongs to every run. While this node has no run, all nodes belong
        to it.
        """
        own = self._table[self._own_id]
        if member.seat is not None and self.reserved.get(member.seat, member.id) != member.id:
            return False
        if self.is_open:
            return own.run == member.run
        if own.grant is not None:
            return own.run == member.run and member.grant is not None and member.grant.registrar == own.grant.registrar
        return "" in (own.run, member.run) or own.run == member.run

    def _credit(self, member: Member) -> tuple[bool, bool]:
        """Priority among nodes that claim the same seat."""
        return member.id == self._own_id, member.id in self._first_hand

    def _sits(self, member: Member) -> bool:
        return member.seat is not None and self._by_seat.get(member.seat) == member.id


def _latest_version() -> int:
    return time.time_ns() + int(_MAX_AHEAD_SECONDS * 1e9)


def _place(member: Member) -> tuple[int | None, str, Grant | None]:
    return member.seat, member.run, member.grant
