"""A worker that shares no memory with its parent, and the form in which models, data and jobs are sent to it."""

import sys
import sysconfig
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cache, cached_property
from itertools import zip_longest
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.compute.accelerated import assigned
from p2pfl.compute.cohort import outcomes
from p2pfl.compute.job import EvaluateJob, FeaturesJob, FitJob, Job
from p2pfl.compute.worker_pool import JobFailure, Outcome, Portable, SentOutcome, received, sendable
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.shift import Shift
from p2pfl.errors import ConfigError
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.learn.gradients import put_hooks, take_hooks
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import trial_batches
from p2pfl.learn.params import attach
from p2pfl.learn.prototypes import PulledTask, SentPull
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.accelerator import Accelerator, DeviceUsage, devices_of
from p2pfl.learn.training.private import PrivateSteps
from p2pfl.learn.training.progress import Checkpoints
from p2pfl.learn.training.train import FitResult
from p2pfl.modules.names import named_tensors
from p2pfl.wire.arrays import tensor_over

__all__ = [
    "Answer", "DeviceShare", "JobOrders", "RemoteWorker", "is_users", "opened", "orders_of", "packed_dataset",
    "packed_model", "users_modules",
]  # fmt: skip

Array = npt.NDArray[Any]
_Trained = tuple[Array, float, float, int, Array | None, bytes]  # the fields of a FitResult
Answer = _Trained | SentOutcome


@dataclass(frozen=True, slots=True)
class DeviceShare:
    """The device of a worker."""

    device: str = "cpu"  # as in `--compute.device`
    workers: int = 1  # that share its memory
    least: int = 0  # see `accelerated.assigned`


def packed_dataset(dataset: Dataset) -> dict[str, Any]:
    """A data set, for `RemoteWorker.know_dataset`."""
    values = {field.name: getattr(dataset, field.name) for field in fields(dataset)}
    return {name: value.numpy() if isinstance(value, Tensor) else value for name, value in values.items()}


def packed_model(model: Model, dataset: Dataset) -> tuple[Any, ...]:
    """A model, with two examples to test it, for `RemoteWorker.know_model`."""
    twin = model.copy()
    with twin.using(model.initial, training=False):  # resets the buffers that are not in the vector
        tensors = model.layout.tensors(twin.module)
    for tensor in tensors:  # otherwise each would be sent with the whole vector that it is a view of
        tensor.data = tensor.new_empty(0)
    hooks = [take_hooks(tensor) for tensor in tensors]
    return twin.module, hooks, model.layout, model.task, model.initial.numpy(), trial_batches(model.task, dataset)


def users_modules(model: Model) -> set[ModuleType]:
    """Modules with code of the model that are not installed. A worker may be unable to import them."""
    things = (model.loss, *map(type, (getattr(model.task, "own", model.task), *model.module.modules())))
    names = {getattr(thing, "__module__", "") for thing in things}
    return {sys.modules[name] for name in names if is_users(name) and getattr(sys.modules[name], "__file__", None)}


def is_users(name: str) -> bool:
    """Whether a loaded module is the user's own: a file that is not installed, or the program of a prompt."""
    if name not in sys.modules or name.partition(".")[0] == "p2pfl":
        return False
    file = getattr(sys.modules[name], "__file__", None)
    return not _is_installed(file) if file else name == "__main__"


@cache
def _is_installed(file: str) -> bool:
    places = map(sysconfig.get_path, ("stdlib", "platstdlib", "purelib", "platlib"))
    path = Path(file).resolve()  # through symbolic links
    return "site-packages" in path.parts or any(path.is_relative_to(Path(place).resolve()) for place in places)


class JobOrder(msgspec.Struct, array_like=True):
    """A job in the form in which it is sent. Its vectors are indices in those that are sent with the orders."""

    model: int  # number of an object that the worker knows
    dataset: int
    count: int  # of its rows
    shift: Shift | None
    params: int
    training: tuple[int, int, int] | None = None  # index in the specs, seed, round; None: an evaluation, or features
    drift: int | None = None
    memory: int | None = None
    own: tuple[str, ...] = ()  # the user's own metrics, for an evaluation
    checkpoints: Checkpoints | None = None  # only for a worker on the same host
    pull: SentPull | None = None
    features: tuple[str, int | None] | None = None  # the layer and the seed of a `FeaturesJob`
    private: PrivateSteps | None = None
    by_step_length: bool = False
    state: bytes = b""


class JobOrders(msgspec.Struct, array_like=True):
    """Jobs that are sent together. Their first vector has the rows of all, one after the other."""

    specs: list[TrainSpec]
    orders: list[JobOrder]

    def jobs(self, known: Any, vectors: Sequence[Tensor], places: Iterable[Tensor | None] = ()) -> list[Portable]:
        """The jobs, in a worker. `known`: its models and data sets, by number. `places`: for the trained models."""
        rows = torch.split(vectors[0], [order.count for order in self.orders])
        jobs: list[Portable] = []
        for order, indices, place in zip_longest(self.orders, rows, places):
            model = known[order.model]
            params, shard = vectors[order.params], Shard(known[order.dataset], indices, order.shift)
            if order.features is not None:
                jobs.append(FeaturesJob(params, model, shard, *order.features))
            elif order.training is None:
                jobs.append(EvaluateJob(params, model, shard, order.own))
            else:
                spec, seed, round = order.training
                drift, memory = (None if at is None else vectors[at] for at in (order.drift, order.memory))
                task = None if order.pull is None else order.pull.around(model.task)
                training = params, model, shard, self.specs[spec], seed, round, drift, memory, place, order.checkpoints
                jobs.append(
                    FitJob(
                        *training,
                        task=task,
                        private=order.private,
                        by_step_length=order.by_step_length,
                        state=order.state,
                    )
                )
        return jobs


def orders_of(
    jobs: Sequence[Portable], number: Callable[[Model | Dataset, Dataset], int], *, local: bool = False
) -> tuple[JobOrders, list[Tensor]]:
    """Jobs for a worker, and their vectors, each once.

    `number` makes a model or a data set known to the worker. `local`: whether the worker has this host's files.
    """
    vectors: dict[int, tuple[int, Tensor]] = {}  # by identity: index and vector
    specs: dict[int, tuple[int, TrainSpec]] = {}  # the same, because specs have no hash

    def place(vector: Tensor) -> int:
        return vectors.setdefault(id(vector), (len(vectors), vector))[0]

    def order_of(job: Portable) -> JobOrder:
        shard = job.shard
        model, dataset = number(job.model, shard.dataset), number(shard.dataset, shard.dataset)
        order = JobOrder(model, dataset, len(shard), shard.shift, place(job.params))
        if isinstance(job, FeaturesJob):
            order.features = job.features, job.seed
        elif isinstance(job, EvaluateJob):
            order.own = job.own
        else:
            order.training = specs.setdefault(id(job.spec), (len(specs), job.spec))[0], job.seed, job.round
            order.drift, order.memory = (None if each is None else place(each) for each in (job.drift, job.memory))
            order.checkpoints, order.private = job.checkpoints if local else None, job.private
            order.by_step_length = job.by_step_length
            order.state = job.state
            order.pull = job.task.packed() if isinstance(job.task, PulledTask) else None
        return order

    place(torch.cat([job.shard.indices for job in jobs]))
    orders = [order_of(job) for job in jobs]
    return JobOrders([spec for _, spec in specs.values()], orders), [vector for _, vector in vectors.values()]


def opened(answer: Answer) -> Outcome:
    """The outcome of a job, from the answer of a worker."""
    if not isinstance(answer, tuple):
        return received(answer)
    params, num_examples, loss, steps, memory, state = answer
    # Copied, because the object store is read-only, and must not keep data for as long as it is used here.
    remembered = None if memory is None else torch.from_numpy(memory.copy())
    return FitResult(torch.from_numpy(params.copy()), num_examples, loss, steps, remembered, state)


class RemoteWorker:
    """Runs jobs in a worker's process, with one CPU and perhaps a share of an accelerator."""

    def __init__(self, share: DeviceShare) -> None:
        make_reproducible()
        self._share = share
        self._known: dict[int, Any] = {}

    @cached_property
    def _accelerator(self) -> Accelerator | None:
        """Opened by the first job, whose caller then learns why that failed."""
        devices = devices_of(self._share.device)
        return Accelerator(devices[0], self._share.workers) if devices else None

    def know_dataset(self, number: int, values: Mapping[str, Any]) -> None:
        """Keep the result of `packed_dataset` under a number."""
        parts: dict[str, Any] = {
            name: tensor_over(value) if isinstance(value, np.ndarray) else value for name, value in values.items()
        }
        self._known[number] = Dataset(**parts)

    def know_model(self, number: int, skeleton: tuple[Any, ...]) -> None:
        """Keep the result of `packed_model` under a number."""
        module, hooks, layout, task, initial, trial = skeleton
        tensors = {each.name: each.tensor for each in named_tensors(module)}
        flat = torch.from_numpy(initial.copy())  # copied, because running statistics are written to
        for entry, view, own in zip(layout.entries, layout.views(flat), hooks, strict=True):
            attach(tensors[entry.name], view)
            put_hooks(tensors[entry.name], own)
        model = self._known[number] = Model.for_task(module, task, trial)
        assert model.layout == layout, "the vectors would have another layout here"

    def run(self, orders: JobOrders, *vectors: Array) -> tuple[list[Answer], DeviceUsage | None]:
        """Run jobs together. Returns their answers, and the use of the device so far."""
        try:
            accelerator = self._accelerator
        except ConfigError as error:
            return [JobFailure.of(error)] * len(orders.orders), None
        jobs: Sequence[Job[Any]] = orders.jobs(self._known, [tensor_over(vector) for vector in vectors])
        if accelerator is not None:
            jobs = assigned(jobs, accelerator, self._share.least, together=True)
        answers = [_sealed(found) for found in outcomes(jobs)]
        return answers, None if accelerator is None else accelerator.usage


def _sealed(found: Outcome) -> Answer:
    if not isinstance(found, FitResult):
        return sendable(found)
    memory = None if found.memory is None else found.memory.numpy()
    return found.params.numpy(), found.num_examples, found.loss, found.steps, memory, found.state
