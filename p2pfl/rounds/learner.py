"""The learner of one seat: its model, its examples, its training settings, and the backend that computes."""

import asyncio
import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

from torch import Tensor

from p2pfl.compute.job import ClippedSumJob, Compute, EvaluateJob, FeaturesJob, FitJob, Job, OutputsJob
from p2pfl.compute.speed import Speed
from p2pfl.data.dataset import Shard
from p2pfl.errors import ComputeError, P2pflError, require
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.evaluation.outputs import Outputs
from p2pfl.learn.known_hashes import is_view_of, known_hash, remember_hash
from p2pfl.learn.model import Model
from p2pfl.learn.params import model_hash
from p2pfl.learn.specs import MetricsSpec, TrainSpec
from p2pfl.learn.subset import Pieces
from p2pfl.learn.tasks.task import Task
from p2pfl.learn.training.client_state import ClientState
from p2pfl.learn.training.optimizers import is_mindful
from p2pfl.learn.training.per_seat import SeatTables
from p2pfl.learn.training.private import PrivateSteps, check_private
from p2pfl.learn.training.train import FitResult
from p2pfl.learn.training.user_function import takes
from p2pfl.privacy.account import Account
from p2pfl.rounds.client_metrics import weighted_mean
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.private_training import PrivateTraining, SealedShard, refuse_read, sealed, unsealed
from p2pfl.rounds.seeds import seed_of
from p2pfl.system.offload import offload, on_thread_if
from p2pfl.wire.tensor import Schema, Tensors

__all__ = ["LARGE", "Learner", "SeatExamples", "Variety", "seed_of"]

log = logging.getLogger("p2pfl.rounds")

LARGE = 1 << 18
"""Calculations on more numbers than this take over a millisecond, and run on another thread."""
_ASIDE = ("personal", "finetune")  # the uses of trainings beside that of the round: they only read the client's state


class SeatExamples(NamedTuple):
    """The examples of one seat; see Learner."""

    shard: Shard | None
    validation: Shard | None
    test: Shard | None
    own_test: Shard | None


@dataclass(frozen=True, slots=True, eq=False)
class Variety:
    """A seat's knowledge of a course in which seats have different data or models."""

    tables: SeatTables
    shared: Pieces
    """The tensors of this seat's model that all seats have in common."""
    general: Model
    """The model of the table [model]."""
    models: Mapping[int, Model]
    """The models of the seats with examples, as far as this host has built them."""
    same_classes: bool
    """Whether this seat's data have the classes of the table [data], in their order."""


@dataclass(frozen=True, slots=True, eq=False)
class Learner:
    """Trains and evaluates models for one seat. Vectors are flat float32 tensors of shape (model.layout.numel,)."""

    seat: int
    seed: int
    model: Model
    train: TrainSpec
    compute: Compute
    shard: Shard | None = None  # the examples that this seat trains on; a server has none
    validation: Shard | None = None  # examples that this seat holds out
    test: Shard | None = None  # the test examples of the course, if this seat has them
    own_test: Shard | None = None  # this seat's share of the test examples, if they are divided among the seats
    metrics: MetricsSpec = field(default_factory=MetricsSpec)
    speed: Speed = field(default_factory=Speed)  # the measured speed of this seat's training
    round: int = field(default=0, kw_only=True)  # of evaluations by the site's own code; see `at`
    salt: str = field(default="", kw_only=True)  # makes `fit` draw other batches
    newer: Mapping[int, SeatExamples] | None = field(default=None, kw_only=True)
    """By seat, the examples that have replaced those above while the course runs; see `at`."""
    variety: Variety | None = field(default=None, kw_only=True)  # None: all seats have the same task and model
    public: Shard | None = field(default=None, kw_only=True)  # the examples of data.public; their labels mean nothing
    private: PrivateTraining | None = field(default=None, kw_only=True)  # makes every training DP-SGD
    by_step_length: bool = field(default=False, kw_only=True)  # see `Fit.by_step_length`
    more_tests: tuple[Shard, ...] = field(default=(), kw_only=True)  # of other sites, if they cannot be part of `test`
    is_judged_by_clients: bool = field(default=False, kw_only=True)  # see `Goal.of_clients`
    is_unseen: bool = field(default=False, kw_only=True)  # in gossip: it only mixes and evaluates
    client_state: ClientState = field(default_factory=ClientState, kw_only=True)  # what `train.function` keeps
    may_stay: bool = field(default=False, kw_only=True)  # see `Fit.may_stay`
    parts: Payload = field(init=False)
    """Converts between a flat vector and the tensors of a message."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "parts", Payload(self.model))

    @property
    def is_script(self) -> bool:
        """Whether a script with a `Group` trains, which never sees `train`."""
        return False

    @property
    def has_optimizer_state(self) -> bool:
        """Whether `fit` has an optimizer with a state that `memory` can carry to the next round."""
        return not self.is_script and is_mindful(self.train)

    @property
    def keeps_state(self) -> bool:
        """Whether `fit` changes `client_state`."""
        return self.function_takes("state")

    def function_takes(self, argument: str) -> bool:
        """Whether a `train.function` trains, and gets this argument."""
        return not self.model.is_external and takes(self.train, argument)

    def aside(self) -> Learner:
        """The learner for trainings outside of the rounds, which leave this client's state as it is."""
        return replace(self, client_state=replace(self.client_state)) if self.keeps_state else self

    def allowing(self, trainings: int) -> Self:
        """The learner for a hook of an algorithm in which a script's loop can make only so many trainings."""
        return self

    @property
    def training_shard(self) -> Shard:
        """`shard`, of a seat that trains."""
        assert self.shard is not None, "only seats with examples train"
        return self.shard

    @property
    def measured(self) -> Shard:
        """The examples that this seat evaluates on.

        These are its held-out examples, else its share of the test. They may be empty. A course in which clients
        evaluate gives them one of the two, unless a site's own code chooses the examples.
        """
        held_out = [part for part in (self.validation, self.own_test) if part is not None]
        if not held_out or self.model.is_external:
            return self.training_shard
        return held_out[0]

    @property
    def tested(self) -> Shard | None:
        """The test examples that this seat evaluates on besides `measured`."""
        return None if self.validation is None else self.own_test

    @property
    def examples(self) -> SeatExamples:
        """All examples of this seat."""
        return SeatExamples(self.shard, self.validation, self.test, self.own_test)

    @property
    def tables(self) -> SeatTables:
        """The tables of [nodes] that give seats their own data or model."""
        return SeatTables() if self.variety is None else self.variety.tables

    @property
    def _sent(self) -> Payload:
        return self.parts if self.variety is None else Payload(self.model, params=self.variety.shared.numel)

    @property
    def schema(self) -> Schema:
        """The names and shapes of the tensors in which a model is sent. Of different models, it is the shared part."""
        return self._sent.schema

    def tensors(self, vector: Tensor) -> Tensors:
        """Convert a model for sending; see Payload.tensors."""
        return self._sent.tensors(vector if self.variety is None else self.variety.shared.take(vector))

    def vector(self, tensors: Tensors, *, finite: bool = True) -> Tensor:
        """Convert a received model; see Payload.vector. Tensors that are not shared get their initial values."""
        found = self._sent.vector(tensors, finite=finite)
        return found if self.variety is None else self.variety.shared.put(self.model.initial, found)

    async def encoded(self, vector: Tensor) -> Tensors:
        """`tensors`, on another thread for a huge model."""
        return await offload(self.parts.numel, self.tensors, vector)

    async def decoded(self, tensors: Tensors) -> Tensor:
        """`vector`, on another thread for a huge model."""
        return await offload(self.parts.numel, self.vector, tensors)

    def at(self, round: int) -> Learner:
        """The learner with its examples as they are in this round (from 0), for data that change over time."""
        if self.model.is_external:
            return replace(self, round=round)
        if isinstance(self.shard, SealedShard):  # `fit` takes the examples of its round
            return self
        if self.newer and self.seat in self.newer:
            return replace(self, **self.newer[self.seat]._asdict(), newer=None).at(round)
        parts = (self.shard, self.validation, self.own_test)
        if all(part is None or part.shift is None or part.shift.onset == 0 for part in parts):
            return self
        shard, validation, own_test = (part and part.at(round) for part in parts)
        return replace(self, shard=shard, validation=validation, own_test=own_test)

    def privately(self, account: Account, *, in_steps: bool) -> Learner:
        """The learner of a course that protects examples; `in_steps`: by DP-SGD. Raises ConfigError if it cannot."""
        require(
            not self.model.is_external,
            "privacy.unit is 'example', but your own code would train without clipping and noise; let p2pfl train",
        )
        check_private(self.model, None if self.shard is None else unsealed(self.shard), self.model.task)
        shard, validation, own_test = map(sealed, (self.shard, self.validation, self.own_test))
        private = PrivateTraining(account) if in_steps else None
        return replace(self, shard=shard, validation=validation, own_test=own_test, private=private)

    async def digest(self, vector: Tensor) -> str:
        """The hash of a model; see model_hash. Large models are hashed on another thread."""
        return await on_thread_if(vector.numel() >= LARGE, model_hash, vector)

    async def digest_of_sent(self, vector: Tensor, sent: Tensors) -> str:
        """`digest` of a model to train from, which has come in these tensors. They are hashed only once."""
        flat = vector.detach().numpy()
        if known := known_hash(flat):
            return known
        digest = await self.digest(vector)
        if sent.buffers and is_view_of(flat, sent.buffers[0]):
            remember_hash(sent.buffers[0], digest)
        return digest

    async def fit(
        self,
        params: Tensor,
        round: int,
        *,
        drift: Tensor | None = None,
        train: TrainSpec | None = None,
        use: str = "fit",
        memory: Tensor | None = None,
        task: Task | None = None,
    ) -> FitResult:
        """Train on this seat's examples, starting from `params`, in round `round` (from 0).

        `drift`: a vector as long as `params`, added to every gradient.
        `train`: used instead of the seat's own training settings.
        `use`: names the purpose if there are several trainings in a round. Each purpose draws its own batches.
        `memory`: the optimizer's state from an earlier result, to continue with; see `Fit.memory`.
        `task`: used instead of `model.task`, which it usually wraps; see `WrappedTask`.

        Raises ComputeError if the training fails for any reason or takes longer than `train.limit_seconds`, and
        PrivacySpent if it is DP-SGD and the budget does not allow it.
        """
        spec = train or self.train
        seed = seed_of(self.seed, use + self.salt, round, self.seat)
        newer = self.newer.get(self.seat) if self.newer else None
        if isinstance(self.shard, SealedShard) and (self.private is None or task is not None):
            refuse_read("a training outside of the masked sum" if task is None else "a task of its own")
        shard = unsealed((newer and newer.shard) or self.training_shard).at(round)
        private = None if self.private is None else self.private.charged(shard, spec, round, seed)
        arguments = params, self.model, shard, spec, seed, round, drift, memory
        job = FitJob(
            *arguments, task=task, private=private, by_step_length=self.by_step_length, state=self.client_state.packed,
            may_stay=self.may_stay,
        )  # fmt: skip
        try:
            found = await self._fitted(job, spec)
        except ComputeError:
            if self.private is not None:
                self.private.failed(shard, spec)
            raise
        if spec.function and not use.startswith(_ASIDE):
            self.client_state.packed = found.state
        return found

    async def _fitted(self, job: FitJob, spec: TrainSpec) -> FitResult:
        limit = spec.limit_seconds
        watchdog = asyncio.timeout(limit) if limit else None
        try:
            training = self.speed.run(self.compute, job) if spec.within_seconds else self.compute.run(job)
            if watchdog is None:
                return await training
            async with watchdog:
                return await training
        except P2pflError:
            raise
        except Exception as error:  # the user's own model, loss and data may raise anything
            late = f"it took longer than train.limit_seconds = {limit:g}; raise this limit, or train less per round"
            expired = watchdog is not None and watchdog.expired()
            raise ComputeError(f"local training failed: {late if expired else _named(error)}") from error

    async def clipped_sum(self, params: Tensor, shard: Shard, steps: PrivateSteps) -> Tensor:
        """The sum of the clipped gradients of all examples, without noise. Raises ComputeError if this fails."""
        return await self._run(ClippedSumJob(params, self.model, shard, steps), "computing the gradients")

    async def evaluate(self, params: Tensor, shard: Shard, *, own: bool = True) -> Evaluation:
        """Measure loss, accuracy and the user's own metrics on `shard`. `own=False` skips the user's own metrics.

        Raises ComputeError if the evaluation fails for any reason.
        """
        if not len(shard) and not self.model.is_external:
            return Evaluation(math.nan, None, 0)
        job = EvaluateJob(params, self.model, shard, self.metrics.own if own else (), round=self.round)
        return await self._run(job, "the evaluation")

    async def outputs(self, params: Tensor, shard: Shard, *, features: str = "", seed: int | None = None) -> Outputs:
        """The model's outputs for the examples of `shard`, which has some, without gradients.

        `features`: the name of a layer, whose inputs are wanted too. With a `seed`, the model runs as in a training;
        see `OutputsJob`. Raises ComputeError if this fails for any reason.
        """
        return await self._run(OutputsJob(params, self.model, shard, features, seed), "computing the model's outputs")

    async def features(self, params: Tensor, shard: Shard, layer: str, seed: int | None = None) -> Outputs:
        """The result of `outputs` with the inputs of a layer, but without the values. Workers can compute it."""
        return await self._run(FeaturesJob(params, self.model, shard, layer, seed), "computing the model's outputs")

    async def _run[ResultT](self, job: Job[ResultT], what: str) -> ResultT:
        if isinstance(getattr(job, "shard", None), SealedShard):
            refuse_read(what)
        try:
            return await self.compute.run(job)
        except P2pflError:
            raise
        except Exception as error:  # the user's own model, loss and data may raise anything
            raise ComputeError(f"{what} failed: {_named(error)}") from error

    async def figures(self, params: Tensor, shard: Shard) -> dict[str, float]:
        """The metrics of an evaluation, by name.

        Empty if it fails: the failure is logged, because other nodes wait for this seat.
        """
        try:
            return (await self.evaluate(params, shard)).figures
        except ComputeError as error:
            log.warning("seat %d continues without metrics: %s", self.seat, error)
            return {}

    async def test_figures(self, params: Tensor) -> dict[str, float]:
        """The `figures` on the test examples of the course. Empty if this seat has none."""
        if self.test is None:
            return {}
        if not self.more_tests:
            return await self.figures(params, self.test)
        parts = [(await self.figures(params, rows), len(rows)) for rows in (self.test, *self.more_tests)]
        names = dict.fromkeys(name for found, _ in parts for name in found)
        means = {name: weighted_mean((found.get(name), count) for found, count in parts) for name in names}
        return {name: value for name, value in means.items() if value is not None}


def _named(error: Exception) -> str:
    """The error's type and message. Some errors, such as MemoryError, have no message."""
    return ": ".join(filter(None, (type(error).__name__, str(error))))
