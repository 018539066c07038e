"""A client that trains with a function of the user's own on numpy arrays. This module does not need torch.

It works with algorithms whose clients only train from the model that they receive, and send it back as it is. Other
nodes do not notice the difference. p2pfl/compute/array_functions.py describes the functions.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from p2pfl.compute.array_functions import ArrayFunctions, ArrayJob, ArrayResult
from p2pfl.errors import RemoteProtocolError
from p2pfl.journal.journal import Journal
from p2pfl.journal.state import State
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.bfloat16 import narrow, widen
from p2pfl.learn.seeded import secret_seed
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.per_seat import TrainSpecs
from p2pfl.node.events import RoundEnded, RoundStarted
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.client_events import ModelOverflowed, RoundMissed
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.messages import MODEL, Evaluate, Finish, Finished, Rating, Score, Train, Update, UpdateLate
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.server.allowed_requests import AllowedRequests
from p2pfl.rounds.server.update_cache import UpdateCache
from p2pfl.sums.vectors import vector_hash
from p2pfl.system.offload import offload
from p2pfl.wire.tensor import DType, Tensors, TensorSpec

__all__ = ["ArrayTrainer", "Bfloat16ArrayTrainer"]

# the same names as in the state of a client with torch, which can continue from it
_VECTOR, _SERVED = "vector", "served"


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
        score: Callable[..., Any] | None = None,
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
        self.duties = AllowedRequests()
        """The requests that it answers."""
        self.secret = b""
        """Mixed into all seeds, so that the server cannot compute noise that the functions add."""
        self.check_rows: Callable[[int], None] = lambda rows: None
        """Gets the number of examples behind each update and evaluation. If it raises an error, nothing is sent."""
        self.params: Floats | None = None
        """The course's result, once it has arrived."""
        self.newest: tuple[int, Floats] | None = None
        """In an endless course: the rounds and the model that it has last received."""
        self.failure: str | None = None
        """The error of the last training, as long as none has succeeded."""
        self._succeeded = False
        self._functions = ArrayFunctions(fit, score, layout)
        self.layout = layout
        self._schema = (TensorSpec(MODEL, self._dtype, (layout.numel,)),)
        self._trains = train if isinstance(train, TrainSpecs) else TrainSpecs(train or TrainSpec())
        self._seed = seed
        self.server = server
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

    def observe(self, observed: Callable[[ArrayJob, ArrayResult], None]) -> None:
        """Call this after each training that has returned a result."""
        self._functions.observed = observed

    async def run(self, node: Node) -> None:
        node.agree(self._schema)
        try:
            with node.waiting("the end of the course", kind="end"):
                await self._over.wait()
        finally:
            self._owed.close()
            self._functions.close()

    @Train.handler
    async def train(self, request: Train, peer: Peer) -> Update:
        require_seat(peer, self.server)
        self.duties.check_training(request.round)
        received, node = await offload(self.layout.numel, self._vector, request.params), peer.node
        self.newest = (request.round, received.copy()) if self.duties.endless else None  # training may write to it
        model = await asyncio.to_thread(vector_hash, received)
        seed = secret_seed(self.secret, seed_of(self._seed, "fit", request.round, node.seat), model)
        training = partial(self._train, node, self._job(node, received, seed, request.round))
        return await self._owed.update(node, f"{request.round}/{model}", training)

    @Evaluate.handler
    async def evaluate(self, request: Evaluate, peer: Peer) -> Score:
        require_seat(peer, self.server)
        self.duties.check_evaluation(request.round)
        if not self._functions.evaluates:
            return Score(Rating({}, 0), {})
        received = await offload(self.layout.numel, self._vector, request.params)
        seed = secret_seed(self.secret, 0, await asyncio.to_thread(vector_hash, received))
        count, metrics = await self._functions.evaluate(self._job(peer.node, received, seed, request.round))
        self.check_rows(count)
        return Score(Rating(metrics, count), {})

    @UpdateLate.handler
    def update_late(self, news: UpdateLate, peer: Peer) -> None:
        if peer.seat == self.server:
            peer.node.emit(RoundMissed(news.round, news.seconds))

    @Finish.handler
    async def finish(self, request: Finish, peer: Peer) -> Finished:
        require_seat(peer, self.server)
        if not self._over.is_set():
            if request.has_overflowed:
                peer.node.emit(ModelOverflowed(request.rounds))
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

    def _job(self, node: Node, params: Floats, seed: int, round: int) -> ArrayJob:
        spec = self._trains.general if node.seat is None else self._trains[node.seat]
        return ArrayJob(params, spec, seed, round, node.seat)

    async def _train(self, node: Node, job: ArrayJob) -> Update:
        node.emit(RoundStarted(job.round + 1, 1))
        try:
            trained = await self._functions.train(job)
            self.check_rows(trained.num_examples)
        except Exception as error:
            self.failure = None if self._succeeded else str(error)
            raise
        self._succeeded, self.failure = True, None
        node.emit(RoundEnded(job.round + 1, 1, trained.metrics))
        encoded = await offload(self.layout.numel, self._encoded, trained.params)
        return Update(job.round, Tensors(self._schema, (encoded,)), trained.num_examples, trained.loss)


class Bfloat16ArrayTrainer(ArrayTrainer):
    """The same client for a course with `model.wire = "bfloat16"`. Its function still works with float32."""

    _dtype = "bf16"
    _stored = "<i2"

    def _decoded(self, buffer: memoryview) -> Floats:
        return widen(buffer, np.empty(self.layout.numel, np.float32))

    def _encoded(self, vector: Floats) -> memoryview:
        return narrow(vector)
