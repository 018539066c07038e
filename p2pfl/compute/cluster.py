"""Runs jobs on a Ray cluster. Models, data and vectors that many jobs share are sent to the cluster only once."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from torch import Tensor

from p2pfl.compute.job import Job
from p2pfl.compute.remote import (
    Answer,
    DeviceShare,
    RemoteWorker,
    opened,
    orders_of,
    packed_dataset,
    packed_model,
    users_modules,
)
from p2pfl.compute.worker_pool import Outcome, Portable, WorkerLost, WorkerPool, shared_vectors
from p2pfl.data.dataset import Dataset
from p2pfl.errors import ComputeError, ConfigError, needs_package, require
from p2pfl.learn.model import Model
from p2pfl.learn.training.accelerator import DeviceUsage, parse_device

__all__ = ["Ray"]


class Ray(WorkerPool["_Remote"]):
    """Trains and evaluates on a Ray cluster, whose hosts have p2pfl installed. Other jobs run on the local event loop.

    Each worker is an actor with one CPU. If an actor dies, another one repeats its jobs. A job during which two actors
    have died raises ComputeError. Data that was sent stays in the cluster until `close`.
    """

    def __init__(self, address: str = "", workers: int = 0, device: str = "cpu", least: int = 0) -> None:
        """`address`: the address for `ray.init`, such as "auto".

        If it is empty, a cluster is started on this host, unless Ray is initialised already. `workers`: 0 means one
        per CPU of the cluster, or one per GPU if `device` names their type or is `auto`. `least`: see
        `accelerated.assigned`. Blocks until the cluster is ready.

        Raises MissingPackage without Ray, and ConfigError if no cluster answers at the address, or it has no GPU.
        """
        require(workers >= 0, f"--compute.workers is {workers}; it must not be negative")
        require(
            device == "auto" or parse_device(device).index is None,
            f"--compute.device is {device}, but Ray chooses the GPU of each worker; leave the number out",
        )
        with needs_package("--compute ray", "ray>=2.40"):
            import ray  # noqa: PLC0415 - optional, and slow to import
        self._ray: Any = ray  # its annotations are incomplete
        self._connected_here = not ray.is_initialized()
        if self._connected_here:
            self._connect(address, workers)
        self._store = _Store(ray)
        resources = self._ray.cluster_resources()
        cpus, gpus = max(1, int(resources.get("CPU", 1))), 0 if device == "cpu" else int(resources.get("GPU", 0))
        count = workers or min(cpus, gpus or cpus)
        self._share = DeviceShare(device, math.ceil(count / gpus), least) if gpus else DeviceShare()
        super().__init__([_Remote(ray, self._store, self._share) for _ in range(count)], self._end, batched=gpus > 0)
        if not gpus and device not in ("cpu", "auto"):
            self._end()
            raise ConfigError(f"--compute.device is {device}, but the Ray cluster has no GPU; set it to cpu")

    def _connect(self, address: str, workers: int) -> None:
        # These options are only for a new cluster, which needs no dashboard.
        own = {} if address else {"num_cpus": workers or None, "include_dashboard": False}
        try:
            self._ray.init(address=address or "local", log_to_driver=False, **own)
        except (OSError, RuntimeError, ValueError) as error:
            reason = str(error).partition("\n")[0]
            raise ConfigError(f"--compute.address is {address!r}, where no Ray cluster answers ({reason})") from error

    @property
    def usages(self) -> list[DeviceUsage]:
        """The use that the workers have made of their GPUs."""
        return [worker.usage for worker in self._workers if worker.usage is not None]

    async def run_all[ResultT](self, jobs: Sequence[Job[ResultT]]) -> list[ResultT | Exception]:
        vectors = shared_vectors(jobs)
        with self.open():
            self._store.add(vectors)
            try:
                return await super().run_all(jobs)
            finally:
                self._store.remove(vectors)

    def _end(self) -> None:
        for worker in self._workers:
            worker.end()
        self._store.clear()
        if self._connected_here:
            self._ray.shutdown()

    def __repr__(self) -> str:
        return f"<Ray {len(self._workers)}{'' if self._share.device == 'cpu' else ' on GPUs'}>"


class _Store:
    """Data in Ray's object store, each item once."""

    def __init__(self, ray: Any) -> None:
        self._ray = ray
        self._things: dict[Model | Dataset, Any] = {}
        self._vectors: dict[int, Any] = {}  # by identity, while there are jobs with them
        self._uses: Counter[int] = Counter()

    def add(self, vectors: Iterable[Tensor]) -> None:
        for vector in vectors:
            if not self._uses[id(vector)]:
                self._vectors[id(vector)] = self._ray.put(vector.detach().numpy())
            self._uses[id(vector)] += 1

    def remove(self, vectors: Iterable[Tensor]) -> None:
        for vector in vectors:
            self._uses[id(vector)] -= 1
            if not self._uses[id(vector)]:
                del self._uses[id(vector)], self._vectors[id(vector)]

    def clear(self) -> None:
        self._things.clear()
        self._vectors.clear()

    def vector(self, vector: Tensor) -> Any:
        """A reference to the vector in the store, or else its numbers."""
        return self._vectors.get(id(vector), vector.detach().numpy())

    def dataset(self, dataset: Dataset) -> Any:
        """A reference to a data set, for `RemoteWorker.know_dataset`."""
        if dataset not in self._things:
            self._things[dataset] = self._ray.put(packed_dataset(dataset))
        return self._things[dataset]

    def model(self, model: Model, dataset: Dataset) -> Any:
        """A reference to a model, with two examples to test it, for `RemoteWorker.know_model`."""
        if model not in self._things:
            for module in users_modules(model):
                self._ray.cloudpickle.register_pickle_by_value(module)
            self._things[model] = self._ray.put(packed_model(model, dataset))
        return self._things[model]


class _Remote:
    """Controls an actor. It is created when it is needed, and replaced if it has died."""

    def __init__(self, ray: Any, store: _Store, share: DeviceShare) -> None:
        self.usage: DeviceUsage | None = None
        self._share = share
        self._ray = ray
        self._store = store
        self._actor: Any = None
        self._numbers: dict[Model | Dataset, int] = {}  # numbers of the objects that the actor knows
        self.pending = 0

    def begin(self, jobs: Sequence[Portable]) -> Future[list[Outcome]]:
        """See `worker_pool.Worker`."""
        if self._actor is None:
            # Ray counts in steps of 0.0001, and the shares of a GPU must not add up to more than one.
            gpus = 0 if self._share.device == "cpu" else 10_000 // self._share.workers / 10_000
            self._actor = self._ray.remote(num_cpus=1, num_gpus=gpus)(RemoteWorker).remote(self._share)
            self._numbers = {}
        orders, vectors = orders_of(jobs, self._number)
        sent = self._actor.run.remote(orders, *map(self._store.vector, vectors))
        future: Future[list[Outcome]] = Future()
        future.set_running_or_notify_cancel()  # the actor continues even if the caller gives up
        self.pending += 1
        sent.future().add_done_callback(partial(self._answer, self._actor, future))
        return future

    def end(self) -> None:
        """Stop the actor, if there is one."""
        if self._actor is not None:
            self._ray.kill(self._actor)
            self._actor = None

    def _number(self, thing: Model | Dataset, dataset: Dataset) -> int:
        if thing not in self._numbers:
            number = self._numbers[thing] = len(self._numbers)
            if isinstance(thing, Model):
                self._actor.know_model.remote(number, self._store.model(thing, dataset))
            else:
                self._actor.know_dataset.remote(number, self._store.dataset(thing))
        return self._numbers[thing]

    def _answer(
        self, actor: Any, future: Future[list[Outcome]], reply: Future[tuple[list[Answer], DeviceUsage | None]]
    ) -> None:
        """Handle the actor's answer. Runs in a thread of Ray."""
        self.pending -= 1
        try:
            answers, self.usage = reply.result()
            outcomes = [opened(answer) for answer in answers]
        except self._ray.exceptions.RayTaskError as error:
            future.set_exception(ComputeError(f"a worker failed: {error}"))
        except self._ray.exceptions.RayError as error:
            if self._actor is actor:
                self._actor = None
            future.set_exception(WorkerLost(str(error).partition("\n")[0]))
        else:
            future.set_result(outcomes)
