"""A model without a module: only a layout and first weights. The sites' own code computes with it."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import ClassVar, NoReturn

import torch
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.memory import duplicate
from p2pfl.learn.model import Model
from p2pfl.learn.params import Layout, hash_of_named
from p2pfl.learn.state_entries import StateEntry, entries_of
from p2pfl.learn.tasks.task import Task
from p2pfl.learn.tensor_kinds import ModelTensor, tensors_of
from p2pfl.modules.meanings import meanings_of
from p2pfl.modules.paths import normalisation_layers
from p2pfl.modules.shards import whole_of
from p2pfl.wire.arrays import tensor_over

__all__ = ["BareModel", "first_of", "frozen_digest"]


@dataclass(frozen=True, slots=True, eq=False)
class BareModel(Model):
    """Stands in for a model in roles that only average, mask, compress and send its vector."""

    is_external: ClassVar[bool] = True

    frozen: str = field(default="", kw_only=True)  # see FirstModel
    state: tuple[StateEntry, ...] = field(default=(), kw_only=True)  # the same
    meanings: dict[str, str] = field(default_factory=dict, kw_only=True)  # the same
    normalising: tuple[str, ...] = field(default=(), kw_only=True)  # the same

    def __post_init__(self) -> None:
        return None  # there are no layers to look at

    @classmethod
    def like(cls, first: FirstModel, wire: str) -> BareModel:
        """The model with this layout and these first weights. `wire`: the number format in which it is sent."""
        layout, initial = Layout.packed(first.layout, first.trainable), duplicate(tensor_over(first.params))
        task = Task(_cannot_run)
        return cls(
            nn.Module(), layout, task, initial, False, [], [],
            wire=wire, frozen=first.frozen, state=first.state, meanings=first.meanings, normalising=first.normalising,
        )  # fmt: skip

    def frozen_digest(self) -> str:
        return self.frozen

    def meaning_digests(self) -> dict[str, str]:
        return self.meanings

    def normalisation_layers(self) -> tuple[str, ...]:
        return self.normalising

    def state_entries(self) -> tuple[StateEntry, ...]:
        return self.state

    def using(self, flat: Tensor, *, training: bool, seed: int | None = None) -> NoReturn:
        _cannot_run()

    def _bind(self, flat: Tensor) -> None:
        return None


def first_of(module: nn.Module, whole: Callable[[str, Tensor], Tensor] = whole_of) -> FirstModel:
    """The present weights of a module, without running it. Raises ConfigError if a course cannot train it.

    `whole`: gives all entries of a tensor that may be sharded.
    """
    layout = Layout.of(module)
    names = [entry.name for entry in layout.entries]
    flat = torch.empty(layout.numel, dtype=torch.float32, device="cpu")
    for name, view, tensor in zip(names, layout.views(flat), layout.tensors(module), strict=True):
        view.copy_(whole(name, tensor))
    frozen = frozen_digest(tensors_of(module), whole)
    state = entries_of(module, names)
    return FirstModel(
        layout.schema, layout.trainable, frozen, flat.numpy(), state, meanings_of(module), normalisation_layers(module)
    )


def frozen_digest(tensors: Collection[ModelTensor], whole: Callable[[str, Tensor], Tensor]) -> str:
    """`frozen_hash` of these tensors. Only one of them at a time is whole; see `first_of`."""
    constants = (each for each in tensors if each.kind == "constant")
    frozen = [each for each in constants if each.is_parameter or each.tensor.is_floating_point()]
    return hash_of_named((each.name, whole(each.name, each.tensor)) for each in frozen)


def _cannot_run(*arguments: object) -> NoReturn:
    raise ConfigError("the algorithm runs the model itself, but only the sites' own code can; name it in model.name")
