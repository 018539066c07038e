"""Differential privacy with a server: updates are clipped, and noise is added to their sum.

H. B. McMahan, D. Ramage, K. Talwar, L. Zhang: "Learning Differentially Private Recurrent Language Models", ICLR 2018,
https://arxiv.org/abs/1710.06963. It works with any strategy whose updates are models. The noise comes from the server
(`cdp`), from each client for its own update (`ldp`), or in shares from all clients, in a sum that hides the single
updates (`ddp`; see learn/noise/distributed.py):

    client    update = clip(trained - received)          ldp: + N(0, (z clip)²)
    server    mean   = (sum of updates + N(0, (z clip)²)) / expected cohort       ldp: the mean of the updates
                                                         ddp: the sum has its noise already

With `ddp` for single examples, a round is one step on all examples. A client's update is the sum of their clipped
gradients, and the server steps against the noisy sum of all clients, divided by the number of all examples.

The loss and the number of examples would also reveal something about a client's data, so they are not sent. Every
client charges its own privacy ledger for each update that it sends, and the server charges its ledger for each model
that it makes.

Deviations: cohorts are drawn as in federated averaging, and no privacy amplification is claimed for that. All updates
have the same weight. Clipped updates are added in float32; the effect of rounding on the sensitivity, a ten millionth,
is not accounted for. With `mechanism = "tree"`, the noise is that of learn/noise/tree.py. A restarted server begins a
new tree, since the noise is never stored.
"""

import math
import re
from dataclasses import replace

import torch
from torch import Tensor

from p2pfl.errors import ConfigError, RemoteProtocolError, require
from p2pfl.learn.model import Model
from p2pfl.learn.noise.clipping import clipped, gaussian, is_within, next_bound, update_multiplier
from p2pfl.learn.noise.tree import Tree
from p2pfl.privacy.account import Account
from p2pfl.privacy.noise import Source, source_of
from p2pfl.rounds.algorithm import RoleState, SeatContext
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.private_training import PrivateTraining, unsealed
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training, WrappedAveraging, WrappedTraining

__all__ = ["check_model", "noised"]

_BOUND = "clip"
_COUNT_SHARE = 20  # the noise in the count of updates within the bound is a 20th of the cohort, as in the paper
_STATISTICS = re.compile(r"(running|moving)_var(iance)?(:0)?$|batch_stats.*var$")  # of torch, Keras and Flax


def noised(strategy: Strategy, context: SeatContext) -> Strategy:
    """Wrap a strategy for the privacy mode of the course. Returns it unchanged in plain mode. Raises ConfigError."""
    if context.privacy.plain:
        return strategy
    if context.privacy.in_steps:
        return replace(strategy, local=lambda: _Charged(strategy.local()))
    check_model(context.learner.model, context.privacy.mode)
    shape = _Shape(strategy, context)
    local = _Summing if context.privacy.per_example else _Clipping
    require(
        local is _Clipping or type(strategy.local()).train is Training.train,
        "privacy.mode is 'ddp' for single examples, so a client only adds gradients, but those of this course train in "
        "a way of their own; set privacy.mode to 'ldp', or course.name to fedavg, fedavgm or fedopt",
    )
    return replace(
        strategy,
        down=shape.down,
        up=shape.up,
        central=lambda: _Noising(strategy.central(), shape),
        local=lambda: local(strategy.local(), shape),
        relative=True,
    )


def check_model(model: Model, mode: str) -> None:
    """Raise ConfigError if noise would break the model."""
    layout = model.layout
    arrays = (entry for entry in layout.entries if _STATISTICS.search(entry.name))  # bare arrays all count as trained
    if averaged := [entry.name for entry in (*layout.entries[layout.trainable :], *arrays)]:
        raise ConfigError(
            f"privacy.mode is {mode!r}, and the model has running statistics, such as {averaged[0]!r}, which noise "
            "would break and which may not be sent without it; replace batch normalisation by group or layer "
            "normalisation, and register other buffers with persistent=False"
        )


class _Shape:
    """The parts that both halves share: messages, clipping bound, amount of noise, and privacy account."""

    def __init__(self, strategy: Strategy, context: SeatContext) -> None:
        assert context.account is not None, "a seat with a privacy mode needs an account"
        model, spec = context.learner.model, context.privacy
        self.spec = spec
        self.account: Account = context.account
        self.adaptive = spec.quantile > 0
        self.down = Payload(model, **strategy.down.sizes, **{_BOUND: 1}) if self.adaptive else strategy.down
        self.up = Payload(model, **strategy.up.sizes, within=1) if self.adaptive else strategy.up
        self.numel = strategy.up.sizes[MODEL]
        self.reference = strategy.reference
        self.train = context.learner.train
        self.clients = context.topology.union.n - 1 + context.settings.server_trains
        self.expected = context.settings.rules.expected(self.clients)
        self.source: Source = source_of(spec.deterministic_noise, context.learner.seed, "noise", context.learner.seat)
        self.multiplier = context.account.plan.multiplier
        self.count_sigma = self.expected / _COUNT_SHARE
        if self.adaptive:
            require(
                self.multiplier < 2 * self.count_sigma,
                f"privacy.quantile needs a larger cohort: with {self.expected} clients, the noise multiplier must be "
                f"less than {2 * self.count_sigma:g}, and is {self.multiplier:.4g}; set privacy.quantile to 0",
            )
            self.multiplier = update_multiplier(self.multiplier, self.count_sigma)


class _Charged(WrappedTraining):
    """The client's half of a course with noise. Its account refuses more updates than the course has planned."""

    stateful = True  # an update is made and charged only once, even if the server asks again


class _Clipping(_Charged):
    """The client's half: clips the update, and adds noise in the mode `ldp`."""

    def __init__(self, inner: Training, shape: _Shape) -> None:
        super().__init__(inner)
        self._shape = shape

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        shape = self._shape
        received, bound = self._opened(received)
        trained = await self._inner.train(learner, received, round)
        difference = trained.vector - shape.reference(received)
        update = clipped(difference, bound)
        shape.account.charge(round)
        if shape.spec.mode == "ldp":
            update += gaussian(shape.source, shape.numel, shape.multiplier * bound)
        within = [torch.tensor([0.5 if is_within(difference, bound) else -0.5])] if shape.adaptive else []
        return Trained(torch.cat([update.float(), *within]), num_examples=1, loss=math.nan)

    def _opened(self, received: Tensor) -> tuple[Tensor, float]:
        """Split a received vector into the model part and the clipping bound of the round."""
        if not self._shape.adaptive:
            return received, self._shape.spec.clip
        bound = float(received[-1])
        if not bound > 0:
            raise RemoteProtocolError(f"received the clipping bound {bound}; it must be positive")
        return received[:-1], bound


class _Summing(_Charged):
    """The client's half of `ddp` for single examples. The masked sum adds the noise to its clipped gradients."""

    def __init__(self, inner: Training, shape: _Shape) -> None:
        super().__init__(inner)
        self._private = PrivateTraining(shape.account)

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        shard = unsealed(learner.training_shard).at(round)
        steps = self._private.noiseless(shard, seed_of(learner.seed, "sum", round, learner.seat))
        total = await learner.clipped_sum(received, shard, steps)
        self._private.account.charge(round)  # only now, so that a sum that was never computed costs nothing
        return Trained(total, shard.stated, math.nan)


class _Noising(WrappedAveraging):
    """The server's half: adds noise in the mode `cdp`, and adapts the clipping bound."""

    def __init__(self, inner: Averaging, shape: _Shape) -> None:
        super().__init__(inner)
        self._shape = shape
        self._bound = shape.spec.clip
        self._reference: Tensor | None = None  # of the current round
        self._tree = Tree(shape.numel, shape.multiplier * shape.spec.clip)

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        shape, sent = self._shape, self._inner.broadcast(params, round)
        self._reference = shape.reference(sent)
        return torch.cat([sent, torch.tensor([self._bound])]) if shape.adaptive else sent

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        assert self._reference is not None, "the round began with a broadcast"
        shape = self._shape
        update = mean.double()
        if shape.spec.per_example:
            update = -shape.train.rate(round) * (update + shape.train.weight_decay * self._reference)
        elif shape.spec.mode != "ldp":
            total = update * int(share * shape.clients + 0.5)
            if shape.spec.mode == "cdp":
                shape.account.charge(round)
                total = self._noisy(total)
            update = total / shape.expected
        if shape.adaptive:
            bound = next_bound(self._bound, float(update[-1]) + 0.5, shape.spec.quantile)
            self._bound = torch.tensor(bound).item()  # rounded to float32, as clients receive it
        update = self._reference + update[: shape.numel]
        return self._inner.absorb(params, update.float(), share, round)

    def _noisy(self, total: Tensor) -> Tensor:
        """Add noise to the sum of the updates, and to the count of updates within the bound."""
        shape = self._shape
        if shape.spec.mechanism == "tree":
            return total + self._tree.step(shape.source)
        total[: shape.numel] += gaussian(shape.source, shape.numel, shape.multiplier * self._bound)
        if shape.adaptive:
            total[shape.numel :] += gaussian(shape.source, 1, shape.count_sigma)
        return total

    def state(self) -> RoleState:
        return {**self._inner.state(), _BOUND: self._bound}

    def resume(self, state: RoleState) -> None:
        self._bound = float(state[_BOUND])
        self._inner.resume({name: value for name, value in state.items() if name != _BOUND})
