"""Gives seats to nodes. In open gossip nobody does, and each node claims its own."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import chain, count
from typing import NamedTuple

from p2pfl.crypto.signing import Signer
from p2pfl.errors import ConfigError, JournalError, require
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.learn.training.per_seat import HostTrain, check_host_train
from p2pfl.node.events import Trouble
from p2pfl.node.membership import Grant, Membership
from p2pfl.node.overlay.seats import default_seat
from p2pfl.node.peer import Peer
from p2pfl.text import shell_word
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "Decline", "Join", "OwnSeat", "SeatAllocator", "SeatAnswer", "SiteDeclined", "claim_seat", "hub_seat",
    "store_holders", "stored_holders",
]  # fmt: skip

log = logging.getLogger("p2pfl.app")

_MAX_NAMED = 3
_MAX_SEAT = 2**31 - 1
_OPEN_SEATS = 1_000_000  # keeps the numbers of seats short
_MAX_QUOTED = 200  # characters of a peer
_SAVE_SECONDS = 5.0  # between two attempts, since no event tells of room on a disk
_LAST = "last"  # the key of the last grant's number among the seats


class OwnSeat(NamedTuple):
    """The seat of this host in a run, and the signed grant that proves it to others; see RunMark."""

    seat: int
    grant: Grant | None

    @property
    def hub(self) -> str:
        """The id of the node that gave the seat; empty if it is not signed."""
        return "" if self.grant is None else self.grant.registrar


def hub_seat(run: str, seat: int, signer: Signer | None) -> OwnSeat:
    """The seat that the hub of a new run gives to itself."""
    if signer is None:
        return OwnSeat(seat, None)
    return OwnSeat(seat, Grant.signed(signer, _next_number(), run=run, seat=seat, holder=signer.peer_id))


def claim_seat(run: str, peer_id: str, wanted: int | None, taken: Collection[int | None] = ()) -> OwnSeat:
    """The seat of a new node: the one that its user wants, or one that follows from its id. Raises ConfigError."""
    if wanted is None:
        return OwnSeat(default_seat(run, peer_id), None)
    require(0 <= wanted <= _MAX_SEAT, f"--seat is {wanted}; it must lie in 0 to {_MAX_SEAT}")
    mend = "choose another one, or omit --seat"
    require(wanted not in taken, f"--seat is {wanted}, which a linked node has already; {mend}")
    return OwnSeat(wanted, None)


async def store_holders(journal: Journal, holders: Mapping[int, str], last: int = 0) -> None:
    """Store the ids that have seats, for the SeatAllocator of a restart. `last`: the number of the last grant."""
    await journal.keep(JournalEntry.SEATS, {**{str(seat): holder for seat, holder in holders.items()}, _LAST: last})


def stored_holders(journal: Journal) -> dict[int, str]:
    """The ids that `store_holders` has stored, by seat."""
    kept = journal.kept(JournalEntry.SEATS) or {}
    return {int(seat): str(holder) for seat, holder in kept.items() if seat != _LAST and holder}


class SeatAnswer(Message, tag="Seated", reveals=Reveals.NODE):
    """The answer to Join: a seat, or the reason for a refusal."""

    seat: int | None
    refusal: str = ""
    grant: Grant | None = None
    """Proves the seat to all other nodes. None if seats are not signed: between nodes of one process, and in a stored
    run without grants."""
    was_taken: bool = False
    """Whether the seat has been given before. It may have voted then."""


class Join(Request[SeatAnswer], reveals=Reveals.NODE, task="give this node a seat"):
    """Give me a seat. `hash`: of the course as I have read it; `seat`: the seat that I want, if any."""

    hash: str
    name: str
    seat: int | None
    train: dict[str, int | float] = field(default_factory=dict)
    """The values of [train] that I set for myself; see course.hosts_may_set."""


class Declined(Message, reveals=Reveals.NOTHING):
    """The answer to Decline."""


class Decline(Request[Declined], reveals=Reveals.REFUSAL):
    """This site does not take part, because the course breaks these rules of its policy."""

    rules: tuple[str, ...]
    frees_seat: bool


@dataclass(frozen=True, slots=True)
class SiteDeclined(Trouble):
    """A site has refused the course, because of these rules of its policy."""

    peer: str
    rules: str

    def __str__(self) -> str:
        return f"WARNING: {self.peer} refuses the course, which breaks these rules of its policy: {self.rules}"


@dataclass
class SeatAllocator:
    """Gives seats to nodes.

    A returning node gets its old seat, a member of the topology file its own, others a free one.

    The first node that uses a name keeps the seat of that name, unless the topology file gives the name to an id.
    """

    hash: str
    n: int
    own_seat: int
    named: Mapping[str, int]  # seats that the topology file gives to names
    members: Membership
    journal: Journal | None = None  # stores the seats, for a restart
    gone: tuple[str, ...] = ()  # first characters of the ids of nodes that lose their seats
    ids: Mapping[int, str] = field(default_factory=dict)  # peer ids that the topology file gives for seats
    run_name: str = ""
    signer: Signer | None = None  # None: seats are not signed
    linked: Callable[[str], bool] = lambda peer_id: False
    when_full: str = ""  # the advice for a node that finds no free seat, if the hub has no course file
    is_open: bool = False  # whether there are seats beyond `n`
    removed: Callable[[str], bool] = lambda peer_id: False  # such a node keeps its seat only until another needs it
    may_set: tuple[str, ...] = ()  # course.hosts_may_set
    record: Callable[[int, HostTrain], None] = lambda seat, own: None  # stores the settings of a seat's host
    listed: int = 0  # so many first seats belong to the hosts of --peers; other nodes get them last

    def __post_init__(self) -> None:
        self.n = max(self.n, _OPEN_SEATS * self.is_open)
        kept = {} if self.journal is None else self.journal.kept(JournalEntry.SEATS) or {}
        self._last = int(kept.get(_LAST, 0))  # number of the last grant
        self._holders: dict[int, str] = {
            int(seat): str(holder)
            for seat, holder in kept.items()
            if seat != _LAST and holder and not str(holder).startswith(self.gone)
        }
        self._vacated = {int(seat) for seat in kept if seat != _LAST} - self._holders.keys()
        self._holders[self.own_seat] = "this node"
        self._stored_ids = [str(holder) for seat, holder in kept.items() if seat != _LAST and holder]

    def warn_of_unknown_gone(self) -> None:
        """Name each word of `--gone` that frees no seat. It is not refused, since a restart repeats its command."""
        for start in self.gone:
            if not any(holder.startswith(start) for holder in self._stored_ids):
                log.warning(
                    "--gone %s frees no seat, since no holder's id begins so; it takes the start of an id, not a name",
                    start,
                )

    @Join.handler
    async def join(self, request: Join, peer: Peer) -> SeatAnswer:
        if objection := self._objection(request):
            return _refused(objection)
        seat = self._seat_for(request, peer.id)
        if seat is None:
            more = "raise topology.n, or set topology.open = true, with which nodes join at any time"
            usual = f"{more}; a member uses its --name{self._hint(request.name)}"
            return _refused(f"all {self.n} seats are taken; {self.when_full or usual}")
        if not 0 <= seat < self.n:
            return _refused(f"--seat is {seat}; the course has seats 0 to {self.n - 1}")
        if refusal := self._why_not(seat, request.name, peer.id):
            return _refused(refusal if seat in self.named.values() else refusal + self._hint(request.name, seat))
        self.record(seat, request.train)
        was_taken = seat in self._holders or seat in self._vacated
        self._holders[seat] = peer.id
        grant = self._grant(seat, peer.id)
        await self._save_seat_of(peer)
        return SeatAnswer(seat, grant=grant, was_taken=was_taken)

    async def _save_seat_of(self, peer: Peer) -> None:
        """Let the asker wait while the disk is full. A seat that is not stored could be given twice after a restart."""
        for attempt in count():
            try:
                await self._save()
            except JournalError as error:
                if not (error.disk and peer.connected):
                    raise
                if attempt == 0:
                    log.warning("%s; %s gets its seat once the disk has room", error, peer.name)
                await asyncio.sleep(_SAVE_SECONDS)
            else:
                return

    def _objection(self, request: Join) -> str:
        """The reason why a node can have no seat at all; empty if it can."""
        if request.hash != self.hash:
            return (
                f"this node's course has the hash {request.hash[:8]}, but the peers' course has {self.hash[:8]}; leave "
                "--course out to use theirs"
            )
        try:
            check_host_train(request.train, self.may_set)
        except ConfigError as error:
            return str(error)
        return ""

    @Decline.handler
    async def decline(self, request: Decline, peer: Peer) -> Declined:
        if (ending := peer.line_ending()) is not None:
            peer.node.emit(SiteDeclined(peer.name, ", ".join(request.rules)[:_MAX_QUOTED] + ending))
        if request.frees_seat and peer.seat is None and peer.id in self._holders.values():
            self._holders = {seat: holder for seat, holder in self._holders.items() if holder != peer.id}
            await self._save()
        return Declined()

    async def _save(self) -> None:
        if self.journal is not None:
            await store_holders(self.journal, dict.fromkeys(self._vacated, "") | self._holders, self._last)

    def seat_of(self, peer_id: str) -> int | None:
        """The seat that this peer was given, if any."""
        return next((seat for seat, holder in self._holders.items() if holder == peer_id), None)

    @property
    def taken(self) -> Collection[int]:
        """The seats that have a holder, with this node's own."""
        return self._holders.keys()

    def given_up(self, seat: int) -> bool:
        """Whether nobody has this seat, after the operator has declared nodes as gone or has removed its node."""
        return self._holder(seat) is None and (bool(self.gone) or seat in self._holders)

    def _holder(self, seat: int) -> str | None:
        holder = self._holders.get(seat)
        return None if holder is None or (seat != self.own_seat and self.removed(holder)) else holder

    def away(self) -> dict[int, str]:
        """The ids of the nodes that have a seat and no link, by seat."""
        others = {seat: holder for seat, holder in self._holders.items() if seat != self.own_seat}
        return {seat: holder for seat, holder in others.items() if not self.linked(holder)}

    def _hint(self, name: str, wanted: int | None = None) -> str:
        """Advice for a node that may have lost its key, with the seats whose nodes are away; its namesake first."""
        away = []
        for seat, holder in self.away().items():
            if wanted in (None, seat):
                called = member.name if (member := self.members.get(holder)) else ""
                away.append((called != name, f"--gone {holder[:10]} for seat {seat}{called and f' ({called})'}"))
        if not away and wanted is not None:
            return ""
        choices = ", or ".join(words for _, words in sorted(away)[:_MAX_NAMED]) or "--gone and its old id"
        return f"; if this node has lost its key, start the node that gives the seats again with {choices}"

    def _grant(self, seat: int, holder: str) -> Grant | None:
        if self.signer is None:
            return None
        self._last = _next_number(self._last)
        return Grant.signed(self.signer, self._last, run=self.run_name, seat=seat, holder=holder)

    def _why_not(self, seat: int, name: str, peer_id: str) -> str:
        """The reason why a node cannot have this seat; empty if it can."""
        holder, owner = self._holder(seat), self.ids.get(seat)
        if peer_id in (holder, owner) and holder in (None, peer_id):
            return ""
        reserved = next((known for known, place in self.named.items() if place == seat), None)
        if reserved is None or holder == "this node":
            return "" if holder is None else f"seat {seat} is taken; leave --seat out to get a free one"
        if reserved != name:
            return (
                f"seat {seat} is reserved for {reserved!r}; use --name {shell_word(reserved)} if this is that node, "
                "or leave --seat out"
            )
        if owner is not None and owner != peer_id:
            return (
                f"the topology file gives the name {name!r} to the node {owner[:10]}; use the --identity of that node, "
                "or correct the member's id"
            )
        if holder is None:
            return ""
        return (
            f"the name {name!r} belongs to the node {holder[:10]}, which used it first; use that node's --identity or "
            f"another --name; if its key is lost, start the node that gives the seats again with --gone {holder[:10]}"
        )

    def _seat_for(self, request: Join, peer_id: str) -> int | None:
        known = (seat for seat, holder in (*self._holders.items(), *self.ids.items()) if holder == peer_id)
        if (had := next(known, None)) is not None:
            return had
        if request.seat is not None:
            return request.seat
        if request.name in self.named:
            return self.named[request.name]
        kept = set(filter(self._holder, self._holders)) | set(self.named.values())
        free = (seat for seat in chain(range(self.listed, self.n), range(self.listed)) if seat not in kept)
        # Another node may have given seats before us. Members' own claims only set the order: else one could claim all.
        first = next(free, None)
        return first if first is None else next((at for at in chain((first,), free) if not self.members.at(at)), first)


def _next_number(last: int = 0) -> int:
    """The number of a new grant.

    It is higher than all before, even if the journal is lost or the clock was set back.
    """
    return max(time.time_ns(), last + 1)


def _refused(why: str) -> SeatAnswer:
    return SeatAnswer(None, why)
