"""The parties of a vertical course predict together: each has its own columns of new rows, and its part of the model.

The active party, which sits in seat 0, gets the scores of all rows that the parties have in common. Everything else is
as in the training:

- The parties learn which rows all of them have, even if that is a single one. Nobody learns other ids.
- In a regression, the active party learns for each common row the sum of a passive party's columns times their
  coefficients. The columns have the noise that they have in the training.
- With trees, the active party learns for each split of a passive party which rows go to which side, among the rows that
  reach it. The passive party learns which rows these are.

A passive party answers for the rows that its user has chosen, once for each run of this program.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.crypto.intersection import Blinding
from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.learn.columns.boosted_trees import Trees
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.messages import Finished
from p2pfl.sums.masked.member import signer_of
from p2pfl.tables.vertical.comparison import (
    ComparingParty,
    Integers,
    PassiveParties,
    array_of,
    compare,
    places_in,
    tensor_of,
)
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["Ask", "PredictingActiveParty", "PredictingPassiveParty", "scores_of", "sides_of", "summed", "walked"]

_GUEST = 0
_REJOIN_SECONDS = 30.0

Array = npt.NDArray[Any]
Applies = Callable[[Integers, Integers], Array]
"""Applies a passive party's part to some of its rows. The second argument has the node of each row in each tree; see
Apply.
"""
Ask = Callable[[Mapping[int, Integers]], Awaitable[Mapping[int, Array]]]
"""Asks passive parties, by seat, with the `nodes` of Apply. Returns their answers."""
Together = Callable[[Integers, Ask], Awaitable[Floats]]
"""Computes the scores of some of the active party's rows with the help of the passive parties."""


class Applied(Message, reveals=Reveals.ROW_VALUES):
    """The answer to Apply."""

    values: Tensors


class Apply(Request[Applied], reveals=Reveals.ROWS):
    """Apply your part of the model to these rows, given by their places in your list.

    `nodes`: for trees, the node of each row in each tree, or -1 where it is of no interest, with shape (trees, rows);
    the answer is 1 where a row goes to the right. For a regression it has no trees, and the answer has the scores.
    """

    rows: Tensors
    nodes: Tensors


class Predicted(Request[Finished], reveals=Reveals.ROWS):
    """All rows have their predictions."""

    rows: int


class PredictingPassiveParty(ComparingParty):
    """A party without labels: answers for its columns until the active party has finished."""

    def __init__(self, names: Sequence[str], apply: Applies) -> None:
        """`names`: the id of each row."""
        super().__init__(names)
        self.rows = 0
        """The number of rows that got a prediction."""
        self._apply = apply
        self._over = asyncio.Event()

    async def run(self, node: Node) -> None:
        with node.waiting("the end of the prediction"):
            await self._over.wait()

    @Apply.handler
    async def apply(self, request: Apply, peer: Peer) -> Applied:
        require_seat(peer, _GUEST)
        rows, nodes = array_of(request.rows, np.int64), array_of(request.nodes, np.int64)
        outside = rows.ndim != 1 or (len(rows) > 0 and (rows.min() < 0 or rows.max() >= len(self._order)))
        if outside or nodes.ndim != 2 or nodes.shape[1] != len(rows):
            raise RemoteProtocolError("a prediction was requested for rows that this party does not have")
        return Applied(tensor_of(await asyncio.to_thread(self._apply, self._order[rows], nodes)))

    @Predicted.handler
    async def predicted(self, request: Predicted, peer: Peer) -> Finished:
        require_seat(peer, _GUEST)
        self.rows = request.rows
        self._over.set()
        return Finished()


class PredictingActiveParty:
    """The party with the labels: gets the scores."""

    def __init__(self, names: Sequence[str], hosts: Sequence[int], together: Together) -> None:
        """`names`: the id of each row."""
        self.common: Integers = np.zeros(0, np.int64)
        """The rows that all parties have."""
        self.scores: Floats = np.zeros(0)
        """For each of these rows a number, the logit of the second of two classes, or a logit for each class."""
        self._names = names
        self._hosts = hosts
        self._together = together

    async def run(self, node: Node) -> None:
        peers = {require_seat(peer, *self._hosts): peer for peer in await node.meet(self._hosts)}
        parties, blinding = PassiveParties(node, peers, _REJOIN_SECONDS), Blinding(signer_of(node).draw)
        self.common = (await parties.common(self._names, 1)).rows
        asked, places = await compare(blinding, [self._names[row] for row in self.common], node=node), {}
        for seat, answer in (await parties.ask(dict.fromkeys(peers if len(self.common) else (), asked))).items():
            places[seat], _ = await places_in(answer, blinding, len(self.common), node)

        async def ask(nodes: Mapping[int, Integers]) -> Mapping[int, Array]:
            rows = {seat: tensor_of(places[seat]) for seat in nodes}
            requests = {seat: Apply(rows[seat], tensor_of(each)) for seat, each in nodes.items()}
            kind = np.uint8 if all(map(len, nodes.values())) else np.float64
            answers = await parties.ask(requests)
            return {seat: array_of(answer.values, kind) for seat, answer in answers.items()}

        if len(self.common):
            self.scores = await self._together(self.common, ask)
        await parties.ask(dict.fromkeys(peers, Predicted(len(self.common))))
        require(len(self.common) > 0, "the parties have no row in common; write the ids alike in all tables")


def scores_of(scores: Floats) -> Applies:
    """The part of a passive party in a regression. `scores`: for each of its rows."""
    return lambda rows, nodes: scores[rows]


def sides_of(trees: Trees, x: Array) -> Applies:
    """The part of a passive party in trees. `x`: its columns."""
    count, inner = trees.column.shape

    def apply(rows: Integers, nodes: Integers) -> Array:
        if len(nodes) != count or (nodes.size and nodes.max() >= inner):
            raise RemoteProtocolError(f"a prediction was requested for nodes that {count} trees do not have")
        return trees.sides(x[rows], nodes)

    return apply


async def summed(own: Floats, hosts: Sequence[int], ask: Ask) -> Floats:
    """The scores of a regression. `own`: those of the active party's columns."""
    answers = await ask(dict.fromkeys(hosts, np.zeros((0, len(own)), np.int64)))
    for seat, scores in answers.items():
        _check(seat, scores, own.shape)
    return np.sum([own, *answers.values()], axis=0)


async def walked(trees: Trees, x: Array, ask: Ask) -> Floats:
    """The scores of trees whose splits belong to several parties. `x`: the active party's columns."""
    owners = trees.owner.detach().numpy().astype(np.int64)
    leaves = trees.leaf.detach().numpy().astype(np.float64)
    nodes = np.zeros((len(leaves), len(x)), np.int64)
    while nodes.size and nodes[0, 0] < owners.shape[1]:
        owner = np.take_along_axis(owners, nodes, 1)
        right = trees.sides(x, np.where(owner == _GUEST, nodes, -1))
        asked = {seat: np.where(owner == seat, nodes, -1) for seat in np.unique(owner).tolist() if seat != _GUEST}
        for seat, sides in (await ask(asked) if asked else {}).items():
            _check(seat, sides, nodes.shape)
            right |= sides & 1
        nodes = 2 * nodes + 1 + right
    scores: Floats = trees.scores(torch.from_numpy(np.take_along_axis(leaves, nodes - owners.shape[1], 1).T)).numpy()
    return scores


def _check(seat: int, answer: Array, shape: tuple[int, ...]) -> None:
    if answer.shape != shape:
        raise RemoteProtocolError(f"seat {seat} answered with the shape {answer.shape}; expected {shape}")
