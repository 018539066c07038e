"""Weighs the sites of a gossip course by their rows, as `course.weights = "examples"` asks.

Neighbours tell each other their numbers of rows, n. The weight w_ij of a neighbour's model then becomes

    w_ij n_j / max(m_i, m_j)        m_i = sum over k of w_ik n_k, the mean of the rows around i

So n_i w_ij = n_j w_ji, and mixing keeps the mean of all models weighted by their rows. No row of weights exceeds one,
and sites of one size keep their weights. On a full graph, each node gets the mean that a server would take.

A node has no m while its neighbours change, or one of them has never told its rows. It uses max(n_i, n_j) instead, as
in W. K. Hastings: "Monte Carlo sampling methods using Markov chains and their applications", Biometrika 57, 1970.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import NamedTuple

from p2pfl.errors import ImpossibleValue, LinkClosed
from p2pfl.journal.entries import JournalEntry
from p2pfl.node.connection import Connection
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.gossip.catch_up import links
from p2pfl.rounds.gossip.round_weights import check_weight
from p2pfl.rounds.script_hooks import script_of
from p2pfl.topology.weights import own_weight, topology_weights
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals

__all__ = ["MOST_ROWS", "RowCount", "RowCounts", "SiteWeight"]

MOST_ROWS = 1 << 53
"""A float holds every count up to this."""


class RowCount(Message, reveals=Reveals.ROW_COUNTS):
    """The sender's number of rows, and the mean of the rows around it; 0 if it has no such mean."""

    rows: int
    around: float

    def __post_init__(self) -> None:
        if not (0 < self.rows <= MOST_ROWS and 0 <= self.around <= MOST_ROWS):
            raise ImpossibleValue(f"a site cannot have {self.rows} rows, with a mean of {self.around} around it")


class SiteWeight(Message, reveals=Reveals.ROW_COUNTS):
    """Replaces RowCount for a script, whose weight may be a fraction or 0. Nodes in step use round_weights.py."""

    rows: float

    def __post_init__(self) -> None:
        check_weight(self.rows)


class _Heard(NamedTuple):
    rows: float
    around: float = 0.0


class RowCounts:
    """The role that exchanges numbers of rows with the neighbours."""

    def __init__(self, context: SeatContext, neighbors: Callable[[], Collection[int]], *, in_step: bool) -> None:
        """`neighbors` gives the seats of the present neighbours. `in_step`: the node mixes all of them in a round."""
        journal = context.journal
        kept = {} if journal is None else journal.kept(JournalEntry.ROW_COUNT) or {}
        known = 0 if context.learner.is_script else len(context.learner.shard or ())
        rows = kept.get("rows", max(1, known))
        self.rows: float = rows if isinstance(rows, float) else int(rows)
        """Of this node, as its last training has counted them. Only the weight of a script is a float."""
        self._in_step = in_step
        self._durable = RoundStore(context.journal)
        self._neighbors = neighbors
        self._is_counted = "rows" in kept
        self._around = 0.0  # as the neighbours have it for the current round
        self._telling = asyncio.Lock()  # so that no model overtakes a count that another task is sending
        self._is_answering = False
        self._heard: dict[int, _Heard] = {}  # by seat
        self._told: dict[int, tuple[Connection, Message]] = {}  # by seat
        self.fixed_row: dict[int, float] = {}
        """The weights of the neighbours in the mean around this node; empty if it has no such mean."""
        if in_step and context.topology.period == 1 and not context.least:
            self.fixed_row = topology_weights(context.topology.at(0), context.seat)

    def of(self, seat: int) -> float:
        """The rows of a seat. One that has not told them counts as much as this node."""
        return self._heard[seat].rows if seat in self._heard else self.rows

    def weighted(self, row: Mapping[int, float]) -> dict[int, float]:
        """The mixing weights of the neighbours, by seat, from those that they would have with equal rows."""
        found = {}
        for seat, weight in row.items():
            theirs = self._heard.get(seat) or _Heard(self.rows)
            if not self.rows or not theirs.rows:  # the rule would cut the graph at a site with the weight 0
                found[seat] = weight
                continue
            larger = max(self.rows, theirs.rows)
            found[seat] = weight * theirs.rows / max(self._around or larger, theirs.around or larger)
        return found

    async def count(self, node: Node, rows: float) -> None:
        """Take the rows of a training, and tell the neighbours that do not know them."""
        if not script_of(node).traits.has_free_weights:
            await self.keep(node, min(max(1, rows), MOST_ROWS))
            await self._tell(node)
        elif not self._in_step:
            await self.keep(node, float(rows))
            await self._tell(node)

    async def keep(self, node: Node, rows: float) -> None:
        """Store the rows by which this node's model counts from now on."""
        if rows != self.rows or not self._is_counted:
            self.rows, self._is_counted = rows, True
            await self._durable.keep(node, JournalEntry.ROW_COUNT, {"rows": rows})

    def final_weight(self, node: Node) -> float:
        """The weight of this node in the final model. A script that has made no round has none."""
        if not script_of(node).traits.has_free_weights:
            return self.rows
        return float(self.rows) if self._is_counted else 0.0

    async def settle(self, node: Node, is_awaited: Callable[[int], bool]) -> None:
        """Wait for the rows of the awaited neighbours, and tell their mean. Both ends of a link then weigh alike."""
        while True:
            looked = node.changes
            await self._tell(node)
            if not any(is_awaited(seat) for seat in self.fixed_row if seat not in self._heard):
                break
            await node.change(looked)
        self._around = self._mean_around()
        await self._tell(node)

    def _mean_around(self) -> float:
        row = self.fixed_row
        if not row or not row.keys() <= self._heard.keys():
            return 0.0
        others = math.fsum(weight * self.of(seat) for seat, weight in row.items())
        return min(max(0.0, own_weight(row)) * self.rows + others, float(MOST_ROWS))

    async def _tell(self, node: Node) -> None:
        """Send the own count to each neighbour that does not have it over its present link."""
        async with self._telling:
            is_free = script_of(node).traits.has_free_weights
            count = SiteWeight(self.rows) if is_free else RowCount(int(self.rows), self._around)
            before = self._told
            self._told = {seat: (link, count) for seat, link in links(node, self._neighbors()).items()}
            fresh = [link for seat, (link, _) in self._told.items() if before.get(seat) != (link, count)]
            await node.tell_all([node.peer(link.link.remote) for link in fresh], count)

    async def _answer(self, node: Node) -> None:
        """Tell neighbours that have restarted, and wait for the count. At most one such task waits for its turn."""
        async with self._telling:
            self._is_answering = False
        with suppress(LinkClosed):  # the node has stopped
            await self._tell(node)

    @RowCount.handler
    def row_count(self, message: RowCount, peer: Peer) -> None:
        self._note(_Heard(message.rows, message.around), peer)

    @SiteWeight.handler
    def site_weight(self, message: SiteWeight, peer: Peer) -> None:
        if not script_of(peer.node).traits.has_free_weights:
            raise ImpossibleValue("received the weight of a script, but the course has no scripts")
        self._note(_Heard(message.rows), peer)

    def _note(self, heard: _Heard, peer: Peer) -> None:
        """Note a count. In an open course, its sender may become a neighbour only in a moment."""
        node = peer.node
        if peer.seat is None:
            return
        if peer.seat not in self._heard:
            present = self._neighbors()
            self._heard = {seat: each for seat, each in self._heard.items() if seat in present or node.hears(seat)}
        self._heard[peer.seat] = heard
        node.notify_change()
        if self._is_counted and not self._is_answering:
            self._is_answering = True
            node.spawn(self._answer(node))
