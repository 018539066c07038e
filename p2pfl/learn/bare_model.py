"""A model without a module: only a layout and first weights. The sites' own code computes with it."""

from dataclasses import dataclass, field
from typing import ClassVar, NoReturn

import torch
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.memory import duplicate
from p2pfl.learn.model import Model
from p2pfl.learn.params import Layout, frozen_hash
from p2pfl.learn.state_entries import StateEntry, entries_of
from p2pfl.learn.tasks.task import Task
from p2pfl.modules.meanings import meanings_of
from p2pfl.modules.paths import normalisation_layers
from p2pfl.wire.arrays import tensor_over

__all__ = ["BareModel", "first_of"]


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


def first_of(module: nn.Module) -> FirstModel:
    """The present weights of a module, without running it. Raises ConfigError if a course cannot train it."""
    layout = Layout.of(module)
    names = [entry.name for entry in layout.entries]
    flat = torch.empty(layout.numel, dtype=torch.float32, device="cpu")
    for view, tensor in zip(layout.views(flat), layout.tensors(module), strict=True):
        view.copy_(tensor.detach())
    frozen = frozen_hash(module)
    state = entries_of(module, names)
    return FirstModel(
        layout.schema, layout.trainable, frozen, flat.numpy(), state, meanings_of(module), normalisation_layers(module)
    )


def _cannot_run(*arguments: object) -> NoReturn:
    raise ConfigError("the algorithm runs the model itself, but only the sites' own code can; name it in model.name")
