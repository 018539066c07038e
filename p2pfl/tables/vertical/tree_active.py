"""The party with the labels in vertical trees: it finds the splits, from encrypted sums or from the bins of others."""

import asyncio
import json
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.errors import RemoteProtocolError
from p2pfl.formats.studies import with_gains
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.learn.columns.boosted_trees import trees_in_round
from p2pfl.learn.columns.tree_growing import BinLayout, ColumnBins, SplitRules, best_splits, histograms, importance
from p2pfl.learn.columns.tree_objectives import FRACTION_BITS, ONE
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor
from p2pfl.tables.vertical.comparison import Integers, array_of, tensor_of
from p2pfl.tables.vertical.grove import Grove, sides_by_bins
from p2pfl.tables.vertical.parties import ActiveParty
from p2pfl.tables.vertical.sealed_sums import open_sums, seal_derivatives
from p2pfl.tables.vertical.tree_passive import (
    AdoptSplits,
    FetchBins,
    Grow,
    Keep,
    RowBins,
    Sides,
    SplitNodes,
    Tallied,
    Tally,
)
from p2pfl.tables.vertical.tree_settings import VerticalTreeSettings

__all__ = ["Sums", "TreeActiveParty"]

Sums = dict[int, Integers]
"""By seat: the sums of both derivatives, of shape (nodes, cells, 2)."""


class _Split(NamedTuple):
    gain: float
    owner: int
    choice: tuple[int, int, int, int]  # see `sides_by_bins`


class TreeActiveParty(ActiveParty):
    """The party with the labels: grows the trees of a round. A subclass says what they fit, and how they add up."""

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context)
        self._rules: VerticalTreeSettings = context.settings
        self._grove = Grove(self.table, self._rules)
        self._grove.make_room(trees_in_round(len(self.table.classes)))
        self._gains = np.zeros((2, *self._grove.splits.shape[1:]))  # of each split: the gain, and its owner's column
        self._codes: dict[int, Integers] = {}  # by seat: the bins that this party knows
        self._layouts: dict[int, BinLayout] = {}
        self._rows: Integers = np.zeros(0, np.int64)  # the training rows that this round uses
        self._shifts: Integers = np.zeros(2, np.int64)  # the low bits of this tree's derivatives that are 0
        self.z: Floats = np.zeros((0, 0))
        """The sums of the leaves so far, for each row of the course and each tree of a round."""

    @abstractmethod
    def derivatives(self) -> Integers:
        """The first and second derivatives for all training rows, `fixed`, of shape (trees in a round, rows, 2)."""

    @abstractmethod
    def split_rules(self, derivatives: Integers) -> SplitRules:
        """The rules for a tree that fits these derivatives, of shape (rows, 2)."""

    @abstractmethod
    def leaves(self, first: Floats, second: Floats) -> Floats:
        """The values of leaves with these sums of derivatives."""

    @abstractmethod
    def measured(self) -> dict[str, float]:
        """The metrics after the trees of this round were added to `z`."""

    def allowed(self, tree: int, nodes: Integers, columns: int) -> npt.NDArray[np.bool_]:
        """(nodes, columns) which columns of all parties the nodes at these places may split."""
        return np.ones((len(nodes), columns), bool)

    @property
    def params(self) -> Tensor:
        """The owner of each split, the active party's own splits, and the leaves, in the form of `Trees`."""
        return self._grove.params

    @property
    def importance(self) -> dict[str, float]:
        """The share of each column in the gain of all splits. A passive party's columns are known only by number."""
        used, names = self._gains[0] > 0, self.table.features
        keys = np.stack([self._grove.splits[0][used], self._gains[1][used]], 1).astype(np.int64)
        columns, numbers = np.unique(keys, axis=0, return_inverse=True)
        shares = importance(numbers.ravel(), self._gains[0][used], len(columns)).tolist() if used.any() else []
        named = (names[at] if names and not seat else f"seat {seat}, column {at + 1}" for seat, at in columns.tolist())
        return dict(sorted(zip(named, shares, strict=True), key=lambda pair: -pair[1]))

    def begin(self) -> None:
        self._grove.begin(self.rows, self.training, self.used)
        self._codes[0] = self._grove.codes
        self._layouts[0] = self._layout(self._grove.codes.shape[1], self._grove.has_missing)
        if len(self.z) != len(self.rows):
            self.z = np.zeros((len(self.rows), self._grove.outputs))

    async def admitted(self, node: Node, seats: Sequence[int]) -> None:
        if not self._rules.encrypts:
            for seat, answer in (await self.ask(node, dict.fromkeys(seats, FetchBins()))).items():
                codes = self._codes[seat] = self._read_bins(answer)
                self._layouts[seat] = self._layout(codes.shape[1], bool((codes == self._rules.bins).any()))

    def _read_bins(self, answer: RowBins) -> Integers:
        bins = array_of(answer.bins, np.uint8, rows=len(self.rows))
        missing = np.unpackbits(array_of(answer.missing, np.uint8, rows=-(-bins.size // 8)), count=bins.size)
        if bins.ndim != 2 or not bins.size or bins.max() >= self._rules.bins:
            raise RemoteProtocolError(f"a party sent other bin numbers than {self._rules.bins} bins have")
        numbers: Integers = np.where(missing.reshape(bins.shape), self._rules.bins, bins.astype(np.int64))
        return numbers

    def _layout(self, columns: int, missing: bool) -> BinLayout:
        return BinLayout([ColumnBins(self._rules.bins, missing)] * columns)

    def state(self) -> RoleState:
        """The state has the importance as JSON too, because a simulation reports from the last state."""
        return {**super().state(), "importance": json.dumps(self.importance)}

    def kept(self) -> RoleState:
        return {"params": self.params, "z": torch.from_numpy(self.z), "gains": torch.from_numpy(self._gains.copy())}

    def found(self, kept: RoleState) -> None:
        self._grove.resume(as_tensor(kept["params"]))
        self.z = as_tensor(kept["z"]).numpy().reshape(-1, self._grove.outputs)
        self._gains = as_tensor(with_gains(kept, self._gains.shape)["gains"]).numpy().copy()

    def drop_after(self, rounds: int) -> None:
        """Delete the trees after so many rounds."""
        later = slice(rounds * self._grove.outputs, None)
        self._grove.clear(later)
        self._gains[:, later] = 0

    async def run_round(self, node: Node, round: int) -> dict[str, float]:
        self._rows = self.draw(round)
        derivatives = self.derivatives()[:, self._rows]
        while True:
            self.drop_after(round)
            grown = [await self._grow(node, output, each) for output, each in enumerate(derivatives)]
            if await self._concluded(node, [splits for _, splits in grown]):
                break
        self.z = self.z + np.stack([values for values, _ in grown], 1)
        return self.measured()

    async def _concluded(self, node: Node, trees: Sequence[Sequence[_Split]]) -> bool:
        """Let the passive parties save the round. Returns False if one is lost before it has its splits."""
        if self._rules.encrypts:
            await self.ask(node, dict.fromkeys(self.present, Keep(self.round)))
            return True
        asked = {}
        for seat in self.present:
            own = [(output, *each.choice) for output, tree in enumerate(trees) for each in tree if each.owner == seat]
            asked[seat] = AdoptSplits(self.round, len(trees), tensor_of(np.array(own, np.int64).reshape(-1, 5)))
        await self.ask(node, asked)
        return all(each.owner in (0, *self.present) for tree in trees for each in tree)

    async def _grow(self, node: Node, output: int, derivatives: Integers) -> tuple[np.ndarray, list[_Split]]:
        """Grow one tree. Returns the value of each row's leaf, and the splits."""
        tree, inner = self.round * self._grove.outputs + output, self._grove.inner
        # a ciphertext has room for derivatives up to 1, so larger ones lose low bits; likewise without encryption
        largest = np.abs(derivatives).max(0).tolist()
        self._shifts = np.array([max(0, (each - 1).bit_length() - FRACTION_BITS) for each in largest])
        derivatives = derivatives >> self._shifts << self._shifts
        if self._rules.encrypts:
            sealed = await self.work.seal(len(derivatives), seal_derivatives, self.sealer, derivatives >> self._shifts)
            grow = Grow(self.round, tensor_of(self._rows), tensor_of(sealed), output, self._grove.outputs)
            await self.ask(node, dict.fromkeys(self.present, grow))
        rules, made = self.split_rules(derivatives), list[_Split]()
        places: Integers = np.zeros(len(self.rows), np.int64)
        nodes: Integers = np.zeros(1, np.int64)  # the places that may be split
        above = Sums()
        for _ in range(self._rules.depth):
            sums = await self._tally(node, nodes, places[self._rows], derivatives, above) if len(nodes) else {}
            right, splits = await self._split(node, self._choices(tree, nodes, sums, rules), places)
            parents = np.isin(nodes, [each.choice[0] for each in splits])
            above = {seat: each[parents] for seat, each in sums.items()}
            places, nodes = 2 * places + 1 + right, (2 * nodes[parents, None] + np.arange(1, 3)).ravel()
            made += splits
        for gain, owner, (place, column, _, _) in made:
            self._grove.splits[0, tree, place], self._gains[:, tree, place] = owner, (gain, column)
        self._grove.store(tree, _choices_of(made, 0))
        first, second = (np.bincount(places[self._rows] - inner, each, inner + 1) / ONE for each in derivatives.T)
        self._grove.leaves[tree] = self.leaves(first, second)
        return self._grove.leaves[tree][places - inner], made

    async def _tally(self, node: Node, nodes: Integers, places: Integers, derivatives: Integers, above: Sums) -> Sums:
        """The sums for the root, or for pairs of siblings whose parents have the sums `above`.

        Only the smaller of two siblings is added up; the other one is the difference.
        """
        counts = np.bincount(places, minlength=self._grove.inner)[nodes]
        smaller = np.arange(0, len(nodes), 2) + (counts.reshape(-1, 2).argmin(1) if above else 0)
        numbers, many = np.full(self._grove.inner, -1), len(smaller)
        numbers[nodes[smaller]] = np.arange(many)
        sums = await asyncio.to_thread(self._add, numbers[places], many, derivatives)
        if self._rules.encrypts:
            tally = Tally(self.round, many, tensor_of(numbers[places]))
            for seat, answer in (await self.ask(node, dict.fromkeys(self.present, tally))).items():
                sums[seat] = await self.work.open(len(array_of(answer.sums, np.uint8)), self._open, answer, many)
                if not above:
                    self._layouts[seat] = self._layout(answer.columns, answer.missing)
        for seat, added in sums.items() if above else ():
            sums[seat] = np.empty((len(nodes), *added.shape[1:]), np.int64)
            sums[seat][smaller], sums[seat][smaller ^ 1] = added, above[seat] - added
        return sums

    def _add(self, nodes: Integers, many: int, derivatives: Integers) -> Sums:
        """The sums for the columns whose bins this party knows."""
        found, taken = {}, nodes >= 0
        for seat in sorted(self._codes.keys() & {0, *self.present}):
            layout = self._layouts[seat]
            cells = layout.cells_of(self._codes[seat][self._rows[taken]])
            found[seat] = histograms(cells, derivatives[taken], nodes[taken], many, layout)
        return found

    def _open(self, answer: Tallied, nodes: int) -> Integers:
        """Decrypt the sums of a passive party, of shape (nodes, cells, 2)."""
        shape = nodes, answer.columns, self._rules.bins + answer.missing
        sums = open_sums(self.sealer, array_of(answer.sums, np.uint8), len(self._rows), shape)
        return sums.reshape(nodes, -1, 2) << self._shifts

    def _choices(self, tree: int, nodes: Integers, sums: Sums, rules: SplitRules) -> list[_Split]:
        """The best split of each node; of equal ones, that of the first seat. Nodes without any gain are left out."""
        if not sums:
            return []
        ends = np.cumsum([len(self._layouts[seat].columns) for seat in sums])
        allowed = np.split(self.allowed(tree, nodes, int(ends[-1])), ends[:-1], 1)
        found: dict[int, _Split] = {}
        for (seat, own), flags in zip(sums.items(), allowed, strict=True):
            layout = self._layouts[seat]
            best = best_splits(own, layout, rules, flags)
            for place, split, gain in zip(nodes.tolist(), best.split.tolist(), best.gain.tolist(), strict=True):
                if split >= 0 and (place not in found or gain > found[place].gain):
                    column = int(layout.column[split])
                    last = int(layout.low[split] - layout.starts[column]) - 1
                    found[place] = _Split(gain, seat, (place, column, last, int(layout.missing_right[split])))
        return [found[place] for place in sorted(found)]

    async def _split(self, node: Node, splits: Sequence[_Split], places: Integers) -> tuple[Integers, list[_Split]]:
        """Split the nodes. Returns which rows go to the right, and the splits without those of lost passive parties."""
        right, asked = np.zeros(len(places), np.int64), dict[int, SplitNodes]()
        for owner in {each.owner for each in splits}:
            choices = _choices_of(splits, owner)
            if owner in self._codes:
                right |= sides_by_bins(self._codes[owner], self._rules.bins, choices, places)
            else:
                shown = np.where(np.isin(places, choices[:, 0]), places, -1)
                choices = choices[:, : 3 + self._layouts[owner].columns[0].missing]
                asked[owner] = SplitNodes(self.round, tensor_of(choices), tensor_of(shown))
        answers: Mapping[int, Sides] = await self.ask(node, asked) if asked else {}
        for answer in answers.values():
            right |= array_of(answer.right, np.uint8, rows=len(places)) & 1
        return right, [each for each in splits if each.owner in self._codes or each.owner in answers]


def _choices_of(splits: Sequence[_Split], owner: int) -> Integers:
    return np.array([each.choice for each in splits if each.owner == owner], np.int64).reshape(-1, 4)
