"""A client that trains with a function of the user's own on numpy arrays. This module does not need torch.

It works with algorithms whose clients only train from the model that they receive: fedavg, fedopt, fedavgm, fedswa,
fedasync and diloco. Compression, optimizers with memory, and an elected server are not supported. Other nodes do
not notice the difference.

The function receives those of these arguments that it has parameters for, by name:

    weights  the model's arrays by name, float32, its own to write to     spec   the table [train], a TrainSpec
    params   the same memory as one vector, of shape (numel,)             seed   the seed for all random draws
    round    from 0                                               seat   of this client

The function returns the trained weights (a mapping or a vector), the number of examples and the mean loss. If it is a
coroutine function, the node's event loop awaits it, and it must seed what it draws itself. An example:

    def fit(weights, spec):
        w, b = weights["weight"], weights["bias"]
        for _ in range(spec.epochs):
            error = x @ w.T + b - y
            w -= spec.lr * error.T @ x / len(x)
            b -= spec.lr * error.mean(0)
        return weights, len(x), float((error**2).mean())

If the function has parameters `x` and `y` with defaults, it can also be a course's `train.function`, for example in a
simulation. It is then called with the examples of each client.
"""

from __future__ import annotations

import asyncio
import inspect
import operator
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np

from p2pfl.compute.daemons import Daemons
from p2pfl.errors import ComputeError, ConfigError, RemoteProtocolError
from p2pfl.journal.journal import Journal
from p2pfl.journal.state import State
from p2pfl.learn.arrays import ArrayLayout, Floats, vector_hash
from p2pfl.learn.bfloat16 import narrow, widen
from p2pfl.learn.import_path import taken
from p2pfl.learn.seeded import secret_seed, seeded
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.per_seat import TrainSpecs
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.messages import MODEL, Evaluate, Finish, Finished, Rating, Score, Train, Update, number
from p2pfl.rounds.offload import offload
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.server.duties import Duties
from p2pfl.rounds.server.update_cache import UpdateCache
from p2pfl.wire.tensor import DType, Tensors, TensorSpec

__all__ = ["ArrayTrainer", "Bfloat16ArrayTrainer"]

# the same names as in the state of a client with torch, which can continue from it
_VECTOR, _SERVED = "vector", "served"
_OFFERED = ("weights", "params", "spec", "seed", "round", "seat")


class ArrayTrainer:
    """A client that trains with the user's function. The function runs on a thread of its own, one call at a time."""

    _dtype: DType = "f32"
    _stored = "<f4"  # the type in which a sent update is saved

    def __init__(
        self,
        fit: Callable[..., Any],
        layout: ArrayLayout,
        train: TrainSpec | TrainSpecs | None = None,
        *,
        seed: int = 0,
        score: Callable[[dict[str, Floats]], Any] | None = None,
        server: int = 0,
        journal: Journal | None = None,
    ) -> None:
        """`train`: passed to the function as `spec`; `seed`: the course's seed; `server`: the seat whose requests are
        accepted.
        `score`: evaluates a model, given as arrays by name. It returns loss, accuracy (or None) and the number of
        examples; or the number of examples and the metrics by name. Without it, this client does not take part in
        evaluations.
        `journal`: saves the last update and the course's result.

        Raises ConfigError if the function has a required parameter that is not offered.
        """
        self.duties = Duties()
        """The requests that it answers."""
        self.secret = b""
        """Mixed into all seeds, so that the server cannot compute noise that the functions add."""
        self.evaluation_seed = 0
        """The seed of the latest evaluation. Without a secret, all evaluations draw the same random numbers."""
        self.check_rows: Callable[[int], None] = lambda rows: None
        """Gets the number of examples behind each update and evaluation. If it raises an error, nothing is sent."""
        self.params: Floats | None = None
        """The course's result, once it has arrived."""
        self.failure: str | None = None
        """The error of the last training, as long as none has succeeded."""
        self._succeeded = False
        self._names = taken("the training function", fit, _OFFERED)
        self._function = fit
        self._score = score
        self.layout = layout
        self._schema = (TensorSpec(MODEL, self._dtype, (layout.numel,)),)
        self._trains = train if isinstance(train, TrainSpecs) else TrainSpecs(train or TrainSpec())
        self._seed = seed
        self.server = server
        self._thread = Daemons(1)
        self._durable = RoundStore(journal)
        self._owed = UpdateCache(self._durable, self._packed, self._unpacked, layout.numel)
        self._over = asyncio.Event()
        last = None if journal is None else journal.last()
        if last is not None:  # only the result is ever committed, so the course was already over
            self._end(np.asarray(last.state[_SERVED], np.float32))

    @property
    def weights(self) -> dict[str, Floats] | None:
        """The course's result as arrays, by name."""
        return None if self.params is None else self.layout.views(self.params)

    async def run(self, node: Node) -> None:
        node.agree(self._schema)
        try:
            with node.waiting("the end of the course"):
                await self._over.wait()
        finally:
            self._owed.close()
            self._thread.shutdown(wait=False)

    @Train.handler
    async def train(self, request: Train, peer: Peer) -> Update:
        require_seat(peer, self.server)
        self.duties.check_training(request.round)
        received, node = await offload(self.layout.numel, self._vector, request.params), peer.node
        model = await asyncio.to_thread(vector_hash, received)
        seed = secret_seed(self.secret, seed_of(self._seed, "fit", request.round, node.seat), model)
        training = partial(self._train, received, seed, request.round, node.seat)
        return await self._owed.update(node, f"{request.round}/{model}", training)

    @Evaluate.handler
    async def evaluate(self, request: Evaluate, peer: Peer) -> Score:
        require_seat(peer, self.server)
        self.duties.check_evaluation(request.round)
        if self._score is None:
            return Score(Rating({}, 0), {})
        received = await offload(self.layout.numel, self._vector, request.params)
        weights = self.layout.views(received)
        self.evaluation_seed = secret_seed(self.secret, 0, await asyncio.to_thread(vector_hash, received))
        try:
            if inspect.iscoroutinefunction(self._score):
                rating = _rating(await self._score(weights))
            else:
                rating = _rating(await self._on_thread(_seeded, self.evaluation_seed, self._score, weights))
        except Exception as error:  # the user's own function may raise anything
            raise ComputeError(f"the evaluation failed: {error!r}") from error
        self.check_rows(rating.num_examples)
        return Score(rating, {})

    @Finish.handler
    async def finish(self, request: Finish, peer: Peer) -> Finished:
        require_seat(peer, self.server)
        if not self._over.is_set():
            served = await offload(self.layout.numel, self._vector, request.params)
            result: State = {_SERVED: served, "rounds": request.rounds}
            await self._durable.conclude(peer.node, request.rounds, result, lambda: self._end(served))
        return Finished()

    def _end(self, served: Floats) -> None:
        self.params = served
        self._over.set()

    def _packed(self, params: Tensors) -> State:
        return {_VECTOR: np.frombuffer(params[MODEL], self._stored)}

    def _unpacked(self, kept: State) -> Tensors:
        return Tensors(self._schema, (np.asarray(kept[_VECTOR], self._stored).data,))

    def _vector(self, tensors: Tensors) -> Floats:
        """Convert a received model, and check it."""
        if tensors.schema != self._schema:
            raise RemoteProtocolError(f"received {tensors}; the agreed tensor is {self._schema[0]}")
        vector = self._decoded(tensors[MODEL])
        if not np.isfinite((vector.min(initial=0), vector.max(initial=0))).all():
            raise RemoteProtocolError("received a model with NaN or infinite numbers")
        return vector

    def _decoded(self, buffer: memoryview) -> Floats:
        return np.frombuffer(buffer, "<f4")

    def _encoded(self, vector: Floats) -> memoryview:
        return vector.data

    def _on_thread(self, function: Callable[..., Any], *arguments: object) -> asyncio.Future[Any]:
        # run_in_executor, because an event loop with a virtual clock waits for it
        return asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)

    async def _train(self, received: Floats, seed: int, round: int, seat: int | None) -> Update:
        try:
            if inspect.iscoroutinefunction(self._function):
                update = await self._awaited(received, seed, round, seat)
            else:
                update = await self._on_thread(self._fit, received, seed, round, seat)
            self.check_rows(update.num_examples)
        except Exception as error:
            self.failure = None if self._succeeded else str(error)
            raise
        self._succeeded, self.failure = True, None
        return update

    def _fit(self, received: Floats, seed: int, round: int, seat: int | None) -> Update:
        flat = received.copy()
        try:
            with seeded(seed):
                found = self._function(**self._arguments(flat, seed, round, seat))
        except Exception as error:  # the user's own function may raise anything
            raise _failed(error) from error
        return self._update(flat, round, found)

    async def _awaited(self, received: Floats, seed: int, round: int, seat: int | None) -> Update:
        flat = await asyncio.to_thread(received.copy)
        try:
            found = await self._function(**self._arguments(flat, seed, round, seat))
        except Exception as error:  # as above
            raise _failed(error) from error
        return await asyncio.to_thread(self._update, flat, round, found)

    def _arguments(self, flat: Floats, seed: int, round: int, seat: int | None) -> dict[str, Any]:
        """The arguments that the function has parameters for."""
        offered = {
            "weights": self.layout.views(flat),
            "params": flat,
            "spec": self._trains.general if seat is None else self._trains[seat],
            "seed": seed,
            "round": round,
            "seat": seat,
        }
        return {name: offered[name] for name in self._names}

    def _update(self, flat: Floats, round: int, found: Any) -> Update:
        """The message for what the function has returned. `flat`: the vector that it could write to."""
        match found:
            case (trained, num_examples, loss):
                self.layout.write(flat, trained)
                vector = Tensors(self._schema, (self._encoded(flat),))
                mean = None if loss is None else number(float(loss))
                return Update(round, vector, operator.index(num_examples), mean)
        raise ConfigError(
            f"the training function returned a {type(found).__name__}; return (weights, num_examples, loss)"
        )


class Bfloat16ArrayTrainer(ArrayTrainer):
    """The same client for a course with `model.wire = "bfloat16"`. Its function still works with float32."""

    _dtype = "bf16"
    _stored = "<i2"

    def _decoded(self, buffer: memoryview) -> Floats:
        return widen(buffer, np.empty(self.layout.numel, np.float32))

    def _encoded(self, vector: Floats) -> memoryview:
        return narrow(vector)


def _failed(error: Exception) -> ComputeError:
    return ComputeError(f"local training failed: {error!r}")


def _rating(found: Any) -> Rating:
    """The rating that an evaluation function has returned, without values that are not finite."""
    match found:
        case (loss, accuracy, count):
            metrics = {"accuracy": accuracy, "loss": loss}
        case (count, Mapping() as metrics):
            pass
        case _:
            raise ConfigError(
                f"the evaluation function returned a {type(found).__name__}; return (loss, accuracy, num_examples) or "
                "(num_examples, metrics)"
            )
    finite = {name: number(None if value is None else float(value)) for name, value in metrics.items()}
    return Rating({name: value for name, value in finite.items() if value is not None}, operator.index(count))


def _seeded(seed: int, function: Callable[..., Any], *arguments: object) -> Any:
    """Call a function with the default generators seeded."""
    with seeded(seed):
        return function(*arguments)
