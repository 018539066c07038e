"""Applies the rule for running statistics to the strategy of a server; see rounds/running_statistics.py."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from p2pfl.compute.around import Watched
from p2pfl.compute.job import FitJob, Job
from p2pfl.learn.model import Model
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.running_statistics import SentStatistics, with_sound_variances
from p2pfl.rounds.server.asynchronous import AsyncSettings
from p2pfl.rounds.server.strategy import (
    Averaging,
    Seatwise,
    SingleUpdate,
    Strategy,
    Trained,
    Training,
    WrappedAveraging,
    WrappedTraining,
)

__all__ = ["averaging_statistics"]


class _Rule:
    """Reads and replaces the statistics in the vectors of one strategy."""

    def __init__(self, strategy: Strategy, model: Model, *, has_rounds: bool) -> None:
        """`has_rounds`: whether `absorb` gets the mean of the updates. Without rounds, it gets a model."""
        self.layout = model.layout
        self.up = SentStatistics(model.layout, strategy.up)
        self.down = SentStatistics(model.layout, strategy.down)
        self.is_relative = strategy.relative and has_rounds
        self.sends_model = False  # whether the server sends its own model
        self.gets_model = False  # whether clients send back that model, or their changes to it
        half = strategy.central()
        if not (self.up and self.down) or half.broadcasts_mean or isinstance(half, Seatwise):
            return
        if half is strategy.central():  # the trial below would change the half that the server uses
            return
        # Vectors as long as the model may hold other things, so see what the server's half makes of a known model.
        known = model.initial + 1
        sent = half.broadcast(known, 0)
        self.sends_model = sent[self.down.place].equal(self.down.in_model.take(known))
        if self.sends_model:
            self.gets_model = strategy.relative or self._stays(half, known, strategy.reference(sent))

    def _stays(self, half: Averaging, known: Tensor, unchanged: Tensor) -> bool:
        """Whether the statistics stay if all clients send back the model that they have got."""
        unchanged = unchanged.clone()
        unchanged[self.up.place.stop :] = 1  # further parts may be divisors
        after = half.absorb(known, unchanged, 1.0, 0)
        return torch.allclose(self.up.in_model.take(after), self.up.in_model.take(known))

    def mean(self, params: Tensor, mean: Tensor) -> Tensor:
        """The mean of the clients' statistics, from the mean of their updates to `params`."""
        if self.is_relative:
            return mean[self.up.place] + self.up.in_model.take(params)
        return mean[self.up.place].clone()


class _AveragingStatistics(WrappedAveraging):
    """The server's half: its model has the mean of the clients' statistics, and it sends these."""

    def __init__(self, inner: Averaging, rule: _Rule) -> None:
        super().__init__(inner)
        self._rule = rule
        self.broadcasts_mean = inner.broadcasts_mean

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        sent, down = self._inner.broadcast(params, round), self._rule.down
        if not self._rule.sends_model:
            return sent
        return down.into_vector(sent, down.in_model.take(params))

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        after = self._inner.absorb(params, mean, share, round)
        if self._rule.gets_model:
            after = self._rule.up.into_model(after, self._rule.mean(params, mean))
        return with_sound_variances(self._rule.layout, after, params)


class _SeatwiseStatistics(_AveragingStatistics, Seatwise):
    """A server's half that chooses whose models it averages. Only its variances are checked."""

    _inner: Seatwise

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        return self._inner.broadcast_to(params, seat, round)

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        return with_sound_variances(self._rule.layout, self._inner.absorb_each(params, updates, round), params)

    def serve_to(self, params: Tensor, seat: int) -> Tensor:
        return self._inner.serve_to(params, seat)


class _ReportingStatistics(WrappedTraining):
    """A client's half of the user's: its update has the statistics that training the received model has given."""

    def __init__(self, inner: Training, rule: _Rule, *, is_relative: bool) -> None:
        super().__init__(inner)
        self._rule = rule
        self._is_relative = is_relative

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        up = self._rule.up
        found = [received[self._rule.down.place].clone()]  # the statistics after each training that has continued

        async def note(done: Sequence[tuple[Job[Any], Any]]) -> None:
            for job, result in done:
                if not (isinstance(job, FitJob) and isinstance(result, FitResult) and job.model is learner.model):
                    continue
                if up.in_model.take(job.params).equal(found[-1]):
                    found.append(up.in_model.take(result.params))

        trained = await self._inner.train(replace(learner, compute=Watched(learner.compute, note)), received, round)
        if len(found) == 1:  # it trains in a way of its own
            return trained
        values = found[-1]
        if self._is_relative:
            values = values - found[0]
        return trained._replace(vector=up.into_vector(trained.vector, values))


def averaging_statistics(strategy: Strategy, context: SeatContext) -> Strategy:
    """Wrap a strategy so that running statistics are only averaged. Returns it unchanged if the model has none."""
    model = context.learner.model
    if model.layout.trainable == len(model.layout.entries):
        return strategy
    rule = _Rule(strategy, model, has_rounds=not isinstance(context.settings, AsyncSettings))

    def central() -> Averaging:
        half = strategy.central()
        if isinstance(half, Seatwise):
            return _SeatwiseStatistics(half, rule)
        return _AveragingStatistics(half, rule)

    def local() -> Training:
        half = strategy.local()
        if not rule.gets_model or half.train.__module__.startswith("p2pfl."):
            return half
        return _ReportingStatistics(half, rule, is_relative=strategy.relative)

    return replace(strategy, central=central, local=local)
