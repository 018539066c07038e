"""Spreads changes over any graph, in the background: nodes announce what they have, and fetch what they lack.

So each change reaches each node once, whether it comes directly, over several links, or after an absence.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace

import numpy as np
import torch

from p2pfl.errors import LinkError, RemoteError, RemoteProtocolError
from p2pfl.learn.params import as_buffer
from p2pfl.node.connection import Connection
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.gossip.catch_up import links
from p2pfl.rounds.gossip.node import neighborhood
from p2pfl.rounds.gossip.own_pace import packed
from p2pfl.rounds.offload import offload
from p2pfl.rounds.streaming.change_log import ChangeId, ChangeLog, FragmentChange, LogSummary
from p2pfl.rounds.streaming.common_model import CommonModel
from p2pfl.rounds.streaming.messages import ChangeSent, ChangesKept, SendChange, SendTotal, TotalSent
from p2pfl.topology.schedule import Schedule
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = ["Announcement", "ChangeExchange"]

_AT_ONCE = 8  # changes that are fetched from one neighbour


@dataclass(slots=True)
class Announcement:
    """The latest news of a neighbour."""

    peer: Peer
    round: int
    agreed: int
    summary: LogSummary
    failed: bool = False  # it did not deliver, and is not asked again before its next announcement


class ChangeExchange:
    """The role that keeps one node's log and common model, and exchanges changes with its neighbours."""

    def __init__(self, common: CommonModel, schedule: Schedule, seat: int, rounds: int, history: int) -> None:
        """`history`: the number of rounds whose changes are kept."""
        self.log, self.common = ChangeLog(), common
        self.lead = history // 4
        """The number of rounds by which training may be ahead of the links."""
        self._parts, self._schedule, self._seat = common.fragments.parts, schedule, seat
        self._rounds, self._history = rounds, history
        self._neighbors = neighborhood(schedule, seat)
        self._total = (TensorSpec("total", "i64", (len(common.total),)),)
        self._round, self._agreed, self._idle, self._finished = 0, 0, True, False
        self._heard: dict[int, Announcement] = {}
        self._told: dict[int, tuple[Connection, ChangesKept]] = {}
        self._telling: set[int] = set()
        self._fetching: dict[ChangeId, int] = {}  # with the seat that was asked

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
        return {each for each in offered - self.log.changes.keys() if each.round in self._room(self.log.first)}

    def _room(self, first: int) -> range:
        return range(first, min(self._rounds, first + 2 * self._history))

    async def apply(self, node: Node, round: int) -> None:
        """Bring the common model to the start of this round, and forget old changes."""
        changes, log = dict(self.log.changes), self.log
        self.common = await offload(len(self.common.total), self.common.before, round, changes)
        for each, reason in self.common.refused.items():
            node.emit(UpdateMissing(each.round + 1, f"seat {each.seat}", reason, "unusable"))
        if (first := round - self._history) > log.first:
            log.forget(first, LogSummary(log.first, log.forgotten, changes.keys()).mark(first))
            node.notify_change()

    async def repair(self, node: Node) -> bool:
        """Ask for a neighbour's model if it contains more of the forgotten changes. Returns whether one was asked."""
        oldest = min((each.round for each in self.lacking(node)), default=self._rounds)
        for news in self.heard(node).values():
            if not news.failed and news.summary.first <= oldest and news.summary.outweighs(self.log.summary):
                try:
                    news.failed = not self._adopt(await news.peer.ask(SendTotal(self.log.first)))
                except (LinkError, RemoteError, RemoteProtocolError) as error:
                    news.failed = True
                    node.emit(UpdateMissing.because(self._round + 1, news.peer.name, error))
                node.notify_change()
                return True
        return False

    def _adopt(self, sent: TotalSent) -> bool:
        if sent.total.schema != self._total or not self.log.first <= sent.first < self._rounds:
            raise RemoteProtocolError(f"received {sent.total} for round {sent.first + 1}, which was not asked for")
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
                self.log.add(name, FragmentChange(sent.work, self._parts.packed(sent.change)))
            else:
                raise RemoteProtocolError(f"received {sent.change} instead of a change")
        except LinkError:
            news.failed = True  # others have it too, and a new link brings a new announcement
        except (RemoteError, RemoteProtocolError) as error:
            news.failed = True
            node.emit(UpdateMissing.because(name.round + 1, news.peer.name, error))
        finally:
            del self._fetching[name]
            node.notify_change()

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
        places = np.flatnonzero(np.unpackbits(np.frombuffer(told.kept, np.uint8), bitorder="little")).tolist()
        kept = frozenset(ChangeId(told.first + place // n, place % n) for place in places)
        self._heard[seat] = Announcement(peer, told.round, told.agreed, LogSummary(told.first, told.forgotten, kept))
        if told.answer:
            self._told.pop(seat, None)
        peer.node.notify_change()

    @SendChange.handler
    async def send_change(self, request: SendChange, peer: Peer) -> ChangeSent:
        require_seat(peer, *self._neighbors)
        found = self.log.changes.get(ChangeId(request.round, request.seat))
        return ChangeSent(1, None) if found is None else ChangeSent(found.work, self._parts.tensors(found.packed))

    @SendTotal.handler
    async def send_total(self, request: SendTotal, peer: Peer) -> TotalSent:
        """Send a recent model, so that the changes after it are still there when it has arrived."""
        require_seat(peer, *self._neighbors)
        first = max(request.first, self.log.first, self._round - self.lead)
        mark = self.log.summary.mark(first)
        then = await offload(len(self.common.total), self.common.before, first, dict(self.log.changes))
        return TotalSent(first, mark, Tensors(self._total, (as_buffer(then.total),)))
