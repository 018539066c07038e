"""Partial sharing: a part of the model stays at each client."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.model import Model
from p2pfl.learn.subset import Pieces
from p2pfl.rounds.algorithm import RoleState, below, prefixed
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.running_statistics import local_statistics
from p2pfl.rounds.server.settings import Evaluators, FedAvgSettings
from p2pfl.rounds.server.strategy import (
    Averaging,
    Seatwise,
    SingleUpdate,
    Strategy,
    Trained,
    Training,
    WrappedAveraging,
)
from p2pfl.rounds.server.wrappers.finetuned import fit_newcomer

__all__ = ["Partial", "PartialSettings", "Sharing", "shared"]

_PREFIX = "inner."  # prefix for the state of the wrapped half


@dataclass(frozen=True, slots=True)
class PartialSettings(FedAvgSettings):
    """The settings of algorithms in which a part of the model stays at each client."""

    evaluate: Evaluators = "clients"
    private: tuple[str, ...] = ()
    """Tensors of the model that never leave a client, as patterns of their names, such as `["head.*"]`; empty: the
    algorithm's default.
    """


class Sharing(WrappedAveraging):
    """Wraps a server's half, which then sees only the shared part of the model."""

    def __init__(self, shared: Pieces, inner: Averaging) -> None:
        super().__init__(inner)
        self._shared = shared

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._inner.broadcast(self._shared.take(params), round)

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        return self._shared.put(params, self._inner.absorb(self._shared.take(params), mean, share, round))

    def serve(self, params: Tensor) -> Tensor:
        return self._inner.serve(self._shared.take(params))


class SeatwiseSharing(Sharing, Seatwise):
    """Wraps a server's half that answers each seat, which then sees only the shared part of the model."""

    _inner: Seatwise

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        return self._inner.broadcast_to(self._shared.take(params), seat, round)

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        return self._shared.put(params, self._inner.absorb_each(self._shared.take(params), updates, round))

    def serve_to(self, params: Tensor, seat: int) -> Tensor:
        return self._inner.serve_to(self._shared.take(params), seat)


def _sharing(shared: Pieces, inner: Averaging) -> Sharing:
    return (SeatwiseSharing if isinstance(inner, Seatwise) else Sharing)(shared, inner)


class Partial(Training):
    """Wraps a client's half, which trains whole models. The private part is kept between rounds.

    So are the statistics of normalisation layers. In their place, the client sends back those that it has received.
    """

    stateful = True
    _remembered = ("_kept", "_statistics")
    _kept: Tensor | None = None  # None before the first round: the initial values
    _statistics: Tensor | None = None  # None: the received ones

    def __init__(self, shared: Pieces, private: Pieces, inner: Training) -> None:
        self._shared = shared
        self._private = private
        self._inner = inner

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        trained = await self._inner.train(learner, self._whole(learner, received), round)
        return trained._replace(vector=self._keep(learner, trained.vector, received))

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return await self._inner.personal(learner, await self._own(learner, served))

    async def evaluate(self, learner: Learner, served: Tensor, shard: Shard) -> Evaluation:
        return await self._inner.evaluate(learner, await self._own(learner, served), shard)

    def state(self) -> RoleState:
        return {**super().state(), **prefixed(_PREFIX, self._inner.state())}

    def resume(self, state: RoleState) -> None:
        super().resume(state)
        self._inner.resume(below(_PREFIX, state))

    async def _own(self, learner: Learner, served: Tensor) -> Tensor:
        """The model that this client uses."""
        whole = self._whole(learner, served)
        return await fit_newcomer(learner, whole) if self._kept is None else whole

    def _whole(self, learner: Learner, received: Tensor) -> Tensor:
        """Join the received part and the client's private part to a whole model."""
        start = learner.model.initial
        whole = self._shared.put(start if self._kept is None else self._private.put(start, self._kept), received)
        if self._statistics is None:
            return whole
        return local_statistics(learner.model.layout, self._shared.names).put(whole, self._statistics)

    def _keep(self, learner: Learner, trained: Tensor, received: Tensor) -> Tensor:
        """Keep what stays of a trained model, and return the part to send."""
        self._kept = self._private.take(trained)
        local = local_statistics(learner.model.layout, self._shared.names)
        if local.numel:
            self._statistics = local.take(trained)
            trained = local.put(trained, local.take(self._shared.put(trained, received)))
        return self._shared.take(trained)


def shared(
    model: Model,
    private: Collection[str],
    inner: Callable[[], Training] = Training,
    central: Callable[[], Averaging] = Averaging,
) -> Strategy:
    """Create a strategy in which the entries named in `private` stay at the clients.

    `inner`: creates the client's half, which trains whole models; `central`: creates the server's half, for the shared
    part.
    """
    names = {entry.name for entry in model.layout.entries}
    stay, go = Pieces(model.layout, private), Pieces(model.layout, names.difference(private))
    parts = Payload(model, params=go.numel).of_tensors(names.difference(private))
    return Strategy(parts, parts, lambda: _sharing(go, central()), lambda: Partial(go, stay, inner()), served=parts)
