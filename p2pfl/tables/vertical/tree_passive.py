"""The messages by which vertical trees grow, and the party without labels that answers them."""

import asyncio
import logging

import numpy as np
from torch import Tensor

from p2pfl.crypto.ciphertexts import from_bytes
from p2pfl.errors import RemoteProtocolError
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor
from p2pfl.sums.masked.member import signer_of
from p2pfl.tables.vertical.comparison import Integers, array_of, tensor_of
from p2pfl.tables.vertical.grove import Grove, sides_by_bins
from p2pfl.tables.vertical.parties import Noted, PassiveParty
from p2pfl.tables.vertical.public_bins import public_cuts
from p2pfl.tables.vertical.row_ids import GROWING, ids_state, row_names
from p2pfl.tables.vertical.sealed_sums import add_by_bins, adding_cost
from p2pfl.tables.vertical.tree_settings import MAX_CLASSES, VerticalTreeSettings
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "AdoptSplits", "BoostPassiveParty", "FetchBins", "Grow", "Keep", "RowBins", "Sides", "SplitNodes", "Tallied",
    "Tally",
]  # fmt: skip

log = logging.getLogger("p2pfl.tables")


class Grow(Request[Noted], reveals=Reveals.RESIDUALS):
    """Begin tree number `output` of the `outputs` of a round, with both derivatives of some rows, encrypted."""

    round: int
    rows: Tensors
    derivatives: Tensors
    output: int = 0
    outputs: int = 1


class Tallied(Message, reveals=Reveals.COLUMN_SUMS):
    """The packed sums for each requested node, column and bin. `missing`: columns have a last bin for missing cells."""

    columns: int
    sums: Tensors
    missing: bool = False


class Tally(Request[Tallied], reveals=Reveals.ROWS):
    """Add up the derivatives by bins. `nodes`: the node of each row, from 0 to `many` - 1; -1: no node."""

    round: int
    many: int
    nodes: Tensors


class Sides(Message, reveals=Reveals.ROW_VALUES):
    """For each row of the course, 1 if it goes to the right; 0 for rows that were not requested."""

    right: Tensors


class SplitNodes(Request[Sides], tag="Split", reveals=Reveals.ROWS):
    """Split these nodes. `places`: the place of each row, or -1.

    `choices`: as for `sides_by_bins`, but without the side of missing values if the party has none.
    """

    round: int
    choices: Tensors
    places: Tensors


class Keep(Request[Noted], reveals=Reveals.NOTHING):
    """The trees of the round are complete. Save them."""

    round: int


class RowBins(Message, reveals=Reveals.ROW_BINS):
    """The bin of each cell of the course's rows, and one bit for each cell that says whether it is missing."""

    bins: Tensors
    missing: Tensors


class FetchBins(Request[RowBins], reveals=Reveals.NOTHING):
    """Send your bin numbers, in a course with `send = "bins"`."""


class AdoptSplits(Request[Noted], reveals=Reveals.CHOSEN_SPLITS):
    """Save your splits in the `outputs` trees of a round, which seat 0 has grown alone.

    `choices`: the number of each split's tree in the round, and then as for `sides_by_bins`.
    """

    round: int
    outputs: int
    choices: Tensors


class BoostPassiveParty(PassiveParty):
    """A party without labels: adds up encrypted derivatives or sends its bins, and answers for its splits."""

    def __init__(self, context: SeatContext) -> None:
        self._rules: VerticalTreeSettings = context.settings  # needed by the constructor below
        super().__init__(context)
        public = public_cuts(self.table, context.data, self._rules.bins) if self._rules.column_epsilon else {}
        if self._rules.column_epsilon and len(public) < len(self.table.features):
            log.warning("column_epsilon does not hold for the columns that this run's course does not list")
        self._grove = Grove(self.table, self._rules, public)
        self._rows: Integers = np.zeros(0, np.int64)  # the training rows that this tree uses
        self._derivatives: list[int] = []  # their derivatives, encrypted
        self._output = 0  # the number of this tree in its round
        self._recall()

    @property
    def params(self) -> Tensor:
        """The splits of this party, in the form of `Trees`."""
        return self._grove.params

    @property
    def has_public_bins(self) -> bool:
        return bool(self._rules.column_epsilon)

    def begin(self, round: int) -> None:
        self.round, before = round, self._grove.cuts
        self._grove.begin(self.rows, self.training, self.used, self.least)
        if self._rules.column_epsilon and before.size and not np.array_equal(before, self._grove.cuts):
            self.training, self._grove.cuts = 0, before
            raise RemoteProtocolError("other rows were requested than before, which would draw the noise anew")

    def state(self) -> RoleState:
        return {"round": self.round, "params": self.params}

    def resume(self, state: RoleState) -> None:
        self.round = int(state["round"])
        self._grove.resume(as_tensor(state["params"]))
        self._recall()

    def _recall(self) -> None:
        """Restore the splits of an incomplete tree that others continued after this node was killed."""
        journal = self._durable.journal
        if journal is not None and (kept := journal.kept(GROWING)) is not None:
            self._grove.resume(as_tensor(kept["params"]))

    def _require(self, peer: Peer, send: str) -> None:
        """Raise RemoteProtocolError unless the active party asks, and this host's own course has this `send`."""
        require_seat(peer, 0)
        if send != self._rules.send:
            raise RemoteProtocolError(f"{send} were requested, but course.send is {self._rules.send!r}")
        if not self.training:
            raise RemoteProtocolError(f"{send} were requested before the rows were matched")

    def _make_room(self, round: int, outputs: int) -> None:
        """The party learns the number of trees in a round from the first of them."""
        known = self._grove.outputs
        if round >= self._rules.rounds or not 1 <= outputs <= MAX_CLASSES or known not in (1, outputs):
            raise RemoteProtocolError(f"{outputs} trees in round {round + 1} were requested, but the course has none")
        if outputs != known:
            self._grove.make_room(outputs)

    def _checked(self, choices: Integers, *limits: int) -> Integers:
        """Raise RemoteProtocolError for impossible splits. `limits`: those of numbers that come before a split."""
        missing = self._grove.has_missing
        limits += (self._grove.inner, self._grove.codes.shape[1], self._rules.bins - 1 + missing, 1 + missing)
        if choices.shape[1:] != (len(limits),) or (choices < 0).any() or (choices >= limits).any():
            raise RemoteProtocolError("an impossible split was requested")
        return choices

    @Grow.handler
    async def grow(self, request: Grow, peer: Peer) -> Noted:
        self.expect(peer, request.round)
        self._require(peer, "sums")
        if not 0 <= request.output < request.outputs:
            raise RemoteProtocolError(f"tree {request.output + 1} of {request.outputs} was requested")
        self._make_room(request.round, request.outputs)
        self._rows, self._output = self.drawn(request.rows), request.output
        content = array_of(request.derivatives, np.uint8, rows=len(self._rows))
        self._derivatives = await asyncio.to_thread(from_bytes, self.public, content.tobytes())
        self._grove.clear(slice(self._tree, self._tree + 1))
        return Noted()

    @property
    def _tree(self) -> int:
        return self.round * self._grove.outputs + self._output

    @Tally.handler
    async def tally(self, request: Tally, peer: Peer) -> Tallied:
        self.expect(peer, request.round)
        nodes = array_of(request.nodes, np.int64, rows=len(self._rows))
        if not self._derivatives or not nodes.max() < request.many <= self._grove.inner:
            raise RemoteProtocolError(f"sums for {request.many} nodes were requested, but this tree has fewer")
        codes, missing = self._grove.codes[self._rows], self._grove.has_missing
        shape = request.many, codes.shape[1], self._rules.bins + missing
        cost = adding_cost(self.public, nodes, shape)
        sums = await self.work.add(*cost, add_by_bins, self.public, self._derivatives, nodes, codes, shape)
        return Tallied(codes.shape[1], tensor_of(sums), missing)

    @SplitNodes.handler
    async def split(self, request: SplitNodes, peer: Peer) -> Sides:
        self.expect(peer, request.round)
        self._require(peer, "sums")
        choices, places = array_of(request.choices, np.int64), array_of(request.places, np.int64, rows=len(self.rows))
        choices = self._checked(np.pad(choices, ((0, 0), (0, 1))) if choices.shape[1:] == (3,) else choices)
        right, least = sides_by_bins(self._grove.codes, self._rules.bins, choices, places), self.least
        trained = places[: self.training]
        for place in choices[:, 0].tolist():
            if np.bincount(right[: self.training][trained == place], minlength=2).min() < least:
                raise RemoteProtocolError(f"a split with fewer than {least} rows on one side was requested")
        self._grove.store(self._tree, choices)
        # from now on, the active party relies on these splits
        await self._durable.keep(peer.node, GROWING, {"params": self.params, **ids_state(self.table, self.rows)})
        return Sides(tensor_of(right))

    @Keep.handler
    async def keep(self, request: Keep, peer: Peer) -> Noted:
        """Complete the round. If the active party did not get our answer, it asks again and gets the same answer."""
        if request.round != self.round - 1:
            self.expect(peer, request.round)
            self.round += 1
            await self.committed(peer.node)
        return Noted()

    @FetchBins.handler
    async def fetch_bins(self, request: FetchBins, peer: Peer) -> RowBins:
        self._require(peer, "bins")
        codes = self._grove.codes
        if epsilon := self._rules.column_epsilon:
            names = np.array(row_names(self.table), object)[self.rows]
            codes = await asyncio.to_thread(self._grove.noisy_codes, signer_of(peer.node), epsilon, names)
        missing = codes == self._rules.bins
        return RowBins(tensor_of(np.where(missing, 0, codes).astype(np.uint8)), tensor_of(np.packbits(missing)))

    @AdoptSplits.handler
    async def adopt_splits(self, request: AdoptSplits, peer: Peer) -> Noted:
        """Complete the round. The active party may send it again, if it has lost our answer or another party."""
        self._require(peer, "bins")
        if request.round != max(0, self.round - 1):
            self.expect(peer, request.round)
        choices = self._checked(array_of(request.choices, np.int64), request.outputs)
        self._make_room(request.round, request.outputs)
        first = request.round * request.outputs
        self._grove.clear(slice(first, first + request.outputs))
        for output in range(request.outputs):
            self._grove.store(first + output, choices[choices[:, 0] == output, 1:])
        self.round = request.round + 1
        await self.committed(peer.node)
        return Noted()
