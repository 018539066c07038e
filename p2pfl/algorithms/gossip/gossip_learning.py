"""Gossip learning: models move at random from node to node.

Each node merges the models that it receives with its own, and trains the result.

R. Ormándi, I. Hegedűs, M. Jelasity: "Gossip Learning with Linear Models on Fully Distributed Data", Concurrency and
Computation: Practice and Experience 25(4), 2013, https://doi.org/10.1002/cpe.2858. The sending rate follows the token
accounts of Danner and Jelasity; see `token_account`. The limit for merging is from G. Danner, I. Hegedűs, M. Jelasity:
"Improving Gossip Learning via Limited Model Merging", ICCCI 2023, https://doi.org/10.1007/978-3-031-41774-0_28.

A model has an age a: the number of training steps that made it. A node with the model (x, a) that receives (y, b)
computes

    x <- (a x + b y) / (a + b),  a <- max(a, b)      or takes the older, if they differ by more than `merge_limit`
    x <- local training of x,    a <- a + its steps

and sends the result to random neighbours, as many as its token account allows. A round is one period of the account.

It helps if messages are expensive: a node sends one model per round, while D-PSGD sends one to each neighbour. So it
needs more rounds, but no more traffic. On digits with a Dirichlet(0.1) partition, its accuracy is 0.34 after 30 rounds
and 0.63 after 60. D-PSGD on a ring reaches 0.63 after 30 rounds, and has sent as much by then.

Deviations: a node trains once before it sends anything. If a neighbour sends several models while a node is busy, only
the last one counts. A training that takes longer than the period makes its round longer. A message is useful if its
model is at least as old as ours. Models that are sent at the same time go to different neighbours, and each costs one
token. With course.robust, the ages that neighbours claim do not count: a model that passes gets half the weight.
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Literal

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.errors import ImpossibleValue, require
from p2pfl.learn.training.train import FitResult
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import RoleState, Traits
from p2pfl.rounds.gossip.asynchronous import AsyncGossip, Letter, Mailbox, async_gossip_algorithm
from p2pfl.rounds.gossip.catch_up import Lead
from p2pfl.rounds.gossip.settings import DefendedSettings
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.rounds.gossip.token_account import Generalized, Proactive, Randomized, Simple, TokenAccount
from p2pfl.system.offload import offload
from p2pfl.wire.reveals import Reveals

__all__ = ["GOSSIP_LEARNING", "AgedModel", "Forwarder", "GossipLearningSettings", "merged"]

_MAX_STEPS = 1 << 53  # keeps an age in the range that every node can read, whatever a neighbour claims


@dataclass(frozen=True, slots=True)
class GossipLearningSettings(DefendedSettings):
    """The table [course] of a course file. A round is one period, in which a node may send one model on average."""

    name: str = "gossip-learning"
    period_seconds: float = bounded(5.0, above=0)
    """The length of a round."""
    account: Literal["proactive", "simple", "generalized", "randomized"] = "proactive"
    """When models are sent. `proactive`: one at the end of each period. `simple`, `generalized` and `randomized`: also
    after receiving one, as long as there are saved tokens.
    """
    capacity: int = bounded(4, least=1)
    """The number of tokens that a node can save."""
    reactivity: int = 2
    """With `generalized` and `randomized`: how slowly tokens are spent; 1: all at once."""
    merge_limit: int = bounded(-1, least=-1)
    """If the ages of two models differ by more steps than this, the older one replaces both; -1: always merge."""

    def __post_init__(self) -> None:
        DefendedSettings.__post_init__(self)
        fits = 1 <= self.reactivity <= self.capacity
        require(fits, f"course.reactivity is {self.reactivity}; it must lie in 1 to course.capacity, {self.capacity}")

    @property
    def strategy(self) -> Proactive:
        match self.account:
            case "simple":
                return Simple(self.capacity)
            case "generalized":
                return Generalized(self.capacity, self.reactivity)
            case "randomized":
                return Randomized(self.capacity, self.reactivity)
        return Proactive()


class AgedModel(Model, reveals=Reveals.OWN_MODEL):
    """A model, and the number of training steps that made it."""

    age: int

    def __post_init__(self) -> None:
        if not 0 <= self.age <= _MAX_STEPS:
            raise ImpossibleValue(f"age is {self.age}; it must lie in 0 to {_MAX_STEPS}")


def merged(own: Tensor, age: int, other: Tensor, others_age: int, limit: float = math.inf) -> tuple[Tensor, int]:
    """Merge two models, which are flat vectors. Returns the new model and its age.

    >>> merged(torch.zeros(2), 1, torch.ones(2), 3)
    (tensor([0.7500, 0.7500]), 3)
    >>> merged(torch.zeros(2), 1, torch.ones(2), 3, limit=1)
    (tensor([1., 1.]), 3)
    """
    oldest = max(age, others_age)
    if abs(age - others_age) > limit:
        return (own if age == oldest else other), oldest
    return torch.lerp(own, other, others_age / (age + others_age) if oldest else 0.5), oldest


class Forwarder(AsyncGossip):
    """A node that merges, trains and forwards models."""

    _settings: GossipLearningSettings

    def _set_up(self) -> None:
        super()._set_up()
        self.age = 0
        self.account = TokenAccount(self._settings.strategy)
        self._mail = Mailbox()

    def state(self) -> RoleState:
        return {**super().state(), "age": self.age, "tokens": self.account.tokens, **self._mail.state()}

    def _restore(self, state: RoleState) -> None:
        super()._restore(state)
        self.age, self.account.tokens = int(state["age"]), int(state["tokens"])
        self._mail = Mailbox.restored(state)

    def _follow(self, lead: Lead) -> None:
        """Continue in a neighbour's round.

        An existing model of our own is kept, because its value depends only on its age.
        """
        self._round = lead.round
        if not self.age:
            self.params = lead.params

    async def _run_round(self, node: Node, round: int) -> None:
        until = asyncio.get_running_loop().time() + self._settings.period_seconds
        draw, heard = self._draw("tokens", round), list[Tensor]()
        fitted = None if self.age else await self._update(node, round, 0)
        while (arrived := await self._next(node, until)) is not None:
            seat, letter = arrived
            heard.append(letter.params)
            useful = letter.age >= self.age
            await self._merge(await self._judged(node, seat, letter))
            if fitted is None or self._learner.private is None:  # DP-SGD is planned for one training in a round
                fitted = await self._update(node, round, len(heard)) or fitted
            self.account.spend(await self._send(node, self.account.reaction(draw, useful=useful), draw))
        if self.account.grant(draw):
            await self._send(node, 1, draw)
        await self._close(node, round, fitted, self.params, heard, age=self.age, tokens=self.account.tokens)

    async def _next(self, node: Node, until: float) -> tuple[int, Letter] | None:
        """The next received model, with its sender. None if there is none until `until` on the event loop's clock."""
        if asyncio.get_running_loop().time() < until:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    while not self._mail:
                        await node.change()
                    seat = next(iter(self._mail))
                    return seat, self._mail.pop(seat)
        return None

    async def _judged(self, node: Node, seat: int, letter: Letter) -> Letter:
        """The model to merge with. Our own, if a robust rule leaves out the one that has arrived."""
        if self._screen is None:
            return letter
        passed = await self._screened(node, self.params, {seat: letter.params})
        return Letter(passed.get(seat, self.params), letter.round, self.age)

    async def _merge(self, letter: Letter) -> None:
        limit = self._settings.merge_limit
        most = math.inf if limit < 0 else limit
        ours, theirs = self.params, letter.params
        self.params, self.age = await offload(len(ours), merged, ours, self.age, theirs, letter.age, most)

    async def _update(self, node: Node, round: int, number: int) -> FitResult | None:
        """Train our model. None if it fails. `number`: the number of this training within the round."""
        training = self._learner.fit(self.params, round, use=self._training.use(f"fit {number}"))
        fitted = await self._training.attempt(node, round, training)
        if fitted is not None:
            self.params = fitted.params
            steps = 1 if self._learner.is_script else fitted.steps  # a script tells no steps, so its trainings count
            self.age = min(self.age + steps, _MAX_STEPS)
        return fitted

    async def _send(self, node: Node, many: int, draw: Random) -> int:
        """Send our model to `many` linked neighbours, or to all if there are fewer. Returns their number."""
        picked = self._picked(node, self._neighbors, many, draw)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._settings.period_seconds):
                await node.tell_all(picked, AgedModel(self._round, await self._learner.encoded(self.params), self.age))
        return len(picked)

    @AgedModel.handler
    def model(self, message: AgedModel, peer: Peer) -> None:
        seat = self._sender(message, peer)
        if (vector := self._sound(message, peer)) is not None:
            self._mail[seat] = Letter(vector, self._round, message.age)
            peer.node.notify_change()


_TRAITS = Traits(opens=True, invariants=())
GOSSIP_LEARNING = async_gossip_algorithm("gossip-learning", GossipLearningSettings, Forwarder, traits=_TRAITS)
"""Models walk from node to node. For many nodes with little data. https://doi.org/10.1002/cpe.2858"""
