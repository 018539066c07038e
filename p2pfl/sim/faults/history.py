"""Records a simulated run for the checkers: events, packets, files, faults, and its end."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor

from p2pfl.compute.job import FitJob
from p2pfl.consensus.messages import Endorse, Endorsed
from p2pfl.consensus.spread_sums import SpreadShare
from p2pfl.consensus.spread_votes import SpreadEndorse
from p2pfl.errors import JournalError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.disk import Disk
from p2pfl.learn.params import from_buffer, model_hash
from p2pfl.link.memory.network import MemoryLink
from p2pfl.node.events import Event, PeerJoined, PeerLost, RoundEnded, RoundStarted
from p2pfl.node.spread.pieces import RequestPiece, unpacked
from p2pfl.privacy.ledger import PrivacyLedger
from p2pfl.privacy.spent import Spent
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.rounds.gossip.push_sum_account import PushSumAccount
from p2pfl.rounds.messages import Update
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.secure.shares_server import AddShares, Split
from p2pfl.sim.faults.nemesis import Fault
from p2pfl.sim.process import Process
from p2pfl.sim.register import seat_of
from p2pfl.sim.report import NOBODY
from p2pfl.sums.masked.messages import Masked, Seeds, Share
from p2pfl.sums.sliced.messages import MaskedPiece, MaskedSlice
from p2pfl.sums.vectors import hash_in, masked_hash
from p2pfl.wire.codec import Incoming, decode, unpack
from p2pfl.wire.packet import Packet

__all__ = [
    "Charged", "History", "HistoryEntry", "Injected", "Opened", "Sent", "TrainingBegun", "Vote", "WatchedDisk",
    "WatchedLedger", "Wrote",
]  # fmt: skip

_HOUSEKEEPING = ("ping", "pong", "credit")
_FLOAT_BYTES = 4
_ENCODED_BELOW = 1 << 29
_SMALL_BELOW = 1 << 23
_LAST_ZEROS = b"\0" * 8
_SEAT = "seat"  # the beginning of all peer ids in a simulated world


@dataclass(frozen=True, slots=True)
class Sent:
    """A packet was sent to another seat. `hashes`: of the models in it."""

    to: str
    kind: str
    tag: str
    number: int
    round: int | None
    hashes: tuple[str, ...]

    def __str__(self) -> str:
        about = "" if self.round is None else f" of round {self.round + 1}"
        models = f" with model {', '.join(found[:8] for found in self.hashes)}" if self.hashes else ""
        return f"-> seat {seat_of(self.to)}: {self.kind} {self.number} {self.tag}{about}{models}".rstrip()


@dataclass(frozen=True, slots=True)
class Opened:
    """A seat has revealed secret shares in a secure aggregation.

    These are shares of the own seeds of some clients (`own`), and of the mask keys of others (`mask`). In a sum
    of shares, `own` has the clients whose shares it has added.
    """

    seat: int
    session: str
    own: frozenset[str]
    mask: frozenset[str]


@dataclass(frozen=True, slots=True)
class Vote:
    """A seat has signed a certificate."""

    seat: int
    certificate: Certificate


@dataclass(frozen=True, slots=True)
class Wrote:
    """A file is being written to the disk, or was synced."""

    name: str
    synced: bool

    def __str__(self) -> str:
        return f"{self.name} is {'synced' if self.synced else 'being written'}"


@dataclass(frozen=True, slots=True)
class TrainingBegun:
    """A training has begun. `private`: whether it takes the private steps of DP-SGD."""

    round: int
    private: bool

    def __str__(self) -> str:
        return f"the training of round {self.round + 1} begins {'with' if self.private else 'without'} noise"


@dataclass(frozen=True, slots=True)
class Charged:
    """A privacy ledger was charged for a round.

    `before`, `after`: its epsilon; `most`: the limit, 0 if there is none.
    """

    round: int
    before: float
    after: float
    most: float

    def __str__(self) -> str:
        return f"round {self.round + 1} is paid for: epsilon {self.after:.4g}"


@dataclass(frozen=True, slots=True)
class Injected:
    """A fault has begun or ended."""

    fault: Fault
    begins: bool

    def __str__(self) -> str:
        return f"{'FAULT' if self.begins else 'over'}: {self.fault.what}"


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One entry of a history, with its virtual time in seconds. For faults, `seat` is NOBODY."""

    seconds: float
    seat: int
    what: Event | Sent | Wrote | Charged | TrainingBegun | Injected

    def __str__(self) -> str:
        who = "        " if self.seat == NOBODY else f"seat {self.seat:3d}"
        what = str(self.what)
        if (peer := getattr(self.what, "peer", "")).startswith(_SEAT) and seat_of(peer) >= 0:  # ids all begin alike
            what = re.sub(f"{peer}|{peer[:10]}", f"seat {seat_of(peer)}", what)
        return f"{self.seconds:9.3f} s  {who}  {what}"


@dataclass(slots=True)
class History:
    """The record of a world with `n` seats whose models have `numel` parameters."""

    n: int
    numel: int
    up: Payload | None = None
    """The format of updates, if they are not plain models."""
    entries: list[HistoryEntry] = field(default_factory=list)
    vectors: dict[str, Tensor] = field(default_factory=dict)
    """All models and updates that were sent, by their hashes."""
    models: dict[int, Tensor] = field(default_factory=dict)
    """The final models of the nodes that reached the end, by seat."""
    states: dict[int, str] = field(default_factory=dict)
    """With an elected leader, a hash of its state at each node that reached the end, by seat."""
    gone: set[int] = field(default_factory=set)
    """The seats whose nodes were dead at the end, or had left."""
    masked: dict[str, float] = field(default_factory=dict)
    """All masked updates that were sent, by their hashes, with the share of entries that look unmasked."""
    seeds: list[Opened] = field(default_factory=list)
    """The secret shares revealed in secure aggregations."""
    sessions: dict[str, dict[str, str]] = field(default_factory=dict)
    """The members of each secure aggregation in the order of its list, with a hash of the model they trained from."""
    votes: list[Vote] = field(default_factory=list)
    """The certificates that voters have signed for a leader."""
    abstaining: set[int] = field(default_factory=set)
    """The seats that had lost their folders, and did not vote again by the end."""
    purses: dict[int, PushSumAccount] = field(default_factory=dict)
    """The push-sum account of each node at the end, by seat."""
    repeats: int = 0
    """The number of repeated last rounds of all nodes, with algorithms that have no common rounds."""
    max_queued: int = 0
    """The most bytes that were queued on one link at any time."""
    largest: int = 0
    """The size of the largest packet in bytes."""
    failure: BaseException | None = None
    """The exception that ended the run."""
    waits: list[str] = field(default_factory=list)
    """The waits of each node when the time limit ended the run."""
    leftovers: list[str] = field(default_factory=list)
    """Tasks that still ran after all nodes had stopped, and exceptions that were never handled."""
    _starts: dict[int, str] = field(default_factory=dict)  # a hash of the model that each seat has last trained from
    _adding: dict[str, Opened] = field(default_factory=dict)  # the sum of shares that each peer was last asked for
    _proposed: dict[tuple[bytes, str, int], Certificate] = field(default_factory=dict)  # by link, voter and request
    _pieces: dict[bytes, dict[int, memoryview]] = field(default_factory=dict)  # of spread requests, by hash and number
    _notices: dict[tuple[bytes, str, int], bytes] = field(default_factory=dict)  # their hashes, keyed as `_proposed`

    # -- recording -------------------------------------------------------------------------------------------------

    def event(self, seconds: float, seat: int, event: Event) -> None:
        """Record an event. Use this as the Observer of a World."""
        self.entries.append(HistoryEntry(seconds, seat, event))

    def packet(self, link: MemoryLink, packet: Packet) -> None:
        """Record a packet, except for pings and credit. MemoryNetwork calls this for each packet."""
        self.max_queued = max(self.max_queued, link.queued)
        self.largest = max(self.largest, packet.size)
        kind, number, content = unpack(packet)
        if kind in _HOUSEKEEPING:
            return
        round = content.fields.get("round")
        sums = {Update.tag: lambda: decode(Update, content).params, Masked.tag: lambda: decode(Masked, content).words}
        if content.tag in sums and (named := hash_in(sums[content.tag]())):
            hashes: tuple[str, ...] = (named,)  # its slices follow
        elif content.tag in (Masked.tag, MaskedSlice.tag, MaskedPiece.tag):
            hashes = tuple(self._note_masked(buffer) for buffer in packet.buffers)
        elif content.tag == Update.tag and self.up is not None:
            hashes = (self._note(self.up.vector(decode(Update, content).params, finite=False)),)
        else:
            models = (buffer for buffer in packet.buffers if buffer.nbytes == self.numel * _FLOAT_BYTES)
            hashes = tuple(self._note(from_buffer(buffer, self.numel)) for buffer in models)
        self._note_spread(link, kind, number, content)
        self._note_step(link, content.tag, content.fields)
        if content.tag == Endorse.tag:
            self._proposed[link.channel_id, link.remote, number] = decode(Endorse, content).certificate
        elif content.tag == Endorsed.tag and content.fields.get("signature"):
            self.votes.append(Vote(seat_of(link.local), self._proposed.pop((link.channel_id, link.local, number))))
        sent = Sent(link.remote, kind, content.tag, number, round if isinstance(round, int) else None, hashes)
        self.add(seat_of(link.local), sent)

    def trains(self, seat: int, job: FitJob) -> None:
        """Record a training. A Tracer calls this."""
        self._starts[seat] = model_hash(job.params)
        self.add(seat, TrainingBegun(job.round, job.private is not None))

    def fault(self, fault: Fault, begins: bool) -> None:
        """Record the begin or the end of a fault. `haunt` calls this."""
        self.add(NOBODY, Injected(fault, begins))

    def unhandled(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Record an unhandled exception. Use this as the exception handler of the loop."""
        error = context.get("exception")
        self.leftovers.append(f"{context['message']}{'' if error is None else f': {error!r}'}")

    def add(self, seat: int, what: Sent | Wrote | Charged | TrainingBegun | Injected) -> None:
        """Record something that happens now."""
        self.entries.append(HistoryEntry(asyncio.get_running_loop().time(), seat, what))

    def _note_spread(self, link: MemoryLink, kind: str, number: int, content: Incoming) -> None:
        """Record a request that has come in pieces, once it is answered. By then the leader has sent them all."""
        if content.tag == RequestPiece.tag:
            piece = decode(RequestPiece, content)
            self._pieces.setdefault(piece.hash, {}).setdefault(piece.number, piece.content.buffers[0])
        elif content.tag in (SpreadShare.tag, SpreadEndorse.tag):
            self._notices[link.channel_id, link.remote, number] = decode(SpreadShare, content).notice.hash
        elif kind == "reply" and (digest := self._notices.pop((link.channel_id, link.local, number), None)):
            request = unpacked(b"".join(piece for _, piece in sorted(self._pieces[digest].items())))
            self._note_step(link, request.tag, request.fields)
            if request.tag == Endorse.tag:
                self._proposed[link.channel_id, link.local, number] = decode(Endorse, request).certificate

    def _note_step(self, link: MemoryLink, tag: str, fields: dict[str, Any]) -> None:
        """Record the members of a secure aggregation, and the shares that they reveal."""
        session = fields.get("session", "")
        if tag in (Share.tag, Split.tag):
            members = (peer for peer, *_ in fields["adverts"])
            self.sessions.setdefault(session, {peer: self._starts.get(seat_of(peer), "") for peer in members})
        elif tag == Seeds.tag:
            self.seeds.append(Opened(seat_of(link.local), session, frozenset(fields["own"]), frozenset(fields["mask"])))
        elif tag == AddShares.tag:
            dealers = (peer for place, peer in enumerate(self.sessions[session]) if place in fields["dealers"])
            self._adding[link.remote] = Opened(seat_of(link.remote), session, frozenset(dealers), frozenset())
        elif tag == Masked.tag and link.local in self._adding:
            self.seeds.append(self._adding[link.local])

    def _note(self, vector: Tensor) -> str:
        found = model_hash(vector)
        self.vectors.setdefault(found, vector)
        return found

    def _note_masked(self, buffer: memoryview) -> str:
        """Record a masked update, with the share of its entries that look unmasked."""
        found = masked_hash(buffer).hex()
        self.masked[found] = _share_in_clear(buffer)
        return found

    # -- queries ---------------------------------------------------------------------------------------------------

    def of[WhatT](self, kind: type[WhatT]) -> Iterator[tuple[HistoryEntry, WhatT]]:
        """All entries of one kind."""
        return ((entry, entry.what) for entry in self.entries if isinstance(entry.what, kind))

    def around(self, culprits: Iterable[HistoryEntry], most: int = 30) -> list[HistoryEntry]:
        """Choose entries that may explain a failure: faults, rounds, links, charges and, in any case, the culprits."""
        telling = Charged | Injected | RoundStarted | RoundEnded | RoundCommitted | PeerLost | PeerJoined
        named = {id(entry) for entry in culprits}
        chosen = [entry for entry in self.entries if id(entry) in named or isinstance(entry.what, telling)]
        return chosen[-most:]

    def __len__(self) -> int:
        return len(self.entries)

    def __repr__(self) -> str:
        return f"<History of {self.n} seats, {len(self.entries)} entries>"


class WatchedDisk:
    """Records all writes to the disk of a seat.

    It belongs to the Process in which it is made, and fails after its kill.
    """

    def __init__(self, disk: Disk, seat: int, history: History) -> None:
        self.read, self.names, self.delete = disk.read, disk.names, disk.delete
        self._disk = disk
        self._seat = seat
        self._history = history
        self._process = Process.current()

    async def write(self, name: str, *content: bytes | memoryview) -> None:
        """See Disk."""
        await self._watched(name, partial(self._disk.write, name, *content), durable=True)

    async def overwrite(self, name: str, *content: bytes | memoryview, durable: bool = True) -> None:
        """See Disk."""
        await self._watched(name, partial(self._disk.overwrite, name, *content, durable=durable), durable=durable)

    async def _watched(self, name: str, write: Callable[[], Awaitable[None]], *, durable: bool) -> None:
        if self._process is not None and self._process.killed:
            raise JournalError(f"{name} cannot be written: the process was killed")
        self._history.add(self._seat, Wrote(name, synced=False))
        await write()
        if durable:
            self._history.add(self._seat, Wrote(name, synced=True))

    def __repr__(self) -> str:
        return f"<WatchedDisk of seat {self._seat}: {self._disk!r}>"


class WatchedLedger(PrivacyLedger):
    """Records all charges of a seat's privacy ledger. The ledger is in memory, but survives restarts like a file."""

    def __init__(self, seat: int, history: History) -> None:
        super().__init__(f"data of seat {seat}")
        self._seat = seat
        self._history = history

    def charge(self, run: str, round: int, cost: Spent, most: float, delta: float, person: str = "") -> None:
        """See PrivacyLedger."""
        before = self.spent.epsilon(delta)
        super().charge(run, round, cost, most, delta, person)
        self._history.add(self._seat, Charged(round, before, self.spent.epsilon(delta), most))


def _share_in_clear(buffer: memoryview) -> float:
    """Unmasked entries all lie in one quarter of the ring, and most are small. Of masked ones, one in 256 is small.

    Words of 16 bits may fill their ring, but end with zeros.
    """
    if buffer.cast("B")[-len(_LAST_ZEROS) :] == _LAST_ZEROS:
        return 1.0
    sizes = np.abs(np.frombuffer(buffer, "<i4", buffer.nbytes // 4).astype(np.int64))
    return 1.0 if (sizes < _ENCODED_BELOW).all() else float((sizes < _SMALL_BELOW).mean())
