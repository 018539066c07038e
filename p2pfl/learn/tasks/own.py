"""The user's own task, which `data.task` names. It needs only the methods that differ from the usual task's."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.data.dataset import Batch, Dataset, Shard
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, require
from p2pfl.learn.tasks.flat_losses import flat_losses
from p2pfl.learn.tasks.task import Task, WrappedTask

__all__ = ["OwnTask"]

_METHODS = ("arguments", "batch", "outputs", "loss", "measure")


class OwnTask(WrappedTask):
    """Calls the methods that the user's object has, and for the others those of the task that suits the labels."""

    def __init__(self, path: str, own: Any, usual: Task) -> None:
        """Raises ConfigError if `own` has none of the methods."""
        super().__init__(usual)
        self.own, self._name = own, f"data.task {path!r}"
        found = {name: getattr(own, name, None) for name in _METHODS}
        self._has = {name for name, method in found.items() if callable(method) and not _is_ours(method)}
        require(bool(self._has), f"{self._name} has none of the methods {', '.join(_METHODS)}; give it one")
        self.separable = bool(getattr(own, "separable", usual.separable))
        usual.takes_parts |= bool(self._has & {"outputs", "loss"})
        self._reads_outputs = "outputs" in self._has or ("measure" in self._has and usual.takes_parts)
        idle = self._reads_outputs and usual.place != ""
        require(not idle, f"model.scores is set, but {self._name} reads the outputs itself; leave it out")
        if isinstance(own, Task):  # so that its methods can call those of the class that it derives from
            vars(own).update(vars(usual) | vars(own) | {"criterion": usual.criterion})

    def _of(self, method: str) -> Any:
        return getattr(self.own if method in self._has else self.inner, method)

    def arguments(self, kind: DataSchema) -> Mapping[str, object]:
        return {**self.inner.arguments(kind), **self._of("arguments")(kind)}

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        found = self._of("batch")(shard, rows, seed)
        if not isinstance(found, Batch):
            raise ConfigError(f"{self._name}: batch returns a {type(found).__name__}; return a p2pfl.learn.tasks.Batch")
        return found

    def outputs(self, module: nn.Module, batch: Batch) -> Any:
        return self._of("outputs")(module, batch)

    def scores(self, outputs: Any) -> Any:
        return outputs if self._reads_outputs else super().scores(outputs)

    def for_parts(self, results: Callable[[], Sequence[Any]]) -> Task:
        return self if self._reads_outputs else super().for_parts(results)

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        with flat_losses(batch.targets):
            found: Tensor = self._of("loss")(outputs, batch)
        return found

    def measure(self, outputs: Any, batch: Batch) -> Mapping[str, Tensor]:
        if "measure" not in self._has:
            return {} if self._has & {"batch", "outputs"} else self.inner.measure(outputs, batch)
        found = self.own.measure(outputs, batch)
        sums = {str(name): torch.as_tensor(each) for name, each in found.items()} if isinstance(found, Mapping) else {}
        if not isinstance(found, Mapping) or any(each.shape[:1] not in ((), (2,)) for each in sums.values()):
            raise ConfigError(f"{self._name}: measure must return a dict of sums over the batch, each a scalar")
        return sums

    def fitted(self, module: nn.Module, batch: Batch) -> Task:
        return self if self._has & {"batch", "outputs"} else super().fitted(module, batch)

    def smoothed(self, amount: float) -> Task:
        require("loss" not in self._has, f"train.label_smoothing is set, but {self._name} has a loss; leave it out")
        return super().smoothed(amount)

    def counted(self, batch: Batch) -> Tensor | float:
        return batch.weight if self._has & {"batch", "loss"} else self.inner.counted(batch)

    def derived(self, loss: float, dataset: Dataset, wanted: Collection[str]) -> Mapping[str, float]:
        return {} if self._has & {"batch", "loss"} else self.inner.derived(loss, dataset, wanted)


def _is_ours(method: Any) -> bool:
    return str(getattr(method, "__module__", "")).startswith("p2pfl.learn.tasks.")
