"""SWIFT, wait-free gossip: every node keeps the last model of each neighbour, and averages with those that it has.

M. Bornstein, T. Rabbani, E. Wang, A. S. Bedi, F. Huang: "SWIFT: Rapid Decentralized Federated Learning via Wait-Free
Model Communication", ICLR 2023, https://arxiv.org/abs/2210.14026.

A node works at its own speed, and never waits for another. In each round, it sends its model x_i to its neighbours and
trains. Then it averages x_i with the stored models x_j, and adds the result of the training:

    x_i <- x_i + sum_j w_ij s(t_j) (x_j - x_i) + (y_i - x_i)        y_i = what training has made of x_i

x_j arrived t_j of the node's own rounds ago. Each row of w sums to one. The weight of late or missing models goes to
the receiver's own model.

It helps if devices differ in speed, because D-PSGD waits for the slowest. Fast nodes train and send more in the same
time.

Deviations: a round has several local steps, as is usual. The paper has no s, which is `discount = "constant"`. It
weights neighbours by the influence that each node should have; here, the weights are those of the topology, or
Metropolis weights if it has none. If a link is slower than the rounds, the newest model replaces those that wait for
the link. The model of a neighbour that has left or finished its rounds no longer counts, because it would hold back the
others.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import Algorithm, RoleState, SeatContext, Traits, as_tensor
from p2pfl.rounds.gossip.assemble import everybody, symmetric
from p2pfl.rounds.gossip.asynchronous import AsyncGossip, Letter, Mailbox
from p2pfl.rounds.gossip.catch_up import Lead
from p2pfl.rounds.gossip.robust import check_robust_gossip
from p2pfl.rounds.gossip.settings import DefendedSettings
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.running_statistics import with_statistics
from p2pfl.rounds.staleness import Discount, Staleness
from p2pfl.system.offload import offload
from p2pfl.topology.weights import own_weight, topology_weights

__all__ = ["SWIFT", "SwiftNode", "SwiftSettings"]


@dataclass(frozen=True, slots=True)
class SwiftSettings(DefendedSettings):
    """The settings of swift, in the table [course] of a course file."""

    name: str = "swift"
    discount: Discount = "polynomial"
    """The rule by which a neighbour's model loses weight, if it arrived t rounds ago. `polynomial`: (1 + t)^-a.
    `hinge`: the full weight until t = b, then 1 / (a (t - b) + 1). `exponential`: e^(-a t). `constant`: always the full
    weight.
    """
    discount_a: float = bounded(0.5, least=0)
    """a in the formulas of `discount`."""
    discount_b: float = bounded(4.0, least=0)
    """b in the formulas of `discount`."""

    @property
    def staleness(self) -> Staleness:
        return Staleness(self.discount, self.discount_a, self.discount_b)


class SwiftNode(AsyncGossip):
    """A node that averages with the last models of its neighbours."""

    _settings: SwiftSettings
    _stays = True  # slower nodes may come late, and ask for our round

    def __init__(
        self,
        learner: Learner,
        settings: SwiftSettings,
        row: dict[int, float],
        stop: int | None = None,
        journal: Journal | None = None,
    ) -> None:
        """`row`: by seat, the weight of each neighbour's model if it is new."""
        super().__init__(learner, settings, tuple(row), stop, journal)
        self._row = row
        self._staleness = settings.staleness
        self._mail = Mailbox()
        self._statistics = torch.empty(0)  # the running statistics as the last training has left them
        self._posted: dict[int, Model] = {}  # by receiver: the newest model that waits for its link
        self._busy: set[int] = set()  # receivers that are being sent a model

    def state(self) -> RoleState:
        state = {**super().state(), **self._mail.state()}
        if len(self._statistics):
            state["statistics"] = self._statistics
        return state

    def _restore(self, state: RoleState) -> None:
        super()._restore(state)
        self._mail = Mailbox.restored(state)
        self._statistics = as_tensor(state.get("statistics", torch.empty(0)))

    async def _behind(self, node: Node) -> Lead | None:
        """Never catch up: a slow node keeps what it has learned."""
        return None

    async def _run_round(self, node: Node, round: int) -> None:
        before = self.params
        self._post(node, Model(round, await self._learner.encoded(self._shown(before))))
        fitted = await self._training.fit(node, self._learner, before, round)
        there = [seat for seat in sorted(self._mail) if seat not in self._ended and node.hears(seat)]
        letters = {seat: self._mail[seat] for seat in there}
        passed = await self._screened(node, before, {seat: letter.params for seat, letter in letters.items()})
        letters = {seat: letters[seat]._replace(params=model) for seat, model in passed.items()}
        trained = before if fitted is None else fitted.params
        start = await offload(len(before), with_statistics, self._learner.model.layout, before, trained)
        averaged = await offload(len(before), self._average, start, self._rounds_run, letters)
        if fitted is not None:
            await offload(len(before), lambda: averaged.add_(trained).sub_(start))
        self._statistics = trained[self._learner.model.layout.trainable_numel :].clone()
        self.params = averaged
        await self._note_mean(node, round, letters)
        await self._close(node, round, fitted, before, [letter.params for letter in letters.values()])

    def _shown(self, params: Tensor) -> Tensor:
        """The model to send. It has the trained statistics, since a mean of means would follow the data only slowly."""
        if not len(self._statistics):
            return params
        return torch.cat((params[: -len(self._statistics)], self._statistics))

    def _average(self, own: Tensor, round: int, letters: Mapping[int, Letter]) -> Tensor:
        """The weighted mean of our own model and these models, by seat."""
        row = self._weighted(self._row)
        weights = {seat: row[seat] * self._staleness(round - letter.round) for seat, letter in letters.items()}
        mean = own * own_weight(weights)
        for seat, weight in weights.items():
            mean.add_(letters[seat].params, alpha=weight)
        return mean

    def _post(self, node: Node, model: Model) -> None:
        """Send a model to all linked neighbours, without waiting for any of them."""
        for seat in self._neighbors:
            self._posted[seat] = model
            if seat not in self._busy:
                self._busy.add(seat)
                node.spawn(self._deliver(node, seat))

    async def _deliver(self, node: Node, seat: int) -> None:
        """Send the newest model to a neighbour, as long as there is one.

        A neighbour that is not linked gets a later one.
        """
        while (model := self._posted.pop(seat, None)) is not None:
            if (peer := node.at(seat)) is not None:
                await node.tell_all([peer], model)
        self._busy.discard(seat)

    @Model.handler
    def model(self, message: Model, peer: Peer) -> None:
        seat = self._sender(message, peer)
        if (vector := self._sound(message, peer)) is not None:
            self._mail[seat] = Letter(vector, self._rounds_run)


def _roles_of(context: SeatContext) -> tuple[object, ...]:
    row = topology_weights(context.topology.union, context.seat)
    return (SwiftNode(context.learner, context.settings, row, context.stop, context.journal),)


_TRAITS = Traits(server=False, rounds=False, weighs=True)  # no I12: it averages models of different rounds
SWIFT = Algorithm(
    "swift",
    SwiftSettings,
    (SwiftNode,),
    _roles_of,
    everybody,
    "ring",
    symmetric,
    traits=_TRAITS,
    check=check_robust_gossip,
)
"""Asynchronous: nodes use the last model of each neighbour, and never wait. https://arxiv.org/abs/2210.14026"""
