"""Roles that send the course to joining nodes and assign seats to them."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain

import msgspec

from p2pfl.app.site.search import AnnouncedTrial
from p2pfl.crypto.signing import Signer
from p2pfl.data.schema import DataSchema, is_withheld
from p2pfl.errors import ConfigError, CourseError
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import Laid
from p2pfl.learn.state_entries import StateEntry
from p2pfl.learn.training.per_seat import HostTrain, check_host_train
from p2pfl.node.events import Trouble
from p2pfl.node.membership import Grant, Membership
from p2pfl.node.peer import Peer
from p2pfl.node.records import Verify
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "CourseServer", "CourseText", "Decline", "FetchCourse", "Join", "Registrar", "Seated", "SiteDeclined",
    "next_number",
]  # fmt: skip

_MAX_NAMED = 3
_OPEN_SEATS = 1_000_000  # keeps the numbers of seats short
_MAX_QUOTED = 200  # characters of a peer
_SEATS = "seats"
_LAST = "last"  # the key of the last grant's number among the seats


class CourseText(Message, reveals=Reveals.COURSE):
    """A course file as JSON, its hash, and the peer id of the node that gives seats."""

    text: str
    hash: str
    registrar: str
    run: str  # the name of this run, as one course may be run many times
    layout: Laid = ()
    """Name, shape and strides of each parameter in the model's vector, for clients without torch. Empty if the course
    needs torch, because its clients do more than train the model that they receive."""
    frozen: str = ""
    """A digest of the model's frozen parameters. They are not sent, so all hosts must have the same."""
    shape: str = ""
    """A digest of the layout of the model's vector, which depends on the data. Empty if every node has its own
    model."""
    columns: list[str] = field(default_factory=list)
    """The names of the data's columns, if they have names."""
    classes: list[str] = field(default_factory=list)
    """The names of the classes, in the order of their numbers."""
    data: DataSchema | None = None
    """The rest of the description of the data, for hosts without data. None in a first draft, from an older p2pfl, and
    where every host has columns of its own."""
    draft: bool = False
    """Whether the course is incomplete: the hub has no data, and waits for a client to describe its own. Or, if `data`
    is given, the sites are preparing their data together."""
    signature: str = ""
    """The hub's signature of all other fields, so that any node can pass the course on. Empty from an older
    p2pfl, and where ids prove nothing."""
    state: tuple[StateEntry, ...] = ()
    """The model's state dict, for clients that load a whole one. Empty if it has just the arrays of `layout`, in that
    order."""
    first: str = ""
    """The hash of the first weights, in an open course among peers. There a newcomer gets them from any node."""
    public: str = ""
    """A digest of the examples of data.public."""
    trial: AnnouncedTrial | None = None
    """The search of which this run is a trial, if any."""

    def for_peer(self, *, placeholders: bool) -> CourseText:
        """This course. Raises CourseError if it has placeholders or common figures, and the peer is too old."""
        if not placeholders and self.data is not None and (self.draft or self.data.rows or self.data.label_scale):
            mend = "upgrade the asking host, or start the hub with --data.prepare alone"
            raise CourseError(f"the sites prepare their data together, which needs a newer p2pfl; {mend}")
        if not placeholders and any(map(is_withheld, (*self.columns, *self.classes))):
            raise CourseError("the course withholds rare values, which needs a newer p2pfl; upgrade the asking host")
        return self

    def describing(self, kind: DataSchema) -> CourseText:
        """The same course with this description of the data."""
        rest = replace(kind, features=(), classes=())
        return replace(self, columns=list(kind.features), classes=list(kind.classes), data=rest)

    def signed(self, signer: Signer | None) -> CourseText:
        """The same course, signed if `signer` belongs to its hub."""
        if signer is None or signer.peer_id != self.registrar:
            return self
        return replace(self, signature=signer.sign(self._content))

    def is_genuine(self, verify: Verify) -> bool:
        """Whether the hub has signed exactly this course."""
        return verify(self.registrar, self._content, self.signature)

    @property
    def _content(self) -> bytes:
        """The signed bytes. Empty fields are left out, so that a later version can add some."""
        fields = msgspec.to_builtins(replace(self, signature=""))
        fields["data"] = {name: value for name, value in (fields["data"] or {}).items() if value}
        given = {name: value for name, value in fields.items() if value}
        return b"p2pfl course v1\0" + msgspec.json.encode(given, order="sorted")

    @property
    def kind(self) -> DataSchema:
        """The complete description of the data, as far as it is known."""
        return replace(self.data or DataSchema(), features=tuple(self.columns), classes=tuple(self.classes))


class FetchCourse(Request[CourseText], reveals=Reveals.NOTHING):
    """Send me the course. `placeholders`: I can match withheld values to my own."""

    placeholders: bool = False


class Seated(Message, reveals=Reveals.NODE):
    """The answer to Join: a seat, or the reason for a refusal."""

    seat: int | None
    refusal: str = ""
    grant: Grant | None = None
    """Proves the seat to all other nodes. None if seats are not signed: between nodes of one process, and in a run that
    an older p2pfl began."""


class Join(Request[Seated], reveals=Reveals.NODE):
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


class CourseServer:
    """Sends the course to nodes that ask for it."""

    def __init__(self, course: CourseText) -> None:
        self.course = course

    @FetchCourse.handler
    async def fetch(self, request: FetchCourse, peer: Peer) -> CourseText:
        return self.course.for_peer(placeholders=request.placeholders)


@dataclass
class Registrar:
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

    def __post_init__(self) -> None:
        self.n = max(self.n, _OPEN_SEATS * self.is_open)
        kept = {} if self.journal is None else self.journal.kept(_SEATS) or {}
        self._last = int(kept.get(_LAST, 0))  # number of the last grant
        self._holders: dict[int, str] = {
            int(seat): str(holder)
            for seat, holder in kept.items()
            if seat != _LAST and not str(holder).startswith(self.gone)
        }
        self._holders[self.own_seat] = "this node"

    @Join.handler
    async def join(self, request: Join, peer: Peer) -> Seated:
        if request.hash != self.hash:
            return _refused(
                f"this node's course has the hash {request.hash[:8]}, but the peers' course has {self.hash[:8]}; leave "
                "--course out to use theirs"
            )
        try:
            check_host_train(request.train, self.may_set)
        except ConfigError as error:
            return _refused(str(error))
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
        self._holders[seat] = peer.id
        grant = self._grant(seat, peer.id)
        await self._save()
        return Seated(seat, grant=grant)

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
            given = {str(seat): holder for seat, holder in self._holders.items()}
            await self.journal.keep(_SEATS, {**given, _LAST: self._last})

    def holds(self, peer_id: str, seat: int) -> bool:
        """Whether this peer has this seat."""
        return self._holders.get(seat) == peer_id

    def seat_of(self, peer_id: str) -> int | None:
        """The seat that this peer was given, if any."""
        return next((seat for seat, holder in self._holders.items() if holder == peer_id), None)

    def given_up(self, seat: int) -> bool:
        """Whether nobody has this seat, after the operator has declared nodes as gone or has removed its node."""
        return self._holder(seat) is None and (bool(self.gone) or seat in self._holders)

    def _holder(self, seat: int) -> str | None:
        holder = self._holders.get(seat)
        return None if holder is None or (seat != self.own_seat and self.removed(holder)) else holder

    def _hint(self, name: str, wanted: int | None = None) -> str:
        """Advice for a node that may have lost its key, with the seats whose nodes are away; its namesake first."""
        away = []
        for seat, holder in self._holders.items():
            if seat != self.own_seat and wanted in (None, seat) and not self.linked(holder):
                called = member.name if (member := self.members.get(holder)) else ""
                away.append((called != name, f"--gone {holder[:10]} for seat {seat}{called and f' ({called})'}"))
        if not away and wanted is not None:
            return ""
        choices = ", or ".join(words for _, words in sorted(away)[:_MAX_NAMED]) or "--gone and its old id"
        return f"; if this node has lost its key, start the node that gives the seats again with {choices}"

    def _grant(self, seat: int, holder: str) -> Grant | None:
        if self.signer is None:
            return None
        self._last = next_number(self._last)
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
                f"seat {seat} is reserved for {reserved!r}; use --name {reserved} if this is that node, or leave "
                "--seat out"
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
        free = (seat for seat in range(self.n) if seat not in kept)
        # Another node may have given seats before us. Members' own claims only set the order: else one could claim all.
        first = next(free, None)
        return first if first is None else next((at for at in chain((first,), free) if not self.members.at(at)), first)


def next_number(last: int = 0) -> int:
    """The number of a new grant.

    It is higher than all before, even if the journal is lost or the clock was set back.
    """
    return max(time.time_ns(), last + 1)


def _refused(why: str) -> Seated:
    return Seated(None, why)
