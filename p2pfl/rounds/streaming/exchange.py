"""Spreads changes over any graph, in the background: nodes announce what they have, and fetch what they lack.

So each change reaches each node once, whether it comes directly, over several links, or after an absence. A change
counts only with its author's signature, and a whole model only if other nodes vouch for it. Its sender collects
their signatures, because after a partition the receiver may have no other neighbour that knows this model.
"""

import asyncio
import hashlib
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import combinations

import numpy as np
import torch

from p2pfl.errors import LinkError, RemoteError, RemoteProtocolError
from p2pfl.learn.params import as_buffer
from p2pfl.node.connection import Connection
from p2pfl.node.events import AggregationFailed, Trouble, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.gossip.authorship import Claim, is_signed, signature_of
from p2pfl.rounds.gossip.catch_up import links
from p2pfl.rounds.gossip.node import neighborhood
from p2pfl.rounds.gossip.own_pace import packed
from p2pfl.rounds.streaming.change_log import ChangeId, ChangeLog, FragmentChange, LogSummary
from p2pfl.rounds.streaming.combination import needed_changes
from p2pfl.rounds.streaming.common_model import CommonModel
from p2pfl.rounds.streaming.messages import (
    ChangeSent,
    ChangesKept,
    SendChange,
    SendTotal,
    TotalSent,
    Vouch,
    Vouched,
    WitnessSignature,
)
from p2pfl.system.offload import offload
from p2pfl.topology.schedule import Schedule
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = ["Announcement", "ChangeExchange", "ModelUnconfirmed"]

_AT_ONCE = 8  # changes that are fetched from one neighbour
_MISSING_SECONDS = 30.0  # to wait for the other neighbours, before the word of one is taken
_VOUCH_SECONDS = 60.0


@dataclass(slots=True)
class Announcement:
    """The latest news of a neighbour."""

    peer: Peer
    round: int
    agreed: int
    summary: LogSummary
    failed: bool = False  # it did not deliver, and is not asked again before its next announcement

    @property
    def backed(self) -> int:
        """Its round, as far as the changes that it lists lead up to it."""
        return min(self.round, max((each.round + 1 for each in self.summary.kept), default=0))


@dataclass(frozen=True, slots=True)
class ModelUnconfirmed(Trouble):
    """A neighbour has sent a whole model for which too few other nodes vouch."""

    peer: str
    taken: bool

    def __str__(self) -> str:
        fate = "it is taken, because no other model is confirmed either" if self.taken else "it is not taken"
        return f"too few nodes confirm the model of {self.peer}; {fate}"


class ChangeExchange:
    """The role that keeps one node's log and common model, and exchanges changes with its neighbours."""

    def __init__(self, common: CommonModel, schedule: Schedule, seat: int, rounds: int, history: int) -> None:
        """`history`: the number of rounds whose changes are kept."""
        self.log, self.common = ChangeLog(), common
        self.lead = history // 4
        """The number of rounds by which training may be ahead of the links."""
        self.untrained = 0
        """The number of rounds so far that had too few changes to move the model."""
        self._parts, self._schedule, self._seat = common.fragments.parts, schedule, seat
        self._rounds, self._history = rounds, history
        self._neighbors = neighborhood(schedule, seat)
        self._total = (TensorSpec("total", "i64", (len(common.total),)),)
        self._round, self._agreed, self._idle, self._finished = 0, 0, True, False
        self._heard: dict[int, Announcement] = {}
        self._told: dict[int, tuple[Connection, ChangesKept]] = {}
        self._telling: set[int] = set()
        self._fetching: dict[ChangeId, int] = {}  # with the seat that was asked
        self._forged: dict[int, set[ChangeId]] = {}  # by neighbour: changes that it sent without a valid signature
        self._doubted: dict[int, int] = {}  # by neighbour: the round from which we may ask for its model again
        self._witnesses = common.rule.liars or int(schedule.n > 2)  # of a whole model, besides its sender

    def announce(self, node: Node, round: int, *, idle: bool, agreed: int = 0) -> None:
        """Tell the neighbours of this round where the node is; all neighbours, if it is idle. See ChangesKept."""
        if (round, idle, agreed) != (self._round, self._idle, self._agreed):
            self._round, self._idle, self._agreed = round, idle, agreed
            node.notify_change()

    def heard(self, node: Node) -> dict[int, Announcement]:
        """The announcements of the linked neighbours, by seat."""
        for seat in [seat for seat in self._heard if not node.hears(seat)]:
            del self._heard[seat]
        return dict(self._heard)

    def lacking(self, node: Node) -> set[ChangeId]:
        """The changes that neighbours offer, and for which the log has room."""
        offered = set[ChangeId]().union(*(each.summary.kept for each in self.heard(node).values() if not each.failed))
        room = self._room(self.log.first)
        return {each for each in offered.difference(self.log.changes) if each.round in room}

    async def contribute(self, node: Node, round: int, change: FragmentChange) -> None:
        """Add our change of a round, unless a neighbour delivers one that we have signed before a crash."""
        name = ChangeId(round, self._seat)
        while name in self.lacking(node):
            await node.change()
        self.log.add(name, change)

    def _room(self, first: int) -> range:
        return range(first, min(self._rounds, first + 2 * self._history))

    async def apply(self, node: Node, round: int) -> None:
        """Bring the common model to the start of this round, and forget old changes."""
        changes, log = dict(self.log.changes), self.log
        self.common = await offload(len(self.common.total), self.common.before, round, changes)
        for each, reason in self.common.refused.items():
            node.emit(UpdateMissing(each.round + 1, f"seat {each.seat}", reason, "unusable"))
        if (first := round - self._history) > log.first:
            self.settle(node, first)
            log.forget(first, LogSummary(log.first, log.forgotten, changes.keys()).mark(first))
            node.notify_change()

    def settle(self, node: Node, end: int) -> None:
        """Count the log's rounds before `end` that have too few changes. No more changes are expected for them."""
        counts, rule = Counter(each.round for each in self.log.changes), self.common.rule
        short = [round for round in range(self.log.first, end) if counts[round] < needed_changes(rule)]
        self.untrained += len(short)
        for round in () if rule.plain else short:
            needs = f"{rule.rule} with byzantine = {rule.byzantine} needs {needed_changes(rule)}"
            node.emit(AggregationFailed(round + 1, f"there are {counts[round]} changes; {needs}"))

    async def repair(self, node: Node) -> bool:
        """Ask for a neighbour's model if it contains more of the forgotten changes. Returns whether one was asked."""
        oldest, ours = min((each.round for each in self.lacking(node)), default=self._rounds), self.log.summary
        heard = self.heard(node)
        ahead = {
            seat: news
            for seat, news in heard.items()
            if not news.failed and news.summary.first <= oldest and news.summary.outweighs(ours)
            and self._round >= self._doubted.get(seat, 0)
        }  # fmt: skip
        if not ahead:
            return False
        doubted: tuple[int, TotalSent] | None = None
        for seat, news in ahead.items():
            sent, confirmed = await self._total_of(node, news)
            news.failed = not (sent is not None and confirmed and self._adopt(sent))
            if not news.failed:
                break
            if sent is not None and not confirmed:
                doubted = seat, sent
                node.emit(ModelUnconfirmed(news.peer.name, taken=False))
                if any(_same_history(each.summary, ours) for each in heard.values()):  # so there is no hurry
                    self._doubted[seat] = min(self._round + self.lead, self._rounds)
        else:
            if doubted is not None and await self._is_last_resort(node, ahead) and self._adopt(doubted[1]):
                node.emit(ModelUnconfirmed(ahead[doubted[0]].peer.name, taken=True))
        node.notify_change()
        return True

    async def _is_last_resort(self, node: Node, asked: Collection[int]) -> bool:
        """Whether to take an unconfirmed model, since nodes that have each gone on alone would never agree otherwise.

        There must be no robust rule, no two nodes with the same history, and no other neighbour that may know more.
        """

        def is_hopeless() -> bool:
            heard, ours = self.heard(node), self.log.summary
            pairs = combinations((ours, *(news.summary for news in heard.values())), 2)
            others = (news.summary for seat, news in heard.items() if seat not in asked)
            return all(map(ours.outweighs, others)) and not any(_same_history(*pair) for pair in pairs)

        if not self.common.rule.plain:
            return False
        await wait_while(node, lambda: is_hopeless() and len(self.heard(node)) < len(self._neighbors), _MISSING_SECONDS)
        return is_hopeless()

    async def _total_of(self, node: Node, news: Announcement) -> tuple[TotalSent | None, bool]:
        """A neighbour's model, and whether enough other nodes vouch for it. A failure is reported."""
        try:
            sent = await news.peer.ask(SendTotal(self.log.first))
            if sent.total.schema != self._total or not self.log.first <= sent.first < self._rounds:
                raise RemoteProtocolError(f"received {sent.total} for round {sent.first + 1}, which was not asked for")
        except (LinkError, RemoteError, RemoteProtocolError) as error:
            node.emit(UpdateMissing.because(self._round + 1, news.peer.name, error))
            return None, False
        claim = await offload(len(self.common.total), _claim, sent)
        vouchers = sent.vouchers[: self._witnesses]
        signers = {each.seat for each in vouchers if is_signed(node, each.seat, claim, each.signature)}
        return sent, len(signers - {news.peer.seat}) >= self._witnesses

    def _adopt(self, sent: TotalSent) -> bool:
        if sent.forgotten <= self.log.summary.mark(sent.first):
            return False
        total = torch.from_numpy(np.frombuffer(sent.total.buffers[0], "<i8").copy())
        self.common = replace(self.common, total=total, applied=frozenset())
        self.log.forget(sent.first, sent.forgotten)
        return True

    def finish(self, node: Node) -> None:
        """End `run`."""
        self._finished = True
        node.notify_change()

    async def run(self, node: Node) -> None:
        node.agree(self._total, *self._parts.schemas)
        while not self._finished:
            looked = node.changes
            self._fetch_all(node)
            self._tell_all(node)
            await node.change(looked)

    def _fetch_all(self, node: Node) -> None:
        """Ask for the oldest changes first: their author if it is a neighbour, or else the least busy neighbour."""
        busy = Counter(self._fetching.values())
        for name in sorted(self.lacking(node).difference(self._fetching)):
            having = (seat for seat, news in self._heard.items() if name in news.summary.kept and not news.failed)
            if free := [(seat != name.seat, busy[seat], seat) for seat in having if busy[seat] < _AT_ONCE]:
                seat = self._fetching[name] = min(free)[-1]
                busy[seat] += 1
                node.spawn(self._fetch(node, name, self._heard[seat]))

    async def _fetch(self, node: Node, name: ChangeId, news: Announcement) -> None:
        try:
            sent = await news.peer.ask(SendChange(*name))
            if sent.change is None:
                news.failed = True
            elif sent.change.schema in self._parts.schemas:
                change = FragmentChange(sent.work, self._parts.packed(sent.change), sent.signature)
                self.log.add(name, await self._checked(node, name, change, news))
            else:
                raise RemoteProtocolError(f"received {sent.change} instead of a change")
        except (RemoteError, RemoteProtocolError) as error:
            news.failed = True
            node.emit(UpdateMissing.because(name.round + 1, news.peer.name, error))
        except LinkError:
            news.failed = True  # others have it too, and a new link brings a new announcement
        finally:
            del self._fetching[name]
            node.notify_change()

    async def _checked(self, node: Node, name: ChangeId, change: FragmentChange, news: Announcement) -> FragmentChange:
        """A received change. Raises RemoteProtocolError unless its author has signed it."""
        claim = await offload(len(change.packed), change.claim, name.round)
        if is_signed(node, name.seat, claim, change.signature):
            return change if node.transport.signer else change._replace(signature="")
        if news.peer.seat is not None and node.members.last_at(name.seat) is not None:
            self._forged.setdefault(news.peer.seat, set()).add(name)
        raise RemoteProtocolError(f"it passed on a change that seat {name.seat} has not signed")

    def _tell_all(self, node: Node) -> None:
        """Announce over each new link, in each round, and when all that was asked for has arrived."""
        partners = self._neighbors if self._idle else self._schedule.at(self._round).neighbors(self._seat)
        kept = None
        for seat, link in links(node, self._neighbors).items():
            old, said = self._told.get(seat, (None, None))
            moved = said is None or said.round != self._round or not self._fetching
            if seat not in self._telling and (old is not link or (seat in partners and moved)):
                kept, log = kept or self._kept(), self.log
                ours = ChangesKept(self._round, log.first, log.forgotten, kept, self._agreed, seat not in self._heard)
                if old is not link or said != ours:
                    self._told[seat] = link, ours
                    self._telling.add(seat)
                    node.spawn(self._tell(node, seat, node.peer(link.link.remote), ours))

    def _kept(self) -> bytes:
        log, n = self.log, self._schedule.n
        unsaved = ChangeId(self._round, self._seat)  # after a crash, the node would make another one of this name
        return packed((each.round - log.first) * n + each.seat for each in log.changes if each != unsaved)

    async def _tell(self, node: Node, seat: int, peer: Peer, ours: ChangesKept) -> None:
        await node.tell_all([peer], ours)
        self._telling.discard(seat)
        node.notify_change()

    @ChangesKept.handler
    def changes_kept(self, told: ChangesKept, peer: Peer) -> None:
        seat, n = require_seat(peer, *self._neighbors), self._schedule.n
        bits = int.from_bytes(told.kept, "little").bit_length()
        if max(told.round, told.first) > self._rounds or bits > n * len(self._room(told.first)):
            raise RemoteProtocolError("received a list of changes from rounds that the course does not keep")
        kept = _listed(told.kept.rstrip(b"\0"), told.first, n)
        if seat in self._forged:
            self._forged[seat] &= kept
            kept -= self._forged[seat]
        self._heard[seat] = Announcement(peer, told.round, told.agreed, LogSummary(told.first, told.forgotten, kept))
        if told.answer:
            self._told.pop(seat, None)
        peer.node.notify_change()

    @SendChange.handler
    async def send_change(self, request: SendChange, peer: Peer) -> ChangeSent:
        require_seat(peer, *self._neighbors)
        return await self._delivery(peer.node, ChangeId(request.round, request.seat))

    async def _delivery(self, node: Node, name: ChangeId) -> ChangeSent:
        if (found := self.log.changes.get(name)) is None:
            return ChangeSent(1, None)
        if name.seat == self._seat and not found.signature:
            claim = await offload(len(found.packed), found.claim, name.round)
            found = found._replace(signature=signature_of(node, self._seat, claim))
            if name in self.log.changes:
                self.log.changes[name] = found
        return ChangeSent(found.work, self._parts.tensors(found.packed), found.signature)

    @SendTotal.handler
    async def send_total(self, request: SendTotal, peer: Peer) -> TotalSent:
        """Send a recent model, so that the changes after it are still there when it has arrived."""
        asker = require_seat(peer, *self._neighbors)
        sent = await self._total_before(max(request.first, self.log.first, self._round - self.lead))
        others = [seat for seat in self._neighbors if seat != asker]
        claim = await offload(len(self.common.total), _claim, sent)
        vouchers = await collect_vouchers(peer.node, others, Vouch(sent.first), claim, self._witnesses)
        return replace(sent, vouchers=vouchers)

    @Vouch.handler
    async def vouch(self, request: Vouch, peer: Peer) -> Vouched:
        require_seat(peer, *self._neighbors)
        if request.first < self.log.first:
            return Vouched(None)
        claim = await offload(len(self.common.total), _claim, await self._total_before(request.first))
        return Vouched(signature_of(peer.node, self._seat, claim))

    async def _total_before(self, first: int) -> TotalSent:
        mark = self.log.summary.mark(first)
        then = await offload(len(self.common.total), self.common.before, first, dict(self.log.changes))
        return TotalSent(first, mark, Tensors(self._total, (as_buffer(then.total),)))


@lru_cache(maxsize=32)  # most neighbours have the same changes
def _listed(bits: bytes, first: int, seats: int) -> frozenset[ChangeId]:
    """The changes in an announcement, which has a bit for each seat in each round from `first` on."""
    places = np.flatnonzero(np.unpackbits(np.frombuffer(bits, np.uint8), bitorder="little")).tolist()
    return frozenset(ChangeId(first + place // seats, place % seats) for place in places)


def _same_history(one: LogSummary, other: LogSummary) -> bool:
    return not (one.outweighs(other) or other.outweighs(one))


def _claim(sent: TotalSent) -> Claim:
    """The statement that the witnesses of a whole model sign."""
    return "total", sent.first, sent.forgotten, hashlib.sha256(sent.total.buffers[0]).digest()


async def collect_vouchers(
    node: Node, seats: Iterable[int], request: Vouch, claim: Claim, needed: int
) -> tuple[WitnessSignature, ...]:
    """Ask the linked nodes in these seats at once, until `needed` have signed the claim or all have answered."""
    found: list[WitnessSignature] = []

    async def ask(seat: int) -> None:
        with suppress(LinkError, RemoteError, RemoteProtocolError):
            if (peer := node.at(seat)) is not None:
                signature = (await peer.ask(request)).signature
                if signature is not None and len(found) < needed and is_signed(node, seat, claim, signature):
                    found.append(WitnessSignature(seat, signature))
                    if len(found) == needed and not limit.expired():
                        limit.reschedule(asyncio.get_running_loop().time())

    with suppress(TimeoutError):
        async with asyncio.timeout(_VOUCH_SECONDS) as limit, asyncio.TaskGroup() as group:
            for seat in seats if needed else ():
                group.create_task(ask(seat))
    return tuple(found)
