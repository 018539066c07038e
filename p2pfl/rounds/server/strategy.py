"""The strategy of an algorithm with a server: what the server does, and what the clients do.

The roles in server.py and client.py are the same for all algorithms. In each round the server sends a model, each
client makes an update from it, and the server makes the next model from the mean of the updates:
    update   = await local.train(learner, received, round)            # at each client of the cohort
    params   = central.absorb(params, mean of the updates, share, round)

To evaluate, and at the end, the server sends a model, and each client makes its own model from it:

    model    = await local.personal(learner, central.serve(params))

A server's half that is `Seatwise` gets the single updates instead of their mean, and answers each seat on its own.

Both halves can have a state. It is saved with the round or with the update, and survives a restart.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor

from p2pfl.aggregators.mean import WeightedMean
from p2pfl.aggregators.single import SingleUpdate
from p2pfl.data.dataset import Shard
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.rounds.algorithm import Remembering, RoleState
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.update_similarity import Diagnosis
from p2pfl.wire.message import Request
from p2pfl.wire.tensor import Tensors

__all__ = [
    "Accumulates", "Averaging", "PersistentOptimizerTraining", "PersonalModelTraining", "Seatwise", "SingleUpdate",
    "Strategy", "Trained", "Training", "WrappedAveraging", "WrappedTraining", "averaging", "mean_of", "rescale",
    "sends_as_trained",
]  # fmt: skip

_Ask = Callable[[Request[Any]], Awaitable[dict[int, Any]]]


class Trained(NamedTuple):
    """A client's update: a vector of the parts that are sent up, and the results of the training."""

    vector: Tensor
    num_examples: float
    loss: float


@runtime_checkable
class Accumulates(Protocol):
    """A server's half that adds up updates over the rounds, each multiplied by its share."""

    def rescale(self, factor: float) -> None:
        """Multiply the sum so far by `factor`, because its shares were wrong by this factor."""


def rescale(central: Averaging, factor: float) -> None:
    """Correct the shares that a server's half has used so far, if it adds up updates by share."""
    if isinstance(central, Accumulates):
        central.rescale(factor)


@dataclass(frozen=True, slots=True)
class Strategy:
    """An algorithm: what is sent, and how to create both halves for each role."""

    down: Payload
    up: Payload
    central: Callable[[], Averaging]
    local: Callable[[], Training]
    served: Payload | None = None
    """The parts that the server sends for evaluations and at the end; None: the model."""
    relative: bool = False
    """Whether an update is a difference to the received model, and not a model itself."""
    comparable: bool = True
    """Whether all clients send the same kind of update, so that their similarity can be measured."""
    needs_all: bool = field(default=False, kw_only=True)
    """Whether the server must get every update that a client has made, so that rounds have no default deadline."""
    subtracted: int = field(default=0, kw_only=True)
    """The number of leading entries that compression sends as differences, although updates are models."""
    summed: tuple[str, ...] = field(default=(), kw_only=True)
    """If the server adds up changes of the clients' states: the names of these states and of their sum, in both halves.

    A client then takes back an update that has not counted, and all of them begin again when a client is gone. A part
    of `up` with such a name holds these changes, and is always compressed with error feedback.
    """
    needs_fixed_total: bool = field(default=False, kw_only=True)
    """Whether `share` must refer to all seats of the course, also to those that a sum of states has forgotten."""
    decoded: Callable[[Tensor], Tensor] = lambda received: received
    """Restores the vector that the server's half has broadcast, if it was compressed."""
    parts_of: Callable[[int], Payload] | None = None
    """For a `Seatwise` half whose seats have different models: the parts that the server exchanges with a seat.

    At the server they replace `down`, `up` and `served`. A client uses those three, which must be its own parts.
    """

    def update(self, vector: Tensor, received: Tensor) -> Tensor:
        """The change that an update, or a mean of updates, makes to the model. Both arguments are as they were sent."""
        given = self.up.split(vector)[MODEL]
        return given if self.relative else given - self._origin(received)[: len(given)]

    def reference(self, received: Tensor) -> Tensor:
        """The vector from which the difference of an update is taken: the model, and zeros for all other parts."""
        model = self.base(received)
        return model if len(model) == self.up.numel else torch.cat((model, torch.zeros(self.up.numel - len(model))))

    def base(self, received: Tensor) -> Tensor:
        """`reference` without its zeros, as a view."""
        size = self.up.sizes[MODEL]
        return received[: 0 if self.relative or size != self.down.sizes[MODEL] else size]

    def _origin(self, received: Tensor) -> Tensor:
        model = self.decoded(received)
        return torch.cat([torch.zeros(self.subtracted), model[self.subtracted :]]) if self.subtracted else model

    def unchanged(self, sent: Tensors) -> Tensor:
        """The update of a client that has learned nothing. Only for strategies whose updates are models."""
        size = self.up.numel
        return torch.zeros(size) if self.relative else self._origin(self.down.vector(sent, finite=False))[:size]

    def diagnosis(self, sent: Tensors) -> Diagnosis:
        """Create the measurement of how similar the updates to this request are."""
        received = self.down.vector(sent, finite=False)
        return Diagnosis(lambda vector: self.update(vector, received))


class Averaging(Remembering):
    """The server's half of federated averaging: the next model is the mean. Other algorithms override what differs.

    Vectors are flat float32; `params` is the whole model, of shape (layout.numel,).
    """

    broadcasts_mean = False
    """Whether it sends the last mean of whole models instead of `params`. A server optimizer then moves that mean."""

    async def before_training(self, ask: _Ask, params: Tensor, round: int) -> None:
        """Exchange messages of your own with the clients that were drawn for a round (from 0), before `broadcast`.

        `await ask(request)` returns the replies that have come in time, by seat. The client's half has the handlers.
        """

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        """The vector that is sent to the clients of a round (from 0), made of the parts that go down."""
        return params

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        """Make the next model.

        `mean`: the mean of the updates; `share`: the weight of their senders, as a share of the weight of all clients.

        Do not write to `params` or `mean`. The result is new memory, or `mean` itself.
        """
        return mean

    def take_turns(self) -> None:
        """Learn that each round updates only some entries, and leaves the others exactly as they are.

        A half with momentum then moves an entry only in its turn. Otherwise it would go on for many rounds without
        correction, and overshoot.
        """

    def serve(self, params: Tensor) -> Tensor:
        """The vector that clients evaluate with and end with, given the model `params`."""
        return params

    def figures(self) -> dict[str, float]:
        """Metrics to report for a round, after its updates were absorbed."""
        return {}


class WrappedAveraging(Averaging):
    """A server's half around another one. Subclasses define `absorb`, and override whatever else they add."""

    def __init__(self, inner: Averaging) -> None:
        self._inner = inner

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        return self._inner.broadcast(params, round)

    def rescale(self, factor: float) -> None:
        rescale(self._inner, factor)

    def take_turns(self) -> None:
        self._inner.take_turns()

    def serve(self, params: Tensor) -> Tensor:
        return self._inner.serve(params)

    def figures(self) -> dict[str, float]:
        return self._inner.figures()

    def state(self) -> RoleState:
        return self._inner.state()

    def resume(self, state: RoleState) -> None:
        self._inner.resume(state)


class Seatwise(Averaging):
    """A server's half that sees each update and answers each seat. Its algorithm declares `needs_each_update`.

    The server calls the three methods below instead of `broadcast`, `absorb` and `serve`. Only `absorb_each` may change
    the state, because the others are called again when a request is repeated.
    """

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        """The vector that one client trains from. By default, the one that it evaluates with."""
        return self.serve_to(params, seat)

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        """Make the server's next model from at least one update, given in the order of their seats.

        It runs on another thread. Do not write to `params` or the updates.
        """
        return mean_of(updates.values())

    def serve_to(self, params: Tensor, seat: int) -> Tensor:
        """The vector that one client evaluates with and ends with."""
        return params


def mean_of(updates: Iterable[SingleUpdate]) -> Tensor:
    """The weighted mean of at least one update, with the bits that federated averaging would give."""
    listed = list(updates)
    mean = WeightedMean(range(len(listed)))
    for rank, (vector, weight) in enumerate(listed):
        mean.add(rank, vector, weight)
    value = mean.value()
    assert value is not None, "a mean needs an update"
    return value


def sends_as_trained[MethodT: Callable[..., Any]](train: MethodT) -> MethodT:
    """Mark a `train` whose update is the result of `learner.fit`, which it neither reads nor keeps.

    The mark is on the method, so a half that overrides or wraps it has none. See `Outbox.let_updates_stay`.
    """
    vars(train)["sends_as_trained"] = True
    return train


class Training(Remembering):
    """The client's half of federated averaging: it trains the received model.

    Other algorithms override what differs.
    """

    stateful = False
    """Whether it remembers something between rounds. A simulation must then keep its client in memory."""

    @sends_as_trained
    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        """Make the update of a round (from 0). Raises ComputeError."""
        found = await learner.fit(received, round)
        return Trained(found.params, found.num_examples, found.loss)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        """Make this client's own model from what the server has sent. The client ends with it.

        This may include training, but the client does not remember anything of it. Raises ComputeError.
        """
        return served

    async def evaluate(self, learner: Learner, served: Tensor, shard: Shard) -> Evaluation:
        """Evaluate this client's own model on its own examples. Raises ComputeError."""
        return await learner.evaluate(await self.personal(learner, served), shard)


class WrappedTraining(Training):
    """A client's half that leaves everything to another one. Subclasses override what they add."""

    def __init__(self, inner: Training) -> None:
        self._inner = inner
        self.stateful = self.stateful or inner.stateful

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        return await self._inner.train(learner, received, round)

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return await self._inner.personal(learner, served)

    async def evaluate(self, learner: Learner, served: Tensor, shard: Shard) -> Evaluation:
        return await self._inner.evaluate(learner, served, shard)

    def state(self) -> RoleState:
        return self._inner.state()

    def resume(self, state: RoleState) -> None:
        self._inner.resume(state)


class PersistentOptimizerTraining(Training):
    """Federated averaging with a persistent optimizer: momentum or moments continue from round to round.

    The optimizer's state never leaves the client.
    """

    stateful = True
    _remembered = ("_memory",)

    def __init__(self) -> None:
        self._memory = torch.empty(0)  # the state of the optimizer

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        found = await learner.fit(received, round, memory=self._memory)
        if found.memory is not None:
            self._memory = found.memory
        return Trained(found.params, found.num_examples, found.loss)


class PersonalModelTraining(Training):
    """A client that keeps a model of its own after its first training and uses it. Subclasses set `own`."""

    stateful = True
    _remembered = ("own",)
    own: Tensor | None = None

    async def personal(self, learner: Learner, served: Tensor) -> Tensor:
        return served if self.own is None else self.own


def averaging(learner: Learner) -> Strategy:
    """The strategy of federated averaging."""
    return Strategy(learner.parts, learner.parts, Averaging, Training)
